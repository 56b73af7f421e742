"""Watches that the leader, and no other node, has the role that the services follow.

A role is a `can_run` that should pass on only one node, such as "my database is the primary". The
other nodes are ineligible, and that alone moves the services. Nothing here moves anything.

Whenever the role passes from one node to another, no node has it for a while, or two seem to. So a
finding is only a notice until `role_grace` is over. Every server keeps that time itself, so a
failover does not restart it.
"""

import math
from collections.abc import Iterator

from nefia.api.remarks import Fault, Remark
from nefia.api.remarks.causes import FailedCheck
from nefia.api.remarks.node import PendingWarning
from nefia.api.remarks.roles import RoleContested, RoleNotFollowed, RoleVacant
from nefia.base.clock import NodeClock, next_tick
from nefia.config import ServiceConfig
from nefia.node.placement.member_health import MemberHealth

CHECK_SECONDS = 1.0


class RoleMonitor:
    def __init__(self, members: MemberHealth, clock: NodeClock) -> None:
        self._members = members
        self._clock = clock
        self._service: ServiceConfig | None = None
        self._wrong_since = math.inf

    async def watch(self, service: ServiceConfig | None) -> None:
        """Time the findings about the service that has a role, if there is one, until cancelled."""
        self._service = service
        if service is None:
            self._wrong_since = math.inf
            return
        while True:
            if self._holders(service.name) == (self._members.replica.raft.leader_id,):
                self._wrong_since = math.inf
            else:
                self._wrong_since = min(self._wrong_since, self._clock.now())
            with self._clock.deadline_scope(next_tick(self._clock, CHECK_SECONDS)):
                await self._members.changed.wait()

    def remarks(self) -> Iterator[Remark]:
        if not self._service:
            return
        if fault := self._fault(self._service.name):
            has_lasted = self._clock.now() >= self._wrong_since + self._service.role_grace
            yield fault if has_lasted else PendingWarning(fault.coded())

    def _fault(self, service: str) -> Fault | None:
        leader = self._members.replica.raft.leader_id
        if leader is None or not self._reaches_all_peers_of(leader):
            return None
        holders = self._holders(service)
        if not holders:
            return RoleVacant(service, leader)
        if len(holders) > 1:
            return RoleContested(service, holders, leader)
        if holders[0] != leader:
            return RoleNotFollowed(service, holders[0], leader)
        return None

    def _reaches_all_peers_of(self, leader: str) -> bool:
        """A follower that is cut off from the role's holder must not call the role vacant."""
        report = self._members.report_of(leader)
        return report is not None and {*self._members.own.unreached} <= {*report.unreached}

    def _holders(self, service: str) -> tuple[str, ...]:
        reached = sorted([self._members.node_id, *self._members.connected()])
        return tuple(each for each in reached if self._has_role(each, service))

    def _has_role(self, node_id: str, service: str) -> bool:
        report = self._members.report_of(node_id)
        if report is None or not (report.may_lead and report.is_examined):
            return False
        # Until a change has reached the node, its check may still be a plain or a weighted one.
        if FailedCheck("can_run", service) in report.failing:
            return False
        if service in report.lowered_by.split(", "):
            return False
        return service in report.services and not report.lacked_role
