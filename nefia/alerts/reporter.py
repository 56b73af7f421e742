"""On the leader, turns the history into messages, and has the courier queue them.

One fault leaves several lines within seconds: a dead leader is first a failover, and then an
unreachable member. So the reporter waits until the cluster has settled, and sends them as one.

Its cursor into the history is replicated, and moves only after a message is queued. If the leader
dies in between, the next one reads the same lines. That may repeat a message, but loses none.

A message can also become wrong without a new line in the history. `LastWord` remembers what the
last message said, so that the reporter can send a *correction*.
"""

from collections.abc import Awaitable, Callable

import structlog
import trio

from nefia.alerts import wording
from nefia.alerts.channels import KnownChannels
from nefia.alerts.courier import Courier
from nefia.alerts.last_word import LastWord, name_of
from nefia.alerts.lost_quorum import LostQuorum
from nefia.alerts.message import Message
from nefia.alerts.news import (
    News,
    Outage,
    awaits_holder,
    belongs_to_outage,
    is_alerting,
    may_wait,
    news_in,
    waited_ms,
)
from nefia.alerts.situation import Situation, situation_of
from nefia.base.clock import LogThrottle, NodeClock, Stopwatches, sleep
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.node.conditions.member_faults import SILENT_TIMEOUTS
from nefia.node.node import Node
from nefia.state.cluster.service_lease import OWN_PREFIX
from nefia.state.commands import Remember
from nefia.state.records import Event, unless_refused

MEMORY = f"{OWN_PREFIX}alerts"
CURSOR = "history"
"""The place in the replicated state that holds the number of the last line that was read."""
LOOK_SECONDS = 1.0
"""The pause between looks at the history, and between attempts to commit."""
QUIET_SECONDS = 3.0
"""A message waits until nothing has been added to it for this long."""
MAX_WAIT_SECONDS = 10.0
"""It waits at most this long, beyond the time in which a dead member is found unreachable."""

_log = structlog.get_logger("nefia.alerts")


