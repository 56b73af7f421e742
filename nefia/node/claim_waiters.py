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
WOKEN_A_ROUND = 64
"""Of the event loop; each then claims, or is told that this node leads no more."""
LINES_A_ROUND = 1024
"""That are looked at when their time has come."""

Place: TypeAlias = tuple[str, str]
"""Queue and host, each of which may be "" for any."""


@define(eq=False)
class _Line:
    """Those who wait at one place, in the order of their coming; when to look at them again."""

    turns: OrderedDict[trio.Event, None] = field(factory=OrderedDict)
    due: float = math.inf


class Waiters:
    """Woken in the order of their coming, as many as can have a task.

    They wait only while this node leads; when it does not any more, all are woken, to be told so.
    What has changed says at which lines to look: many who wait cost a change no more than few.
    """

    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock
        self._lines: dict[Place, _Line] = {}
        """None is empty."""
        self._dues: SortedList[tuple[float, Place]] = SortedList()
        self._woken: deque[trio.Event] = deque()
        """They have left their lines, and have their turns in the next rounds."""
        self._news = trio.Event()
        replica.observers.append(self.look)

    async def wait(self, queue: str, hosts: tuple[str, ...], seconds: float) -> None:
        """Until a claim may find a task, this node leads no more, or the time is up.

        A hint, not a promise. `hosts` are those of `ClaimTasks`.
        """
        if self._replica.raft.leader is None:
            return
        places, turn = [(queue, host) for host in hosts], trio.Event()
        for place in places:
            self._lines.setdefault(place, _Line()).turns[turn] = None
        try:
            self._serve(places)
            with self._clock.deadline_scope(self._clock.now() + seconds):
                await turn.wait()
        finally:
            for place in places:
                self._leave(place, turn)

    async def run(self) -> None:
        while True:
            with self._clock.deadline_scope(self._next_due()):
                await self._news.wait()
            self._news = trio.Event()
            now = self._clock.now()
            due = list(islice(self._dues.irange(maximum=(now, ("\U0010ffff", ""))), LINES_A_ROUND))
            for _, place in due:
                self._look_at(place, math.inf)
            self._serve([place for _, place in due])

    def look(self) -> None:
        """Something has changed: wake those whom it concerns."""
        offers = self._replica.applier.machine.take_offers()
        if not self._lines:
            return
        if self._replica.raft.leader is None:
            for place, line in list(self._lines.items()):
                self._woken.extend(line.turns)
                self._look_at(place, math.inf)
            self._lines.clear()
            self._wake()
        elif len(offers) > len(self._lines):
            self._serve(list(self._lines))
        else:
            self._serve(dict.fromkeys(place for offer in offers for place in filters(*offer)))

    def _serve(self, places: Iterable[Place]) -> None:
        """Wake as many as there are tasks for."""
        for place in places:
            line = self._lines.get(place)
            if line is None:
                continue
            turns = list(islice(line.turns, self._ready(place)))
            if not turns:
                continue
            for turn in turns:
                self._leave(place, turn)
            self._woken.extend(turns)
            if line.turns:
                self._look_at(place, self._clock.now() + NEXT_CLAIM_SECONDS)
        self._wake()

    def _ready(self, place: Place) -> int:
        """How many tasks there are to claim, now; what is delayed makes us look again.

        One whose delay is over is ready with the next change, such as the claim woken for it.
        """
        machine = self._replica.applier.machine
        ready = machine.ready(*place)
        next_ms = None if ready else machine.next_ready_ms(*place)
        if next_ms is None:
            return ready
        now = self._clock.now()
        wait_ms = next_ms - self._replica.cluster_ms(now)
        if wait_ms <= 0:
            return 1
        self._look_at(place, now + wait_ms / 1000)
        return 0

    def _wake(self) -> None:
        for _ in range(min(WOKEN_A_ROUND, len(self._woken))):
            self._woken.popleft().set()
        if self._woken:
            self._news.set()

    def _next_due(self) -> float:
        return self._dues[0][0] if self._dues else math.inf

    def _look_at(self, place: Place, when: float) -> None:
        """At the latest then; infinity: no more, unless something changes."""
        line = self._lines[place]
        if when < line.due or when == math.inf:
            self._dues.discard((line.due, place))
            line.due = when
            if when < self._next_due():
                self._news.set()
            if when < math.inf:
                self._dues.add((when, place))

    def _leave(self, place: Place, turn: trio.Event) -> None:
        """Whoever was woken has left already, though its turn may not have come."""
        line = self._lines.get(place)
        if line is None or turn not in line.turns:
            return
        del line.turns[turn]
        if not line.turns:
            self._look_at(place, math.inf)
            del self._lines[place]
