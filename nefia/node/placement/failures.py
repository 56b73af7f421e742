"""Says whether the leader fails, and which voters have shown that they do not share the failure.

Bad `results` alone move nothing, since the next leader might do no better. So each case here has
two halves: what the leader has failed to do, and what another member has done *at the same time*.
A failure that all nodes share then leaves nobody to resign for.
"""

from attrs import frozen

from nefia.api.remarks import Cause, causes
from nefia.base.clock import NodeClock, Stopwatches
from nefia.node.cluster import followers
from nefia.node.placement.findings import Findings
from nefia.node.placement.results import Results
from nefia.raft.core import Raft
from nefia.raft.leader import Leader
from nefia.raft.quorum import majority

IDLE_TIMEOUTS = 5
IDLE_SYNCS = 10
"""A leader may be idle for this many heartbeat timeouts and syncs while another could lead."""
MAX_DOUBLINGS = 7


@frozen
class Failure:
    cause: Cause
    unaffected: list[str]
    """The members that have shown that they do not share it. There may be none."""
    is_only_slow: bool = False
    """As in `Picture`."""


class Failures:
    """The judge of one term."""

    def __init__(self, raft: Raft, results: Results, findings: Findings, clock: NodeClock) -> None:
        self._raft = raft
        self._results = results
        self._findings = findings
        self._clock = clock
        self._patience = results.patience
        self._timers = Stopwatches(clock)

    def find(self, leader: Leader) -> Failure | None:
        """Return the first failure that applies."""
        return (
            self._bad_disk()
            or self._no_commits()
            or self._too_many_setbacks(leader)
            or self._idle_for_too_long()
        )

    def _bad_disk(self) -> Failure | None:
        """A write to the leader's own disk has taken a heartbeat timeout."""
        raft = self._raft
        written = raft.durability.durable_index
        is_overtaken = written < raft.commit_index  # A majority has stored more without this disk.
        overtaken_seconds = self._timers.held("overtaken", [written] if is_overtaken else None)
        if not raft.disk_is_stalled:
            return None
        if self._findings.is_disk_stalled:
            return Failure(self._findings.why_write_is_late(), self._steady_offerers())
        if overtaken_seconds >= self._patience / 2 and self._is_slower_than_majority():
            return Failure(
                self._findings.why_write_is_late(), self._steady_offerers(), is_only_slow=True
            )
        return None  # The other disks are just as slow.

    def _is_slower_than_majority(self) -> bool:
        """Equal disks overtake each other too, if their writes begin at different times."""
        voters = self._raft.log.configuration.voters
        quick_ms = self._findings.own.sync_ms - 1000 * self._patience / 2
        quicker = {
            peer for peer, it in self._findings.heard.items() if it.reach.sync_ms <= quick_ms
        }
        return len(quicker & voters) >= majority(voters)

    def _no_commits(self) -> Failure | None:
        """Changes wait, and the leader's own survey finds no majority that could store them."""
        cause = self._findings.why_no_commit(self._raft.node_id)
        if not (self._results.symptoms.is_stuck and cause):
            return None
        # When a shared failure ends, a member's survey may succeed before the leader's does.
        # So an offer counts only if it already stood when the leader's survey failed.
        latest = self._findings.began_at + self._patience / 2
        earlier = [peer for peer in self._steady_offerers() if self._offers_since(peer) <= latest]
        return Failure(causes.CannotCommit(cause), earlier)

    def _too_many_setbacks(self, leader: Leader) -> Failure | None:
        """Lapses keep stopping the services, or keep them from starting.

        A member is unaffected if it would have kept its lease during the third setback or a later
        one. It has then passed its `lease_trial`.
        """
        setbacks = self._results.setbacks_too_many()
        heard = self._findings.heard
        unaffected = [peer for peer in heard if heard[peer].reach.outlasted in setbacks]
        if not unaffected:
            return None
        if leader.lapse is None:
            # A node that was elected for another reason gets a fresh chance.
            is_after_setback = leader.term_start in setbacks
            return Failure(causes.LeadershipLost(), unaffected) if is_after_setback else None
        silent_seconds = round(leader.began_at - leader.lapse.contact_at, 2)
        return Failure(causes.MajoritySilent(silent_seconds), unaffected)

    def _idle_for_too_long(self) -> Failure | None:
        """The lease holds and no test fails, and yet no tenure begins.

        The cause is unknown, so all nodes may share it, or it may only take long. A member has to
        show for a good while that it could lead, and for twice as long in each further such term.
        """
        if not self._results.is_idle:
            return None
        seconds = IDLE_TIMEOUTS * self._raft.options.heartbeat_timeout
        seconds += IDLE_SYNCS * self._findings.sync_seconds
        seconds *= 2 ** min(self._results.idle_terms, MAX_DOUBLINGS)
        return Failure(causes.ServiceNotWorking(), self._offerers_for(seconds))

    def _steady_offerers(self) -> list[str]:
        """Return the members that could have led for a heartbeat timeout, while this one was stuck.

        A single survey is not enough: on shared storage, their disks stall just after the leader's.
        """
        return self._offerers_for(self._patience)

    def _offerers_for(self, seconds: float) -> list[str]:
        heard = self._findings.heard
        return [peer for peer in heard if heard[peer].at - self._offers_since(peer) >= seconds]

    def _offers_since(self, peer: str) -> float:
        return max(self._findings.heard[peer].offers_since, self._results.symptoms.stuck_since)

    def offers(self, leader: Leader, failure: Failure | None) -> dict[str, tuple[int, ...]]:
        """Return `Voter.offers` for each voter that the leader could tell to campaign now."""
        unaffected = failure.unaffected if failure else []
        if self._awaits_more_offers(unaffected):
            return {}
        reachable = followers.caught_up(self._raft, self._clock.now(), 0)
        return {
            peer: heard.reach.offers
            for peer, heard in self._findings.heard.items()
            if peer in unaffected and peer in reachable
        }

    def _awaits_more_offers(self, unaffected: list[str]) -> bool:
        """The best voter may not be the first whose offer counts, so the rest get a moment."""
        seconds = self._timers.held("offers", bool(unaffected))
        heard = self._findings.heard
        are_more_coming = any(heard[peer].reach.offers for peer in heard if peer not in unaffected)
        return are_more_coming and seconds < self._patience / 4
