"""Tells all members when this node's disk has stalled, and warns of the disks that have.

A follower says so in its answers to heartbeats, but only to the leader, and only if it has stored
that leader's term. The health report needs no disk at all.
"""

from collections.abc import Set as AbstractSet

from nefia.api.remarks.node import DisksStalled
from nefia.base.clock import NodeClock, tick
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.quorum import majority

CHECK_SECONDS = 1.0
STALLED_CHECK_SECONDS = 0.1
"""The interval during a stall, so that the others' warnings end with it."""


async def report_stalls(raft: Raft, health: MemberHealth, clock: NodeClock) -> None:
    """Keep `HealthReport.is_stalled` up to date, until cancelled."""
    while True:
        await tick(clock, STALLED_CHECK_SECONDS if health.own.is_stalled else CHECK_SECONDS)
        if raft.disk_is_stalled != health.own.is_stalled:
            health.update(is_stalled=raft.disk_is_stalled)


def stalled_disks_warning(raft: Raft, stalled: AbstractSet[str]) -> DisksStalled | None:
    """Return the warning, which also says whether the stalled disks alone block all changes.

    If changes fail only because other voters are cut off too, the members' survey reports that.
    """
    if not stalled:
        return None
    voters = raft.log.configuration.voters
    lacks_majority = bool(voters) and len(voters - stalled) < majority(voters)
    blocks_changes = raft.leader_id in stalled or lacks_majority
    return DisksStalled(tuple(sorted(stalled)), blocks_changes)
