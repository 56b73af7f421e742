"""Resolves two clusters that were bootstrapped where one was intended. One of them yields.

`cluster init` probes the peers first, but they may be down at that moment. So a cluster with one
member keeps probing them, before its services start and for as long as it has one member. The
cluster with the smaller `ClusterClaim` yields: it runs no services.

Two clusters that were bootstrapped with TLS have different CAs, and neither can authenticate the
other. So each tells its claim to anybody in plaintext, and an attacker at a peer's address can
forge one. The harm is bounded. Only a cluster that has never had a second member yields to an
unverified claim, an operator can overrule that permanently, and an unverified claim never undoes a
verified decision.

A cluster from `nefia restore` never yields to the cluster that it replaced, since the operator has
declared that one lost. Otherwise one old node, without a quorum, would stop the services.
"""

from collections.abc import Callable, Sequence

import structlog
import trio

from nefia.api.remarks import StatusWarning
from nefia.api.remarks.causes import YieldsToDuplicate
from nefia.api.remarks.node import (
    DuplicateCluster,
    PeerNotAsked,
    ReplacedClusterRuns,
    UnprovenCluster,
)
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError, TLSFailed
from nefia.net.handshake import ClusterClaim, Welcome
from nefia.node.cluster.discovery import (
    ClusteredPeer,
    PeerAnswer,
    PeerProber,
    clustered_peers,
    join_instructions,
)
from nefia.node.leader_services import LeaderServices, stand_down_without_jobs
from nefia.node.replication.replica import Replica
from nefia.state.commands import Remember
from nefia.state.records import Refusal

ASK_SECONDS = 5.0
"""The interval between two probes."""
RETRY_SECONDS = 0.5

CLUSTERS = "nefia.clusters"
"""The namespace of the replicated *verdicts*. A verdict is stored under another cluster's id, and
is AHEAD, SETTLED or REPLACED. Storing "" deletes it."""
AHEAD = "ahead"
"""The other cluster has the greater claim, so this cluster yields."""
SETTLED = "settled"
"""This cluster keeps running, because the other cluster has yielded or an operator has said so."""
REPLACED = "replaced"
"""The verdict on a cluster from whose backup this one was restored."""
UNVERIFIED = "hearsay"
"""The one key for all unverified clusters, since an attacker could invent any number of ids."""

_log = structlog.get_logger("nefia.node")


def _uncertainty(answer: PeerAnswer) -> StatusWarning:
    """Say why this peer's cluster is unknown or unverified."""
    assert isinstance(answer.result, NefiaError)
    kind = PeerNotAsked if answer.claim is None else UnprovenCluster
    return kind(answer.peer.id, answer.result.message)


def _name(other: ClusteredPeer) -> str:
    """Return the key under which the verdict on that peer's cluster is stored."""
    return UNVERIFIED if other.view is None else other.cluster_id


