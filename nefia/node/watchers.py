"""Delivers this node's events to the clients of the `watch` action."""

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, groupby
from typing import TypeAlias

import trio

from nefia.api.members import MemberAddress
from nefia.api.remarks import Cause
from nefia.api.remarks.causes import WasRemoved
from nefia.api.watch import LeaderEvent, MembershipEvent, MissedEvent, NodeEvent, RoleEvent
from nefia.base.errors import Overloaded, ShuttingDown
from nefia.node.replication.replica import Replica
from nefia.raft.effects import ConfigurationChanged, LeaderChanged, Notice, Removed, RoleChanged
from nefia.state.records import RECORD_OVERHEAD_BYTES, Task
from nefia.state.watch_events import WatchEvent

MAX_WATCHERS = 64
MAX_UNREAD_EVENTS = 4096
"""The limit on one watcher's unread events, if they are small. Further events are missed."""
MAX_EVENTS_BYTES = MAX_UNREAD_EVENTS * RECORD_OVERHEAD_BYTES
"""The same limit in bytes, as `size_bytes` counts records."""
TAKEN_BYTES = 128 * RECORD_OVERHEAD_BYTES
"""The size of one batch, give or take an event. Encoding it as JSON takes a millisecond or two."""

WatchedEvent: TypeAlias = WatchEvent | NodeEvent
"""A change of a session or task, or another event."""


class Watcher:
    """One client's bounded queue of events.

    Events that do not fit are counted, and reported as one `missed` event.
    """

    def __init__(self, topics: Collection[str]) -> None:
        self._topics = topics
        self._unread: deque[tuple[WatchedEvent, int]] = deque()
        """Each event with its size."""
        self._unread_bytes = 0
        self._missed = 0
        self._wakeup = trio.Event()
        self._ended = False

    def publish(self, topic: str, events: Sequence[WatchedEvent], sizes: Sequence[int]) -> None:
        """Queue as many of `events` as fit. There may be thousands, so it has no Python loop."""
        if topic not in self._topics:
            return
        # After a miss, drop everything until the miss is reported, so that events stay in order.
        room_bytes = 0 if self._missed else MAX_EVENTS_BYTES - self._unread_bytes
        fitting = bisect_right(list(accumulate(sizes)), room_bytes)
        self._unread.extend(zip(events, sizes[:fitting], strict=False))
        self._unread_bytes += sum(sizes[:fitting])
        self._missed += len(events) - fitting
        self._wakeup.set()

    def end(self) -> None:
        self._ended = True
        self._wakeup.set()

    async def take(self) -> list[WatchedEvent]:
        """Wait for the next batch, oldest first. Raises ShuttingDown if no more will come."""
        while not self._unread:
            if self._ended:
                raise ShuttingDown("this node is stopping or restarting", hint="watch again")
            self._wakeup = trio.Event()
            await self._wakeup.wait()
        events: list[WatchedEvent] = []
        rest_bytes = self._unread_bytes - TAKEN_BYTES
        while self._unread and self._unread_bytes > rest_bytes:
            event, size_bytes = self._unread.popleft()
            self._unread_bytes -= size_bytes
            events.append(event)
        if self._missed and not self._unread:
            events.append(MissedEvent(self._missed))
            self._missed = 0
        return events


class Watchers:
    """Publishes applied changes and Raft events. It costs almost nothing without watchers."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._watchers: list[Watcher] = []
        self._changes: list[WatchEvent] = []
        """The changes of the batch being applied. They are published together, for speed."""
        self._machine = replica.applier.machine
        self._replaced = self._machine.replaced
        replica.observers.append(self._follow)
        replica.notice_observers.append(self._notice)

    @contextmanager
    def watch(self, topics: Collection[str]) -> Iterator[Watcher]:
        """Register a watcher for the duration of the block. Raises Overloaded."""
        if len(self._watchers) >= MAX_WATCHERS:
            raise Overloaded(f"{MAX_WATCHERS} clients are already watching", hint="try again later")
        watcher = Watcher(topics)
        self._watchers.append(watcher)
        self._attach()
        try:
            yield watcher
        finally:
            self._watchers.remove(watcher)
            self._attach()

    def publish(self, topic: str, event: WatchedEvent) -> None:
        self._publish_changes()
        for watcher in self._watchers:
            watcher.publish(topic, [event], [RECORD_OVERHEAD_BYTES])

    async def run(self) -> None:
        """Wait until the node is cancelled, and then end all watchers."""
        try:
            await trio.sleep_forever()
        finally:
            for watcher in self._watchers:
                watcher.end()

    def _attach(self) -> None:
        """Collect the changes of the current state machine, but only while anybody watches."""
        self._machine.watch(None)
        self._machine = self._replica.applier.machine
        self._replaced = self._machine.replaced
        self._machine.watch(self._changes.append if self._watchers else None)

    def _follow(self) -> None:
        """Publish the applied changes. A replaced state is reported as missed events."""
        self._publish_changes()
        machine = self._replica.applier.machine
        if self._machine is machine and self._replaced == machine.replaced:
            return
        self._attach()
        for topic in ("queue", "session"):
            self.publish(topic, MissedEvent(None))

    def _publish_changes(self) -> None:
        for kind, run in groupby(self._changes, lambda each: type(each.record)):
            events = list(run)
            sizes = [each.record.size_bytes for each in events]
            for watcher in self._watchers:
                watcher.publish("queue" if kind is Task else "session", events, sizes)
        self._changes.clear()

    def _notice(self, notice: Notice) -> None:
        if not self._watchers:
            return
        raft = self._replica.raft
        match notice:
            case RoleChanged():
                self._publish_role(notice.reason)
            case Removed():
                self._publish_role(WasRemoved())
            case LeaderChanged():
                member = raft.log.configuration.get(notice.leader or "")
                address = member.address if member else None
                self.publish("leader", LeaderEvent(notice.leader, address, notice.term))
            case ConfigurationChanged():
                members = notice.configuration.members
                shown = [MemberAddress(each.id, each.address, each.voter) for each in members]
                self.publish("membership", MembershipEvent(shown, notice.committed))

    def _publish_role(self, cause: Cause) -> None:
        raft = self._replica.raft
        self.publish("role", RoleEvent(raft.state_name, raft.term, str(cause), cause.coded()))
