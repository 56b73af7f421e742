"""Collects what every message begins with: whether clients are served, and what is still wrong."""

from __future__ import annotations

from nefia.alerts.wording import Situation, Trouble
from nefia.node.node import Node
from nefia.state.cluster.conditions import open_conditions


async def situation_of(node: Node, cluster: str) -> Situation:
    """A follower asks the leader. Raises NefiaError if none answers."""
    members = await node.list_members()
    if members.source != node.leader_id:
        raise node.replica.not_leader()
    voters = [each for each in members.members if each.voter]
    working = [each for each in voters if each.reachable and not each.disk_stalled]
    known = open_conditions((await node.replica.applier.consistent_machine()).history_after(0))
    return Situation(
        cluster=cluster,
        leader=members.source,
        services=members.services,
        is_last_majority=len(working) < len(voters) and len(working) - 1 <= len(voters) // 2,
        open=[Trouble(it.node_id, it.condition) for it in known if it.condition.level != "ignored"],
    )
