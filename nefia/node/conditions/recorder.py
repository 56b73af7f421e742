"""The leader records the beginning and the end of each condition in the history.

It compares what the members report now with what the history leaves open. So the next leader finds
whatever its predecessor failed to record, and repeats nothing that it did record.

A beginning is never delayed beyond `lasts_seconds`. An end is: it waits for `QUIET_SECONDS` after
the previous end of the same condition. A link that fails twice a minute thus gives six events in
its first minutes, and after half an hour only two an hour.
"""

from __future__ import annotations

import math
from collections import defaultdict

from nefia.api.history import ConditionBegan, ConditionChange, ConditionEnded, ConditionKey
from nefia.api.remarks import Coded
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit
from nefia.base.clock import next_tick
from nefia.node.conditions import own_events
from nefia.node.conditions.finding import Finding, declaration_of, fitted
from nefia.node.conditions.member_faults import MemberFaults
from nefia.node.conditions.reports import CHECK_SECONDS, JUDGED_BY_LEADER, ConditionReports
from nefia.node.conditions.survey import Survey
from nefia.node.history import EventRecorder
from nefia.node.placement.member_health import MemberHealth
from nefia.state.cluster.conditions import CONDITIONS_LEVEL, OpenCondition, OpenConditions
from nefia.state.limits import MAX_EVENTS

CLEAR_SECONDS = 10.0
"""A condition has ended once nobody has reported it for this long."""
RELEARN_SECONDS = 60.0
"""The same for a warning that this leader has not seen yet. Its detector may have just started."""
AFTERMATH_SECONDS = 20.0
"""What follows from a condition may outlast it by this long, without being a condition itself."""
QUIET_SECONDS = (0.0, 60.0, 60.0, 600.0, 600.0, 3600.0)
"""The least time since a condition's last end, by how often it has ended in `FLAPPING_MS`."""
FLAPPING_MS = 6 * 3600_000
SPREAD_MS = 3600_000
"""A condition that has spread alerts again, but only this long after its last event."""
REPEAT_MS = 60_000
"""An event that is not tied to an open condition is not repeated within this time."""
REMINDER_SECONDS = 24 * 3600.0
"""The own event of a lasting condition (`own_events`) is repeated at this interval."""
MAX_OPEN = MAX_EVENTS // 8
"""More conditions wait until others end, so that their repetitions cannot fill the history."""


