"""Times this node's conditions, and tells the leader those that alert.

A member sends its report when a condition comes, goes or becomes lasting, and once to each new
leader. A change of the wording alone is not sent, so an idle cluster exchanges nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

import msgspec
import structlog
from msgspec import Meta, Struct

from nefia.api.history import ConditionKey, MemoryLow
from nefia.api.remarks import Coded
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit
from nefia.base.clock import NodeClock, tick
from nefia.base.errors import NefiaError
from nefia.base.text import nesting
from nefia.net.call import Call, Form
from nefia.net.calls import Calls
from nefia.node.conditions import own_events
from nefia.node.conditions.finding import Finding, declaration_of, shortened
from nefia.node.conditions.sources import Conditions
from nefia.node.monitors.state_limit import StateLimiter
from nefia.node.placement.member_health import MemberHealth
from nefia.node.replication.replica import Replica
from nefia.state.cluster.conditions import CONDITIONS_LEVEL
from nefia.state.codec import Malformed

CHECK_SECONDS = 2.0
IDLE_CHECK_SECONDS = 4.0
"""The interval while nothing is about to become lasting. Asking all sources takes a millisecond."""
SEND_SECONDS = 2.0
MAX_CONDITIONS = 64
"""The most conditions that a member reports. Its own status shows all."""
MAX_REPORT_BYTES = 1024 * 1024
MAX_NESTING = 16
JUDGED_BY_LEADER = (MemberUnreachable.code(), NodeUnfit.code())
"""See `member_faults`."""

_log = structlog.get_logger("nefia.node")


class Reported(Struct):
    condition: Coded
    is_lasting: bool


class Report(Struct):
    term: int
    conditions: Annotated[list[Reported], Meta(max_length=MAX_CONDITIONS)]


def _decode(data: bytes) -> Report:
    try:
        if nesting(data) > MAX_NESTING:
            raise ValueError("it is nested too deeply")
        return msgspec.json.decode(data, type=Report)
    except (ValueError, msgspec.MsgspecError) as error:
        raise Malformed(f"a report of conditions that does not decode: {error}") from None


REPORT_CONDITIONS = Call(
    90, Form(msgspec.json.encode, _decode), bool, level=CONDITIONS_LEVEL, max_bytes=MAX_REPORT_BYTES
)


class ConditionReports:
    """Runs on every node. On the leader it also holds the reports of the others."""

    def __init__(
        self,
        conditions: Conditions,
        replica: Replica,
        clock: NodeClock,
        calls: Calls,
        health: MemberHealth,
        limiter: StateLimiter,
    ) -> None:
        self._conditions = conditions
        self._replica = replica
        self._raft = replica.raft
        self._clock = clock
        self._calls = calls
        self._health = health
        self._limiter = limiter
        self._since: dict[ConditionKey, float] = {}
        """When each of this node's conditions was first seen."""
        self._findings: dict[str, tuple[int, list[Finding]]] = {}
        """The newest findings of each member, and the term in which it has made them."""
        self._sent: object = None
        """What the leader knows."""
        calls.serve(REPORT_CONDITIONS, self._receive)

    async def run(self) -> None:
        """Keep the leader informed until cancelled."""
        findings: list[Finding] = []
        while True:
            is_idle = all(each.is_lasting for each in findings)
            await tick(self._clock, IDLE_CHECK_SECONDS if is_idle else CHECK_SECONDS)
            findings = self.renew_own()
            self._tell_all_members(findings)
            await self._tell_leader(findings)

    def renew_own(self) -> list[Finding]:
        """Ask this node's sources now."""
        findings = self._examine()
        self._store(self._raft.node_id, self._raft.term, findings)
        return findings

    def cannot_check(self, condition: Coded) -> bool:
        """Return whether it is a suspected outage of a service that does not run here now.

        Silent devices are not back just because an operator has stopped their tunnel.
        """
        if declaration_of(condition).is_certain:
            return False
        name = condition.data.get("service")
        services = self._conditions.read_facts().services
        return any(each.name == name and each.state != "running" for each in services)

    def peer_connected(self, peer: str) -> None:
        """Send the report again, because the leader may have restarted."""
        if peer == self._raft.leader_id:
            self._sent = None

    def findings_of(self, node_id: str) -> list[Finding] | None:
        """Return a member's conditions, or None if it has not reported them in this term."""
        member = self._raft.log.configuration.get(node_id)
        term, findings = self._findings.get(node_id, (None, []))
        if term == self._raft.term:
            return findings
        if member and member.features < CONDITIONS_LEVEL and node_id != self._raft.node_id:
            return [*self._findings_of_earlier_release(node_id)]
        return None

    def _findings_of_earlier_release(self, node_id: str) -> Iterator[Finding]:
        report = self._health.report_of(node_id)
        for event in own_events.events_in(report.problems if report else {}, node_id):
            if event.stored_kind != MemoryLow.kind():  # The leader itself warns of that.
                condition = Coded(event.stored_kind, "warning", str(event))
                yield Finding(condition, node_id, (node_id,), event, is_lasting=True, alerts=False)

    def _examine(self) -> list[Finding]:
        now, node_id = self._clock.now(), self._raft.node_id
        since: dict[ConditionKey, float] = {}
        findings = []
        for condition in self._conditions.current():
            kind = declaration_of(condition)
            if not kind.alerts or condition.code in JUDGED_BY_LEADER:
                continue
            if kind.is_replicated and self._raft.leader_id != node_id:
                continue  # The data of a report are not renewed, and would outlive the leader's.
            key = Finding.of(condition, node_id, is_lasting=False).key
            if key not in since:
                since[key] = self._since.get(key, now)
                remark = condition.read(kind)
                is_lasting = remark is None or remark.has_lasted(now - since[key])
                findings.append(Finding.of(condition, node_id, is_lasting=is_lasting))
        self._since = since
        return findings[:MAX_CONDITIONS]

    def _tell_all_members(self, findings: list[Finding]) -> None:
        """All members warn of some problems of the others, also while there is no leader."""
        node_id = self._raft.node_id
        own = (each.event for each in findings if each.is_lasting and each.node_id == node_id)
        problems = own_events.problems_of(own, self._replica.feature_level)
        self._health.update(problems=problems | self._limiter.differing_limit())

    async def _tell_leader(self, findings: list[Finding]) -> None:
        leader, term = self._raft.leader_id, self._raft.term
        summary = leader, term, _summary(findings)
        if summary == self._sent or not leader or not self._calls.knows(leader, REPORT_CONDITIONS):
            return
        report = Report(term, [Reported(shortened(it.condition), it.is_lasting) for it in findings])
        self._sent = summary
        try:
            await self._calls.ask(leader, REPORT_CONDITIONS, report, SEND_SECONDS)
        except NefiaError as error:
            self._sent = None
            _log.debug("conditions_not_told", peer=leader, reason=error.message)

    def _receive(self, peer: str, report: Report) -> bool:
        findings = [
            Finding.of(shortened(each.condition), peer, is_lasting=each.is_lasting)
            for each in report.conditions
            if each.condition.code not in JUDGED_BY_LEADER
        ]
        self._store(peer, report.term, findings)
        return True

    def _store(self, node_id: str, term: int, findings: list[Finding]) -> None:
        _, former = self._findings.get(node_id, (None, []))
        self._findings[node_id] = term, findings
        if _summary(findings) != _summary(former):
            self._health.notify()  # This wakes the recorder.


def _summary(findings: list[Finding]) -> list[tuple[ConditionKey, bool, bool]]:
    return [(each.key, each.is_lasting, each.alerts) for each in findings]
