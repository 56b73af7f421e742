"""The leader records the beginning and the end of each condition in the history.

It compares what the members report now with what the history leaves open. So the next leader finds
whatever its predecessor failed to record, and repeats nothing that it did record.

A beginning is never delayed beyond `lasts_seconds`. An end is: it waits for `QUIET_SECONDS` after
the previous end of the same condition. A link that fails twice a minute thus gives six events in
its first minutes, and after half an hour only two an hour.
"""

import math
from collections import defaultdict

from attrs import evolve

from nefia.api.folding import is_same_service
from nefia.api.history import ConditionBegan, ConditionChange, ConditionEnded, ConditionKey
from nefia.api.remarks import Coded, declaration_of
from nefia.api.remarks.data import DataElsewhere
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit
from nefia.api.remarks.node import NoStandbyReady
from nefia.base.clock import next_tick
from nefia.node.conditions import own_events
from nefia.node.conditions.member_faults import MemberFaults
from nefia.node.conditions.present import fitted
from nefia.node.conditions.reports import CHECK_SECONDS, JUDGED_BY_LEADER, ConditionReports
from nefia.node.conditions.survey import Survey
from nefia.node.history import EventRecorder
from nefia.node.placement.member_health import MemberHealth
from nefia.state.cluster.conditions import LocatedCondition, OpenCondition, OpenConditions
from nefia.state.limits import MAX_EVENTS

