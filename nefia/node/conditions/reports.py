"""Times this node's conditions, and tells the leader those that alert.

A member sends its report when a condition comes, goes or becomes lasting, and once to each new
leader. A change of the wording alone is not sent, so an idle cluster exchanges nothing.
"""

from typing import Annotated

import msgspec
import structlog
from msgspec import Meta, Struct

from nefia.api.history import ConditionKey
from nefia.api.remarks import Coded, Impact, declaration_of
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit, ServiceDown
from nefia.base.clock import NodeClock, tick
from nefia.base.errors import NefiaError
from nefia.base.text import nesting
from nefia.net.call import Call, Form
from nefia.net.calls import Calls
from nefia.node.conditions import own_events
from nefia.node.conditions.present import located, shortened
from nefia.node.conditions.sources import Conditions
from nefia.node.monitors.state_limit import StateLimiter
from nefia.node.placement.member_health import MemberHealth
from nefia.node.replication.replica import Replica
from nefia.state.cluster.conditions import LocatedCondition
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
"""No member reports these conditions. The leader finds them itself (`member_faults`)."""

_log = structlog.get_logger("nefia.node")


class ReportEntry(Struct):
    """The part of a `LocatedCondition` that is sent. The leader works out the rest."""

    condition: Coded
    is_lasting: bool


class Report(Struct):
    term: int
    conditions: Annotated[list[ReportEntry], Meta(max_length=MAX_CONDITIONS)]


def _decode(data: bytes) -> Report:
    try:
        if nesting(data) > MAX_NESTING:
            raise ValueError("it is nested too deeply")
        return msgspec.json.decode(data, type=Report)
    except (ValueError, msgspec.MsgspecError) as error:
        raise Malformed(f"a report of conditions that does not decode: {error}") from None


REPORT_CONDITIONS = Call(90, Form(msgspec.json.encode, _decode), bool, max_bytes=MAX_REPORT_BYTES)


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
        self._holding: dict[str, tuple[int, list[LocatedCondition]]] = {}
        """For each member, the term of its newest report and the conditions in that report."""
        self._sent: object = None
        """A summary of the last report to the leader, or None if a report has to be sent."""
        calls.serve(REPORT_CONDITIONS, self._receive)

    async def run(self) -> None:
        """Keep the leader informed until cancelled."""
        holding: list[LocatedCondition] = []
        while True:
            is_idle = all(each.is_lasting for each in holding)
            await tick(self._clock, IDLE_CHECK_SECONDS if is_idle else CHECK_SECONDS)
            holding = self.renew_own()
            self._tell_all_members(holding)
            await self._tell_leader(holding)

    def renew_own(self) -> list[LocatedCondition]:
        """Ask this node's sources now."""
        holding = self._examine()
        self._store(self._raft.node_id, self._raft.term, holding)
        return holding

    def cannot_check(self, condition: Coded) -> bool:
        """Return whether it is a suspected outage of a service that does not run here now.

        Silent devices are not back just because an operator has stopped their tunnel.
        """
        if declaration_of(condition).impact is not Impact.SUSPECTED_OUTAGE:
            return False
        name = condition.data.get("service")
        services = self._conditions.read_facts().services
        return any(each.name == name and each.state != "running" for each in services)

    def peer_connected(self, peer: str) -> None:
        """Send the report again, because the leader may have restarted."""
        if peer == self._raft.leader_id:
            self._sent = None

    def holding_on(self, node_id: str) -> list[LocatedCondition] | None:
        """Return a member's conditions, or None if it has not reported them in this term."""
        term, holding = self._holding.get(node_id, (None, []))
        return holding if term == self._raft.term else None

    def _examine(self) -> list[LocatedCondition]:
        now = self._clock.now()
        node_id = self._raft.node_id
        since: dict[ConditionKey, float] = {}
        holding = []
        for condition in self._conditions.current():
            kind = declaration_of(condition)
            if not kind.alerts or condition.code in JUDGED_BY_LEADER:
                continue
            if kind.is_replicated and self._raft.leader_id != node_id:
                continue  # The leader reads it from the state. This node's report would go stale.
            key = located(condition, node_id, is_lasting=False).key
            if key not in since:
                since[key] = self._since.get(key, now)
                remark = condition.read(kind)
                if isinstance(remark, ServiceDown) and remark.held_up_by:
                    since[key] = now  # Its own time to start begins once the other service runs.
                is_lasting = remark is None or remark.has_lasted(now - since[key])
                holding.append(located(condition, node_id, is_lasting=is_lasting))
        self._since = since
        return holding[:MAX_CONDITIONS]

    def _tell_all_members(self, holding: list[LocatedCondition]) -> None:
        """Put some problems into the health report, so that others warn even without a leader."""
        node_id = self._raft.node_id
        own = (each.event for each in holding if each.is_lasting and each.node_id == node_id)
        problems = own_events.problems_of(own, self._replica.feature_level)
        self._health.update(problems=problems | self._limiter.differing_limit())

    async def _tell_leader(self, holding: list[LocatedCondition]) -> None:
        leader = self._raft.leader_id
        term = self._raft.term
        summary = leader, term, _summary(holding)
        if summary == self._sent or not leader or not self._calls.knows(leader, REPORT_CONDITIONS):
            return
        report = Report(
            term, [ReportEntry(shortened(it.condition), it.is_lasting) for it in holding]
        )
        self._sent = summary
        try:
            await self._calls.ask(leader, REPORT_CONDITIONS, report, SEND_SECONDS)
        except NefiaError as error:
            self._sent = None
            _log.debug("conditions_not_told", peer=leader, reason=error.message)

    def _receive(self, peer: str, report: Report) -> bool:
        holding = [
            located(shortened(each.condition), peer, is_lasting=each.is_lasting)
            for each in report.conditions
            if each.condition.code not in JUDGED_BY_LEADER
        ]
        self._store(peer, report.term, holding)
        return True

    def _store(self, node_id: str, term: int, holding: list[LocatedCondition]) -> None:
        _, former = self._holding.get(node_id, (None, []))
        self._holding[node_id] = term, holding
        if _summary(holding) != _summary(former):
            self._health.notify()  # This wakes the recorder.


def _summary(holding: list[LocatedCondition]) -> list[tuple[ConditionKey, bool, bool]]:
    return [(each.key, each.is_lasting, each.alerts) for each in holding]
