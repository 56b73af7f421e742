"""The leader's automatic membership work.

* It records what each member shows when it connects: its *instance* (the id of its data
  directory), its feature level, and the key of its certificate.
* It removes dead members.
* It estimates when learners will catch up.
* It begins a new epoch after a snapshot restore.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress

import structlog
from attrs import evolve, field, frozen

from nefia.api.remarks.workers import StateRestored
from nefia.base.clock import NodeClock, tick
from nefia.base.errors import NefiaError, NotLeader
from nefia.base.streams import PeerCertificate
from nefia.base.text import format_duration
from nefia.net.handshake import Welcome
from nefia.node.cluster import followers
from nefia.node.cluster.membership import require_quorum_without
from nefia.node.leader_services import LeaderServices, stand_down_without_jobs
from nefia.node.replication.replica import Replica
from nefia.node.switchover_lock import SwitchoverLock
from nefia.raft.configuration import MET, MOVED, REMOVED, Configuration, Member, Note
from nefia.raft.core import Raft
from nefia.raft.timing import first_of_epoch

CHECK_SECONDS = 0.5
"""How often the leader checks its members."""
LAG_SAMPLES = 20
"""The number of lag samples from which a learner's progress is estimated."""
MIN_VOTERS_AFTER_CLEANUP = 3
"""`dead_peer_cleanup` always leaves enough voters to tolerate one failure."""

_log = structlog.get_logger("nefia.node")