CLEAR_SECONDS = 10.0
"""A condition has ended once nobody has reported it for this long."""
RELEARN_SECONDS = 60.0
"""An open warning that this leader has never seen ends only after this long. Its detector may have
started with the leadership, and need time to find it again."""
AFTERMATH_SECONDS = 20.0
"""A condition that `follows_from` another is not recorded until this long after the other's end."""
PLANNED_OUTAGE_SECONDS = 900.0
"""Services that wait for a holder in maintenance alert after this long at the latest."""
RETURN_SECONDS = 60.0
"""The time that the services get to follow a holder whose maintenance is over."""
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
        self._recent: dict[ConditionKey, tuple[Coded, float]] = {}
        """Each condition that has held within `AFTERMATH_SECONDS`, and when it was last seen."""
        self._last_seen: dict[ConditionKey, tuple[Coded, int]] = {}
        """The newest wording of each open condition that this leader has seen, and its time."""
        self._gone_since: dict[ConditionKey, float] = {}
        self._first_seen_at: dict[ConditionKey, float] = {}
        self._excused_until: dict[ConditionKey, float] = {}
        """For each present condition that is due to planned maintenance, when it alerts anyway."""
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
        holding = self._holding()
        gone = frozenset(
            key
            for key, known in self._open.by_key.items()
            if key not in holding and self._is_gone(key, known)
        )
        return Survey(holding, gone)

    async def _compare(self) -> None:
        self._read_history()
        holding = self._holding()
        now = self._clock.now()
        self._note_recent(holding)
        for key in self._announced_at.keys() - holding.keys() - self._open.by_key.keys():
            del self._announced_at[key]
        self._note_excuses(holding)
        for key, found in holding.items():
            is_excused = now < self._excused_until.get(key, now)
            present = evolve(found, alerts=False) if is_excused else found
            self._gone_since.pop(key, None)
            if known := self._open.by_key.get(key):
                if key not in self._last_seen:  # A predecessor has announced it.
                    self._announced_at[key] = now
                self._last_seen[key] = present.condition, self._now_ms
                await self._continue(present, known)
            elif present.is_lasting and not self._is_consequence(present):
                await self._begin(present)
        for key, known in [*self._open.by_key.items()]:
            if key not in holding and self._is_over(key, known) and self._may_end(key):
                await self._end(key, known)
            elif known.number <= self._open.newest - MAX_EVENTS // 2:
                # Its beginning is halfway out of the history, so it is recorded again.
                condition, _ = self._last_seen.get(key, (known.condition, known.time_ms))
                # A spread is measured against the last event, so it alerts now or never.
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

    def _holding(self) -> dict[ConditionKey, LocatedCondition]:
        """Return what holds now. Among reports of the same condition, the leader's wins."""
        own = self._replica.raft.node_id
        found = {each.key: each for each in self._members.holding()}
        for node_id in (own, *sorted(self._members.alive() - {own})):
            for each in self._reports.holding_on(node_id) or ():
                found.setdefault(each.key, each)
        return found

    # Beginnings.

    def _note_excuses(self, holding: dict[ConditionKey, LocatedCondition]) -> None:
        """Services that wait for their holder alert no sooner than its absence would.

        Suppose that an operator drains the holder, or reboots it. The services with data are then
        down as planned. They stay excused for a moment once the holder is back, until they move.
        """
        now = self._clock.now()
        self._first_seen_at = {key: self._first_seen_at.get(key, now) for key in holding}
        self._excused_until = {key: at for key, at in self._excused_until.items() if key in holding}
        for key, present in holding.items():
            fault = present.condition.read(DataElsewhere)
            if fault and (seconds := self._members.excused_seconds(fault.holder)):
                limit = self._first_seen_at[key] + min(seconds, PLANNED_OUTAGE_SECONDS)
                self._excused_until[key] = min(limit, now + RETURN_SECONDS)

    def _note_recent(self, holding: dict[ConditionKey, LocatedCondition]) -> None:
        now = self._clock.now()
        self._recent |= {key: (each.condition, now) for key, each in holding.items()}
        for key, (_, seen_at) in [*self._recent.items()]:
            if seen_at < now - AFTERMATH_SECONDS:
                del self._recent[key]

    def _is_consequence(self, present: LocatedCondition) -> bool:
        return any(
            cause.code in present.kind.follows_from and is_same_service(cause, present.condition)
            for cause, _ in self._recent.values()
        )

    async def _begin(self, present: LocatedCondition) -> None:
        is_judged = present.condition.code in JUDGED_BY_LEADER
        if is_judged or len(self._open.by_key) < MAX_OPEN:
            event = present.event
            if not is_judged and self._is_recent(present):
                event = None  # `_announce` repeats it later, if the condition lasts.
                self._announced_at.pop(present.key, None)
            else:
                self._announced_at[present.key] = self._clock.now()
            began = ConditionBegan(present.condition, present.subject, present.alerts, event)
            self._last_seen[present.key] = present.condition, self._now_ms
            await self._record(began, self._node_of(present))

    async def _continue(self, present: LocatedCondition, known: OpenCondition) -> None:
        """A condition that was ignored, or excused as a restart, may have to alert after all."""
        is_due = self._now_ms >= known.time_ms + SPREAD_MS
        is_untold = not known.alerts or (is_due and _has_spread(present.condition, known))
        if present.alerts and present.is_lasting and is_untold:
            await self._repeat(known, present.condition, alerts=True)
        elif present.condition.level != known.condition.level:
            await self._repeat(known, present.condition, alerts=False)
        await self._announce(present)

    async def _repeat(self, known: OpenCondition, condition: Coded, *, alerts: bool) -> None:
        began = ConditionBegan(
            condition,
            known.subject,
            alerts,
            since_utc_ms=known.since_utc_ms,
            has_alerted=known.alerts,
        )
        await self._record(began, known.node_id)

    async def _announce(self, present: LocatedCondition) -> None:
        """Record only the condition's own event, at first sight and then as a reminder."""
        now = self._clock.now()
        is_due = now - self._announced_at.get(present.key, -math.inf) >= REMINDER_SECONDS
        if not (present.event and is_due) or self._is_recent(present):
            return
        if await self._history.record(present.event, self._node_of(present)):
            self._announced_at[present.key] = now

    def _node_of(self, present: LocatedCondition) -> str:
        """An own event always names a node."""
        return present.node_id or (self._replica.raft.node_id if present.event else "")

    def _is_recent(self, present: LocatedCondition) -> bool:
        """Return whether the condition's own event was recorded within `REPEAT_MS`."""
        if present.event is None:
            return False
        wanted = present.event.stored_kind, self._node_of(present)
        since_ms = self._now_ms - REPEAT_MS
        lines = self._replica.applier.machine.history_after(0)
        return any((it.kind, it.node_id) == wanted and it.time_ms > since_ms for it in lines)

    # Ends.

    def _is_gone(self, key: ConditionKey, known: OpenCondition) -> bool:
        """Return whether a condition that nobody reports is known not to hold at the moment."""
        # The record was about the standbys of an earlier leader, and this one sees its own at once.
        is_about_standbys = known.condition.code == NoStandbyReady.code()
        return is_about_standbys or self._is_over(key, known, clear_seconds=0.0)

    def _is_over(
        self, key: ConditionKey, known: OpenCondition, clear_seconds: float = CLEAR_SECONDS
    ) -> bool:
        """Return whether a condition that nobody reports is known to be gone."""
        node_id = known.node_id
        code = known.condition.code
        now = self._clock.now()
        is_of_member = node_id in known.subject and node_id in self._health.members
        is_member_away = is_of_member and node_id not in self._members.alive()
        if is_member_away or self._reports.cannot_check(known.condition):
            self._gone_since.pop(key, None)
            return False
        if is_of_member and code == MemberUnreachable.code():
            return True
        if is_of_member and code == NodeUnfit.code():
            return self._members.is_fit(node_id)
        if is_of_member and self._reports.holding_on(node_id) is None:
            return False
        is_replicated = known.kind.is_replicated
        # A new leader sees faults and replicated conditions at once, but may miss a warning.
        would_be_seen = key in self._last_seen or known.condition.level == "fault" or is_replicated
        seconds = clear_seconds if would_be_seen else RELEARN_SECONDS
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
        alerts = known.alerts and last.level != "ignored" and not has_lapsed
        event = own_events.end_of(last, known.node_id)
        if event and known.node_id not in self._health.members:  # It was removed meanwhile.
            event = None
            alerts = False
        await self._record(ConditionEnded(last, known.subject, alerts, event), known.node_id)

    # The history.

    @property
    def _now_ms(self) -> int:
        return self._replica.cluster_ms(self._clock.now())

    async def _record(self, change: ConditionChange, node_id: str) -> None:
        """A failed write needs no retry here: the next comparison finds the same difference."""
        await self._history.record(fitted(change), node_id)
        self._read_history()


def _has_spread(condition: Coded, known: OpenCondition) -> bool:
    if condition.level == "ignored":
        return False
    kind = declaration_of(condition)
    remark = condition.read(kind)
    former = known.condition.read(kind)
    return remark is not None and former is not None and remark.has_spread(former)
