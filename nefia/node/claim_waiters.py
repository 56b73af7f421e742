"""Claims that found no task and wait for one."""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Iterable
from itertools import islice
from typing import TypeAlias

import trio
from attrs import define, field
from sortedcontainers import SortedList

from nefia.base.clock import NodeClock
from nefia.node.replication.replica import Replica
from nefia.state.queue.index import filters

NEXT_CLAIM_SECONDS = 0.5
"""Whoever was woken may not come to claim the task: its client may be gone. If there still is one
after so long, the next is woken."""
MAX_WAKEUPS_PER_TICK = 64
"""Of the event loop; each then claims, or is told that this node leads no more."""
MAX_LISTS_PER_TICK = 1024
"""That are looked at when their time has come."""

Filter: TypeAlias = tuple[str, str]
"""Queue and host, each of which may be "" for any."""


@define(eq=False)
class _WaitList:
    """Those who wait at one place, in the order of their coming; when to look at them again."""

    events: OrderedDict[trio.Event, None] = field(factory=OrderedDict)
    due: float = math.inf


class Waiters:
    """Woken in the order of their coming, as many as can have a task.

    They wait only while this node leads; when it does not any more, all are woken, to be told so.
    What has changed says at which lines to look: many who wait cost a change no more than few.
    """

    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock
        self._lists: dict[Filter, _WaitList] = {}
        """None is empty."""
        self._dues: SortedList[tuple[float, Filter]] = SortedList()
        self._woken: deque[trio.Event] = deque()
        """They have left their lines, and have their turns in the next rounds."""
        self._wakeup = trio.Event()
        replica.observers.append(self._on_change)

    async def wait(self, queue: str, hosts: tuple[str, ...], seconds: float) -> None:
        """Until a claim may find a task, this node leads no more, or the time is up.

        A hint, not a promise. `hosts` are those of `ClaimTasks`.
        """
        if self._replica.raft.leader is None:
            return
        keys, event = [(queue, host) for host in hosts], trio.Event()
        for key in keys:
            self._lists.setdefault(key, _WaitList()).events[event] = None
        try:
            self._serve(keys)
            with self._clock.deadline_scope(self._clock.now() + seconds):
                await event.wait()
        finally:
            for key in keys:
                self._leave(key, event)

    async def run(self) -> None:
        while True:
            with self._clock.deadline_scope(self._next_due()):
                await self._wakeup.wait()
            self._wakeup = trio.Event()
            now = self._clock.now()
            due = list(
                islice(self._dues.irange(maximum=(now, ("\U0010ffff", ""))), MAX_LISTS_PER_TICK)
            )
            for _, key in due:
                self._schedule(key, math.inf)
            self._serve([key for _, key in due])

    def _on_change(self) -> None:
        """Something has changed: wake those whom it concerns."""
        offers = self._replica.applier.machine.take_offers()
        if not self._lists:
            return
        if self._replica.raft.leader is None:
            for key, waiting in list(self._lists.items()):
                self._woken.extend(waiting.events)
                self._schedule(key, math.inf)
            self._lists.clear()
            self._wake()
        elif len(offers) > len(self._lists):
            self._serve(list(self._lists))
        else:
            self._serve(dict.fromkeys(key for offer in offers for key in filters(*offer)))

    def _serve(self, keys: Iterable[Filter]) -> None:
        """Wake as many as there are tasks for."""
        for key in keys:
            waiting = self._lists.get(key)
            if waiting is None:
                continue
            events = list(islice(waiting.events, self._ready(key)))
            if not events:
                continue
            for event in events:
                self._leave(key, event)
            self._woken.extend(events)
            if waiting.events:
                self._schedule(key, self._clock.now() + NEXT_CLAIM_SECONDS)
        self._wake()

    def _ready(self, key: Filter) -> int:
        """How many tasks there are to claim, now; what is delayed makes us look again.

        One whose delay is over is ready with the next change, such as the claim woken for it.
        """
        machine = self._replica.applier.machine
        ready = machine.ready(*key)
        next_ms = None if ready else machine.next_ready_ms(*key)
        if next_ms is None:
            return ready
        now = self._clock.now()
        wait_ms = next_ms - self._replica.cluster_ms(now)
        if wait_ms <= 0:
            return 1
        self._schedule(key, now + wait_ms / 1000)
        return 0

    def _wake(self) -> None:
        for _ in range(min(MAX_WAKEUPS_PER_TICK, len(self._woken))):
            self._woken.popleft().set()
        if self._woken:
            self._wakeup.set()

    def _next_due(self) -> float:
        return self._dues[0][0] if self._dues else math.inf

    def _schedule(self, key: Filter, when: float) -> None:
        """At the latest then; infinity: no more, unless something changes."""
        waiting = self._lists[key]
        if when < waiting.due or when == math.inf:
            self._dues.discard((waiting.due, key))
            waiting.due = when
            if when < self._next_due():
                self._wakeup.set()
            if when < math.inf:
                self._dues.add((when, key))

    def _leave(self, key: Filter, event: trio.Event) -> None:
        """Whoever was woken has left already, though its turn may not have come."""
        waiting = self._lists.get(key)
        if waiting is None or event not in waiting.events:
            return
        del waiting.events[event]
        if not waiting.events:
            self._schedule(key, math.inf)
            del self._lists[key]
