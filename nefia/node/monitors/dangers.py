"""Reports what has endangered the data or the fencing, on this node or on another."""

import math
from collections.abc import Iterator

from nefia.api.history import EntriesLost, FencingFailed
from nefia.api.remarks import StatusWarning
from nefia.api.remarks.node import LogWasRepaired, MemberKnowsOfLoss, MemberNotFenced
from nefia.base.clock import NodeClock
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft

REPAIR_NOTICE_SECONDS = 30.0


def dangers_of_members(health: MemberHealth) -> Iterator[StatusWarning]:
    """Warn of other members that have lost entries or failed to fence. Both endanger all nodes."""
    for node_id in sorted(health.members - {health.node_id}):
        report = health.report_of(node_id)
        if report and EntriesLost.kind() in report.problems:
            yield MemberKnowsOfLoss(node_id)
        if report and FencingFailed.kind() in report.problems:
            yield MemberNotFenced(node_id)


class RepairNotice:
    """Reports for a while that this node's corrupt log has been repaired.

    A repair is often over before any leader has seen it, so nobody else would report it.
    """

    def __init__(self, raft: Raft, clock: NodeClock) -> None:
        self._raft = raft
        self._clock = clock
        self._until = math.inf if raft.hard_state.repair else -math.inf
        """When the notice ends: infinity until it begins, and -infinity without a repair."""

    def current(self) -> LogWasRepaired | None:
        if self._raft.hard_state.repair is not None or self._raft.leader_id is None:
            return None
        now = self._clock.now()
        self._until = min(self._until, now + REPAIR_NOTICE_SECONDS)
        return LogWasRepaired() if now < self._until else None