@frozen
class MemberReconciler:
    """Keeps the configuration in step with the members. It runs in the leadership scope."""

    replica: Replica
    clock: NodeClock
    met: Callable[[str], Welcome | None]
    """Returns a connected member's answer to the handshake."""
    shown_by: Callable[[str], PeerCertificate | None]
    """Returns the certificate that a member has presented."""
    services: Callable[[], LeaderServices]
    switchover_lock: SwitchoverLock
    stalled: Callable[[], frozenset[str]]
    """Returns the members whose disks have stalled. They may be silent, but are not dead."""
    features: int
    """This node's own feature level."""
    dead_after_seconds: float | None
    """A member that is silent for this long is removed. None disables the removal."""
    _lags: dict[str, deque[tuple[float, int]]] = field(factory=dict)
    """For each learner, some recent times with the number of entries that it lacked then."""

    async def run(self) -> None:
        """Check the members until cancelled. A change that is refused is retried next time."""
        self._lags.clear()
        while True:
            now = self.clock.now()
            self._sample_lags(now)
            # An input costs a whole pass of the replica, so it is posted only if there is work.
            if self._outdated():
                self.replica.post(self.record_met)
            if self._dead(now):
                self.replica.post(self._remove_dead)
            await tick(self.clock, CHECK_SECONDS)
            if self._epoch_is_due:
                # The restore has ended the jobs' leases, and the store refuses their term.
                await stand_down_without_jobs(self.services(), StateRestored())
                # A switchover that has waited for the jobs goes on now, and an election would make
                # it fail. If it succeeds, the next leader begins the epoch.
                await self.switchover_lock.until_released()
                self.replica.post(self._begin_epoch)

    @property
    def _next_epoch(self) -> int:
        """The first term of the epoch that the newest task token belongs to."""
        return first_of_epoch(self.replica.applier.machine.last_token)

    @property
    def _epoch_is_due(self) -> bool:
        """True if tokens are in a newer epoch than the term, as after a restore (`raft.timing`)."""
        raft = self._raft
        leads = raft.leader is not None and not raft.leader.transferring
        return leads and self._next_epoch > raft.term

    def _begin_epoch(self, now: float) -> None:
        if self._epoch_is_due:
            self._raft.begin_epoch(now, self._next_epoch)

    # Recording what members announce.

    def record_met(self, now: float) -> None:
        """Record the instance, feature level and key of one member whose record is out of date.

        The instance is recorded once. The feature level follows upgrades and downgrades, but a
        voter's never falls below the level in force. Keys are recorded so that they can be revoked.
        """
        if outdated := self._outdated():
            member, known = outdated
            # Key rotation is routine, and stays out of the history.
            is_notable = evolve(known, keys=member.keys, named=member.named) != member
            note = Note(MET, member.id) if is_notable else Note()
            self._change(now, self._configuration.with_member(known, note))

    def _outdated(self) -> tuple[Member, Member] | None:
        """Return the first record that is out of date, and what it should be."""
        for member in self._configuration.members:
            if (known := self._as_connected(member)) != member:
                return member, known
        return None

    def record_address(self, node_id: str, address: str, now: float) -> None:
        """Record that a member has moved (`address_changes`)."""
        member = self._configuration.get(node_id)
        if member is not None and member.address != address:
            note = Note(MOVED, node_id, f"{member.address} failed, and peers has {address}")
            self._change(
                now, self._configuration.with_member(evolve(member, address=address), note)
            )

    def _as_connected(self, member: Member) -> Member:
        """Return the member's record, updated with what its connection shows."""
        shown = self.shown_by(member.id)
        in_force = self._configuration.features if member.voter else 0
        if member.id == self._raft.node_id:
            instance = member.instance
            features = max(in_force, self.features)
        else:
            welcome = self.met(member.id)
            if welcome is None:
                return member  # It is not connected.
            if member.instance and member.instance != welcome.instance_id:
                return member  # It has another data directory.
            instance = welcome.instance_id
            features = max(in_force, welcome.features)
        if (instance, features) != (member.instance, member.features):
            member = evolve(member, instance=instance, features=features)
        return member.with_key(shown.key, named=bool(shown.node_ids)) if shown else member

    def _change(self, now: float, configuration: Configuration) -> None:
        leader = self._raft.leader
        if leader is None or leader.transferring or not leader.may_change:
            return
        with suppress(NotLeader):  # Leadership ended at this very moment.
            self._raft.change(now, configuration)

    # Removing dead members.

    def _dead(self, now: float) -> list[str]:
        """Return the members that have been silent for too long."""
        if self.dead_after_seconds is None:
            return []
        silent = followers.silent(self._raft, now, self.dead_after_seconds)
        stalled = self.stalled()
        return [node_id for node_id in silent if node_id not in stalled]

    def _remove_dead(self, now: float) -> None:
        """Remove one dead member, if the quorum allows it."""
        assert self.dead_after_seconds is not None
        for node_id in self._dead(now):
            new = self._configuration.without(node_id)
            fewer = new.voters != self._configuration.voters
            if fewer and len(new.voters) < MIN_VOTERS_AFTER_CLEANUP:
                continue
            with suppress(NefiaError):
                require_quorum_without(self._raft, node_id, now, force=False)
                why = f"silent for {format_duration(self.dead_after_seconds)} (dead_peer_cleanup)"
                note = Note(REMOVED, node_id, why)
                self._change(now, self._configuration.without(node_id, note))
                _log.warning("dead_peer_removed", peer=node_id, reason=why)
                return

    # Estimating the progress of learners.

    def _sample_lags(self, now: float) -> None:
        leader = self._raft.leader
        learners = self._configuration.ids - self._configuration.voters
        for gone in self._lags.keys() - learners:
            del self._lags[gone]
        if leader is None:
            return
        for node_id in learners & leader.progress.keys():
            lag = self._raft.log.last_index - leader.progress[node_id].match_index
            self._lags.setdefault(node_id, deque(maxlen=LAG_SAMPLES)).append((now, lag))

    def estimate_ms(self, node_id: str) -> int | None:
        """Estimate the time until a learner catches up. Return None unless its lag is falling."""
        samples = self._lags.get(node_id)
        if not samples or len(samples) < 2:
            return None
        first_at, first_lag = samples[0]
        last_at, last_lag = samples[-1]
        if last_lag >= first_lag or last_at <= first_at:
            return None
        return round(last_lag * (last_at - first_at) / (first_lag - last_lag) * 1000)

    @property
    def _raft(self) -> Raft:
        return self.replica.raft

    @property
    def _configuration(self) -> Configuration:
        return self._raft.log.configuration