class ConditionRecorder:
    """Runs for one leadership. The predecessors' events must have been applied."""

    def __init__(
        self,
        history: EventRecorder,
        health: MemberHealth,
        reports: ConditionReports,
        members: MemberFaults,
    ) -> None:
        self._history = history
        self._replica = history.replica
        self._clock = history.clock
        self._health = health
        self._reports = reports
        self._members = members
        self._open = OpenConditions()
        self._ends_ms: defaultdict[ConditionKey, list[int]] = defaultdict(list)
        """The cluster times of each condition's recent ends."""
        self._code_seen_at: dict[str, float] = {}
        self._last_seen: dict[ConditionKey, tuple[Coded, int]] = {}
        """The newest wording of each open condition that this leader has seen, and its time."""
        self._gone_since: dict[ConditionKey, float] = {}
        self._announced_at: dict[ConditionKey, float] = {}
        """When the own event of each present or open condition was last recorded. The event of a
        condition that is missing here is due."""

    async def run(self) -> None:
        while True:
            changed = self._health.changed
            await self._compare()
            with self._clock.deadline_scope(next_tick(self._clock, CHECK_SECONDS)):
                await changed.wait()

    def survey(self) -> Survey:
        self._reports.renew_own()
        findings = self._findings()
        gone = frozenset(
            key
            for key, known in self._open.by_key.items()
            if key not in findings and self._is_over(key, known, clear_seconds=0.0)
        )
        return Survey(findings, gone)

    async def _compare(self) -> None:
        self._read_history()
        findings = self._findings()
        now = self._clock.now()
        self._code_seen_at |= {each.condition.code: now for each in findings.values()}
        for key in self._announced_at.keys() - findings.keys() - self._open.by_key.keys():
            del self._announced_at[key]
        for key, finding in findings.items():
            self._gone_since.pop(key, None)
            if known := self._open.by_key.get(key):
                if key not in self._last_seen:  # A predecessor has announced it.
                    self._announced_at[key] = now
                self._last_seen[key] = finding.condition, self._now_ms
                await self._continue(finding, known)
            elif finding.is_lasting and not self._is_consequence(finding):
                await self._begin(finding)
        for key, known in [*self._open.by_key.items()]:
            if key not in findings and self._is_over(key, known) and self._may_end(key):
                await self._end(key, known)
            elif known.number <= self._open.newest - MAX_EVENTS // 2:
                condition, _ = self._last_seen.get(key, (known.condition, known.time_ms))
                # The repetition is the new baseline, so a spread cannot wait any longer.
                await self._repeat(known, condition, alerts=_has_spread(condition, known))

    def _read_history(self) -> None:
        lines = self._replica.applier.machine.history_after(self._open.newest)
        for line in lines:
            was_open = [*self._open.by_key]
            self._open.read([line])
            for key in (each for each in was_open if each not in self._open.by_key):
                self._ends_ms[key] = [*self._ends_ms[key], line.time_ms][-len(QUIET_SECONDS) :]
                self._last_seen.pop(key, None)
                self._gone_since.pop(key, None)
        if lines:
            oldest_ms = lines[-1].time_ms - FLAPPING_MS
            for key in [key for key, ends in self._ends_ms.items() if ends[-1] < oldest_ms]:
                del self._ends_ms[key]

    def _findings(self) -> dict[ConditionKey, Finding]:
        """Return what holds now. Of several members that report the same, the leader counts."""
        own = self._replica.raft.node_id
        found = {each.key: each for each in self._members.findings()}
        for node_id in (own, *sorted(self._members.alive() - {own})):
            for each in self._reports.findings_of(node_id) or ():
                found.setdefault(each.key, each)
        return found

    # Beginnings.

    def _is_consequence(self, finding: Finding) -> bool:
        since = self._clock.now() - AFTERMATH_SECONDS
        causes = declaration_of(finding.condition).follows_from
        return any(self._code_seen_at.get(code, -math.inf) >= since for code in causes)

    async def _begin(self, finding: Finding) -> None:
        is_judged = finding.condition.code in JUDGED_BY_LEADER
        if not (self._keeps_conditions or is_judged):
            await self._announce(finding)
        elif is_judged or len(self._open.by_key) < MAX_OPEN:
            event = finding.event
            if not is_judged and self._is_recent(finding):
                event = None  # `_announce` repeats it later, if the condition lasts.
                self._announced_at.pop(finding.key, None)
            else:
                self._announced_at[finding.key] = self._clock.now()
            began = ConditionBegan(finding.condition, finding.subject, finding.alerts, event)
            self._last_seen[finding.key] = finding.condition, self._now_ms
            await self._record(began, self._node_of(finding))

    async def _continue(self, finding: Finding, known: OpenCondition) -> None:
        """A condition that was ignored, or excused as a restart, may have to alert after all."""
        is_due = self._now_ms >= known.time_ms + SPREAD_MS
        is_untold = not known.has_alerted or (is_due and _has_spread(finding.condition, known))
        if finding.alerts and finding.is_lasting and is_untold:
            await self._repeat(known, finding.condition, alerts=True)
        elif finding.condition.level != known.condition.level:
            await self._repeat(known, finding.condition, alerts=False)
        await self._announce(finding)

    async def _repeat(self, known: OpenCondition, condition: Coded, *, alerts: bool) -> None:
        began = ConditionBegan(
            condition,
            known.subject,
            alerts,
            since_utc_ms=known.since_utc_ms,
            has_alerted=known.has_alerted,
        )
        await self._record(began, known.node_id)

    async def _announce(self, finding: Finding) -> None:
        """Record only the condition's own event, at first sight and then as a reminder."""
        now = self._clock.now()
        is_due = now - self._announced_at.get(finding.key, -math.inf) >= REMINDER_SECONDS
        if not (finding.event and is_due) or self._is_recent(finding):
            return
        if await self._history.record(finding.event, self._node_of(finding)):
            self._announced_at[finding.key] = now

    def _node_of(self, finding: Finding) -> str:
        """An own event always names a node."""
        return finding.node_id or (self._replica.raft.node_id if finding.event else "")

    def _is_recent(self, finding: Finding) -> bool:
        """Return whether the condition's own event was recorded within `REPEAT_MS`."""
        if finding.event is None:
            return False
        wanted = finding.event.stored_kind, self._node_of(finding)
        since_ms = self._now_ms - REPEAT_MS
        lines = self._replica.applier.machine.history_after(0)
        return any((it.kind, it.node_id) == wanted and it.time_ms > since_ms for it in lines)

    # Ends.

    def _is_over(
        self, key: ConditionKey, known: OpenCondition, clear_seconds: float = CLEAR_SECONDS
    ) -> bool:
        """Return whether a condition that nobody reports is known to be gone."""
        node_id, code, now = known.node_id, known.condition.code, self._clock.now()
        is_of_member = node_id in known.subject and node_id in self._health.members
        is_member_away = is_of_member and node_id not in self._members.alive()
        if is_member_away or self._reports.cannot_check(known.condition):
            self._gone_since.pop(key, None)
            return False
        if is_of_member and code == MemberUnreachable.code():
            return True
        if is_of_member and code == NodeUnfit.code():
            return self._members.is_fit(node_id)
        if is_of_member and self._reports.findings_of(node_id) is None:
            return False
        is_replicated = declaration_of(known.condition).is_replicated
        is_known = key in self._last_seen or known.condition.level == "fault" or is_replicated
        seconds = clear_seconds if is_known else RELEARN_SECONDS
        return now >= self._gone_since.setdefault(key, now) + seconds

    def _may_end(self, key: ConditionKey) -> bool:
        now_ms = self._now_ms
        ends_ms = [each for each in self._ends_ms.get(key, ()) if each > now_ms - FLAPPING_MS]
        quiet_seconds = QUIET_SECONDS[min(len(ends_ms), len(QUIET_SECONDS) - 1)]
        return not ends_ms or now_ms >= ends_ms[-1] + 1000 * quiet_seconds

    async def _end(self, key: ConditionKey, known: OpenCondition) -> None:
        last, seen_ms = self._last_seen.get(key, (known.condition, known.time_ms))
        remark = last.read(declaration_of(last))
        has_lapsed = remark is not None and remark.has_lapsed((self._now_ms - seen_ms) / 1000)
        alerts = known.has_alerted and last.level != "ignored" and not has_lapsed
        event = own_events.end_of(last, known.node_id)
        if event and known.node_id not in self._health.members:  # It was removed meanwhile.
            event = None
            alerts = False
        await self._record(ConditionEnded(last, known.subject, alerts, event), known.node_id)

    # The history.

    @property
    def _now_ms(self) -> int:
        return self._replica.cluster_ms(self._clock.now())

    @property
    def _keeps_conditions(self) -> bool:
        return self._replica.raft.log.configuration.features >= CONDITIONS_LEVEL

    async def _record(self, change: ConditionChange, node_id: str) -> None:
        """If that fails, the next comparison finds the same difference."""
        if self._keeps_conditions:
            await self._history.record(fitted(change), node_id)
        elif change.event is not None:
            await self._history.record(change.event, node_id)
        self._read_history()


def _has_spread(condition: Coded, known: OpenCondition) -> bool:
    if condition.level == "ignored":
        return False
    kind = declaration_of(condition)
    remark = condition.read(kind)
    former = known.condition.read(kind)
    return remark is not None and former is not None and remark.has_spread(former)