class DuplicateClusterResolver:
    """Probes for another cluster, and keeps the services off while this one yields to it."""

    def __init__(
        self,
        replica: Replica,
        clock: NodeClock,
        prober: PeerProber,
        services: Callable[[], LeaderServices],
    ) -> None:
        self._replica = replica
        self._clock = clock
        self._prober = prober
        self._services = services
        self.leaving = False
        """Set at a graceful shutdown, so that services which are still waiting do not start."""
        self._asked = False
        self._join_instructions = ""
        self._uncertainty: StatusWarning | None = None
        """A warning about a peer that may have a cluster of its own."""
        self._replaced_peers: list[str] = []
        """The peers that have last answered as members of a replaced cluster."""
        self._changed = trio.Event()

    @property
    def gives_way(self) -> bool:
        return self._is_alone and bool(self._ahead)

    @property
    def warning(self) -> StatusWarning | None:
        """The warning for the status if this cluster yields to another, or may have to."""
        if not self._is_alone:
            return None
        if not self.gives_way:
            replaced = tuple(self._replaced_peers)
            return ReplacedClusterRuns(replaced) if replaced else self._uncertainty
        other = None if self._ahead[0] == UNVERIFIED else self._ahead[0]
        return DuplicateCluster(self._prober.me().cluster_id, other, self._join_instructions)

    async def serve(self, term: int) -> None:
        """Run the services of `term`, once it is clear that this cluster does not yield."""
        while self._is_alone and not await self._is_caught_up():
            await sleep(self._clock, RETRY_SECONDS)
        while self.leaving or self.gives_way or self._has_to_ask:
            await self._changed.wait()
        await self._services().lead(term)

    async def run(self) -> None:
        """Probe the peers while this cluster has one member. It runs in the leadership scope."""
        while True:
            if self._is_alone and self._prober.others:
                await self._evaluate(await self._prober.ask())
                self._asked = True
            self._notify()
            await sleep(self._clock, ASK_SECONDS)

    async def confirm(self) -> str:
        """Make this cluster stop yielding, permanently.

        Return its id, or "" if it was not yielding.
        """
        ahead = self._ahead
        if ahead:
            for cluster_id in {*ahead, UNVERIFIED}:
                await self._remember(cluster_id, SETTLED)
        self._notify()
        return self._prober.me().cluster_id if ahead else ""

    async def _evaluate(self, answers: Sequence[PeerAnswer]) -> None:
        """Store a verdict on each other cluster, and stop the services if this cluster yields."""
        own = self._prober.me().cluster_id
        known = self._known
        self._uncertainty = next(
            (_uncertainty(each) for each in answers if self._is_uncertain(each)), None
        )
        others = [each for each in clustered_peers(answers) if each.cluster_id != own]
        self._replaced_peers = [p.id for p in others if known.get(p.cluster_id) == REPLACED]
        others = [each for each in others if each.id not in self._replaced_peers]
        # Unverified claims share one key, so the greatest must come last to decide its verdict.
        others.sort(key=lambda each: each.claim)
        verdicts = {_name(each): self._verdict(each) for each in others}
        # Earlier verdicts lapse once all peers have given verified answers.
        if all(isinstance(answer.result, Welcome) for answer in answers):
            verdicts = dict.fromkeys(self._ahead, "") | verdicts
        elif all(answer.claim for answer in answers) and known.get(UNVERIFIED) == AHEAD:
            verdicts = {UNVERIFIED: ""} | verdicts
        ahead = [each for each in others if verdicts[_name(each)] == AHEAD]
        begins_to_yield = bool(ahead) and AHEAD not in known.values()
        stopped = False
        if begins_to_yield:
            stopped = await self._stop_services()
        for cluster_id, verdict in verdicts.items():
            if verdict != known.get(cluster_id, ""):
                await self._remember(cluster_id, verdict)
        if ahead:
            self._join_instructions = join_instructions(self._prober.me(), ahead[-1])
        if begins_to_yield:
            _log.error("gives_way", hint=str(self.warning))
        if stopped:
            # A planned stop lasts for the term. In the next one, the services wait in `serve`.
            self._replica.resign(YieldsToDuplicate())

    async def _stop_services(self) -> bool:
        """Stop without waiting for jobs, since the other cluster runs the same services."""
        return await stand_down_without_jobs(self._services(), YieldsToDuplicate())

    def _verdict(self, other: ClusteredPeer) -> str:
        """Return the verdict to store for another cluster: AHEAD, SETTLED or ""."""
        known = self._known.get(_name(other))
        is_verified = other.view is not None
        if known == SETTLED:
            return SETTLED
        if not (is_verified or self._accepts_unverified):
            return ""
        own_claim = ClusterClaim(
            stands=known != AHEAD,
            members=1,
            entries=self._replica.raft.log.last_index,
            cluster_id=self._prober.me().cluster_id,
        )
        if other.claim > own_claim:
            return AHEAD
        return SETTLED if is_verified and not other.claim.stands else ""

    def _is_uncertain(self, answer: PeerAnswer) -> bool:
        """Return whether only an operator can decide if this peer has another cluster."""
        if answer.claim is None:
            return isinstance(answer.result, TLSFailed)
        is_another = answer.claim.cluster_id not in ("", self._prober.me().cluster_id)
        is_settled = self._known.get(UNVERIFIED) == SETTLED
        return (
            is_another
            and not isinstance(answer.result, Welcome)
            and not (is_settled or self._accepts_unverified)
        )

    @property
    def _accepts_unverified(self) -> bool:
        return self._replica.applier.machine.never_had_peers

    async def _is_caught_up(self) -> bool:
        """Return True once all committed entries, and so the stored verdicts, are applied."""
        try:
            await self._replica.read()
        except NefiaError:
            return False
        return True

    async def _remember(self, cluster_id: str, value: str) -> None:
        while True:
            try:
                outcome = await self._replica.change(Remember(CLUSTERS, cluster_id, value))
                if not isinstance(outcome, Refusal):
                    return
                _log.info("event_not_recorded", kind=CLUSTERS, reason=outcome.message)
            except NefiaError as error:
                _log.info("event_not_recorded", kind=CLUSTERS, reason=error.message)
            await sleep(self._clock, RETRY_SECONDS)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    @property
    def _has_to_ask(self) -> bool:
        return self._is_alone and not self._asked and bool(self._prober.others)

    @property
    def _is_alone(self) -> bool:
        return len(self._replica.raft.log.configuration.members) == 1

    @property
    def _known(self) -> dict[str, str]:
        return self._replica.applier.machine.service_lease.remembered(CLUSTERS)

    @property
    def _ahead(self) -> list[str]:
        return [cluster_id for cluster_id, value in self._known.items() if value == AHEAD]