class Reporter:
    """`run` belongs into the leadership scope."""

    def __init__(
        self,
        node: Node,
        clock: NodeClock,
        channels: KnownChannels,
        courier: Courier,
        lost_quorum: LostQuorum,
    ) -> None:
        self._lost_quorum = lost_quorum
        self._node = node
        self._clock = clock
        self._channels = channels
        self._courier = courier
        self._log_throttle = LogThrottle(clock)
        self._last_word = LastWord(node, clock, MEMORY)
        self._cursor = 0

    async def run(self) -> None:
        await self._persist(self._begin)
        await self._channels.refresh()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._courier.run)
            nursery.start_soon(self._follow_channels)
            while True:
                await self._persist(self._until_news)
                await self._persist(self._report)

    async def _persist(self, step: Callable[[], Awaitable[None]]) -> None:
        """Repeat the step until it raises no NefiaError."""
        while True:
            try:
                return await step()
            except NefiaError as error:
                if self._log_throttle.should_log(error.code):
                    _log.warning("alerts_wait", reason=error.message)
            await sleep(self._clock, LOOK_SECONDS)

    # The cursor.

    async def _begin(self) -> None:
        """Go on from the stored cursor.

        Without one, there was no channel during the earlier terms, so their lines are skipped.
        """
        lines = (await self._node.replica.inherited_state()).history_after(0)
        self._cursor = max((it.number for it in lines if it.term < self._node.term), default=0)
        if (stored := self._stored_cursor()).isdecimal():
            self._cursor = min(int(stored), lines[-1].number if lines else 0)

    def _stored_cursor(self) -> str:
        return self._node.machine.service_lease.remembered(MEMORY).get(CURSOR, "")

    async def _follow_channels(self) -> None:
        """Keep a cursor from the first channel on, and drop it with the last one."""
        while True:
            changed = self._channels.changed
            is_wanted = bool(self._channels.now.for_messages)
            # A witness has no file, and must leave the cursor to the servers.
            if self._channels.has_file and is_wanted != bool(self._stored_cursor()):
                await self._persist(self._store_cursor)
            await changed.wait()

    async def _store_cursor(self) -> None:
        value = str(self._cursor) if self._channels.now.for_messages else ""
        if not value:
            await self._last_word.forget()
        unless_refused(await self._node.replica.change(Remember(MEMORY, CURSOR, value)))

    # The history.

    def _unread(self) -> list[Event]:
        return self._node.machine.history_after(self._cursor)

    async def _until_news(self) -> None:
        """Wait until new lines or a correction call for a message. Raises NefiaError."""
        while True:
            applied = self._node.replica.applier.applied
            lines = self._unread()
            is_waiting = any(map(is_alerting, lines))
            if not is_waiting:
                self._cursor = lines[-1].number if lines else self._cursor
            elif not self._may_wait(lines):
                return
            if self._channels.now.for_messages and self._last_word.may_change():
                if await self._last_word.is_outdated():
                    return
            elif not is_waiting:
                await applied.wait()
            await sleep(self._clock, LOOK_SECONDS)

    def _may_wait(self, lines: list[Event]) -> bool:
        history = self._node.machine.history_after(0)
        now_ms = self._now_ms
        return may_wait(lines, history, now_ms) or awaits_holder(lines, history, now_ms)

    @property
    def _now_ms(self) -> int:
        return self._node.replica.cluster_ms(self._clock.now())

    async def _until_settled(self) -> None:
        watches = Stopwatches(self._clock)
        seconds = SILENT_TIMEOUTS * self._node.options.heartbeat_timeout + MAX_WAIT_SECONDS
        # Otherwise a lead that keeps moving would put the message off again and again.
        seconds -= waited_ms(self._unread(), self._now_ms) / 1000
        with self._clock.deadline_scope(self._clock.now() + max(seconds, QUIET_SECONDS)):
            while count := sum(map(is_alerting, self._unread())):
                if watches.held("news", count) >= QUIET_SECONDS and not await self._is_moving():
                    return
                await sleep(self._clock, LOOK_SECONDS)

    async def _is_moving(self) -> bool:
        """Return whether more of the same fault is about to be recorded."""
        situation = await situation_of(self._node)
        news = news_in(self._unread()) or News(utc_ms=0)
        if any(each.key in situation.gone for each in (*news.begun, *situation.open_outages)):
            return True
        ended = {each.key for each in (*news.ended, *news.passed)}
        return self._node.failovers.is_pending or any(
            each.is_dead_machine or situation.hits_clients(each) or each.key in ended
            for each in situation.unrecorded
        )

    async def _report(self) -> None:
        """Queue one message about the unread lines, and move the cursor. Raises NefiaError."""
        channels = await self._channels.refresh()
        if not self._channels.are_known:
            raise ServiceFailed("the file with the channels cannot be read")
        if not channels.for_messages:
            self._cursor = max((line.number for line in self._unread()), default=self._cursor)
            return
        is_after_loss = await self._lost_quorum.until_over()
        if is_after_loss:  # A server has just told of its end, without the queue.
            await self._last_word.note(await situation_of(self._node), is_correction=False)
        await self._until_settled()
        situation = await situation_of(self._node, channels.cluster)
        outage = self._outage(situation)
        lines = [each for each in self._unread() if not belongs_to_outage(each, outage)]
        newest = self._node.machine.history_after(0)[-1]
        # The term is a part of the key, because `recover` may reuse a line's number.
        key = f"{self._node.cluster_id}-{newest.term}-{newest.number}"
        news = news_in(lines, is_after_loss=is_after_loss)
        is_correction = news is None
        if is_correction and (news := self._last_word.correction(situation)):
            key += f"-{name_of(news)}"
        if news:
            await self._courier.post(_worded(situation, news), key)
            await self._last_word.note(situation, is_correction=is_correction)
        self._cursor = newest.number
        await self._store_cursor()

    def _outage(self, situation: Situation) -> Outage:
        if situation.open_outages:
            return Outage.TOLD if self._last_word.was_bad else Outage.UNTOLD
        return Outage.OVER if self._last_word.was_bad else Outage.NONE


def _worded(situation: Situation, news: News) -> Message:
    """A mistake in a sentence would be the same on every leader, and must not end them all."""
    try:
        return wording.report(situation, news)
    except Exception:
        _log.exception("alert_not_worded")
        return wording.unworded(situation.cluster)
