"""Detects a split brain: the nodes that `nefia cluster recover` left out have elected a leader.

This node cannot stop them, so it warns the operator. It probes only its configured peers, and
believes only a completed handshake, so a stranger cannot raise the alarm.
"""

import structlog
from attrs import evolve

from nefia.api.remarks.node import SplitBrain
from nefia.base.clock import NodeClock, sleep
from nefia.net.handshake import ClusterView, Welcome
from nefia.node.cluster.discovery import PeerAnswer, PeerProber
from nefia.raft.core import Raft

ASK_SECONDS = 5.0
"""The interval between two probes."""

_log = structlog.get_logger("nefia.node")


class SplitBrainDetector:
    """Runs on the nodes of a recovered cluster. `warning` is None while there is no split brain."""

    def __init__(self, raft: Raft, clock: NodeClock, prober: PeerProber) -> None:
        self.warning: SplitBrain | None = None
        self._raft = raft
        self._clock = clock
        self._prober = prober

    async def run(self) -> None:
        while True:
            members = self._raft.log.configuration.ids
            outside = tuple(peer for peer in self._prober.peers if peer.id not in members)
            answers = await evolve(self._prober, peers=outside, met={}).ask()
            apart = [answer.peer.id for answer in answers if self._is_led_apart(answer)]
            before = self.warning
            self.warning = SplitBrain(tuple(apart)) if apart else None
            if self.warning and not before:
                _log.error("two_lineages_run", hint=str(self.warning))
            await sleep(self._clock, ASK_SECONDS)

    def _is_led_apart(self, answer: PeerAnswer) -> bool:
        """Return whether the peer knows a leader in another lineage of this cluster."""
        me = self._prober.me()
        match answer.result:
            case Welcome(
                cluster_id=me.cluster_id, lineage=lineage, view=ClusterView(leader_id=str())
            ):
                return lineage != me.lineage
        return False
