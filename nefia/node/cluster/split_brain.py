"""Whether the nodes that `nefia cluster recover` has left out run as a cluster after all.

Nothing here can stop them, but an operator has to know. Only the node's own peers are asked, and
only what they say after the handshake counts, so nobody who merely comes by raises the alarm.
"""

from __future__ import annotations

import structlog
from attrs import evolve

from nefia.base.clock import NodeClock, sleep
from nefia.net.handshake import ClusterView, Welcome
from nefia.node.cluster.discovery import PeerAnswer, PeerProber
from nefia.raft.core import Raft

ASK_SECONDS = 5.0
"""Between two questions."""

_log = structlog.get_logger("nefia.node")


class SplitBrainDetector:
    """For a node of a recovered cluster. `warning` is for the status; empty if all is well."""

    def __init__(self, raft: Raft, clock: NodeClock, prober: PeerProber) -> None:
        self.warning = ""
        self._raft = raft
        self._clock = clock
        self._prober = prober

    async def run(self) -> None:
        while True:
            members = self._raft.log.configuration.ids
            outside = tuple(peer for peer in self._prober.peers if peer.id not in members)
            answers = await evolve(self._prober, peers=outside, met={}).ask()
            apart = [answer.peer.id for answer in answers if self._is_led_apart(answer)]
            before, self.warning = self.warning, _warning(apart) if apart else ""
            if self.warning and not before:
                _log.error("two_lineages_run", hint=self.warning)
            await sleep(self._clock, ASK_SECONDS)

    def _is_led_apart(self, answer: PeerAnswer) -> bool:
        """Whether it knows a leader, in another lineage of this cluster."""
        me = self._prober.me()
        match answer.result:
            case Welcome(
                cluster_id=me.cluster_id, lineage=lineage, view=ClusterView(leader_id=str())
            ):
                return lineage != me.lineage
        return False


def _warning(apart: list[str]) -> str:
    return (
        f"another lineage of this cluster has a leader (according to {', '.join(apart)}), so the "
        "services may run twice: stop the daemons that nefia cluster recover has left out, and "
        "keep them off until their data directories are emptied"
    )
