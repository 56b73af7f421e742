"""Parks the claims that found no task, and wakes them when a task is ready.

A *claim* is a worker's request for a task. Suppose that ten claims wait on one queue, and a client
pushes two tasks. The two oldest claims are woken, and each is proposed once more. Waking a
claim reserves nothing: only the state machine hands out tasks.

Claims for the same queue and host share a *wait list*. A list is checked when a change concerns
it. It is also checked by a timer if its next task is delayed, or if a woken claim may have left its
task behind.
"""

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
"""A woken claim may never take its task, for its client may be gone. If the task is still ready
after this long, the next claim is woken."""
MAX_WAKEUPS_PER_TICK = 64
"""The limit on claims woken in one tick of the event loop."""
MAX_LISTS_PER_TICK = 1024
"""The limit on due wait lists checked in one tick of the event loop."""

Filter: TypeAlias = tuple[str, str, bool]
"""A queue, a host, and whether the claim is a `ClaimInOrder`. The queue and the host may be "" to
match any."""
_LAST_FILTER: Filter = ("\U0010ffff", "", False)
"""Sorts after every real filter."""


@define(eq=False)
class _WaitList:
    """The claims that wait with one filter, oldest first, and when to check them again."""

    events: OrderedDict[trio.Event, None] = field(factory=OrderedDict)
    due: float = math.inf


class Waiters:
    """Wakes waiting claims in FIFO order, as many as there are tasks for.

    Claims wait only while this node leads; all are woken when it stops leading. Each change names
    the wait lists to check, so its cost does not grow with the number of waiting claims.
    """

    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock
        self._lists: dict[Filter, _WaitList] = {}
        """No list is empty."""
        self._dues: SortedList[tuple[float, Filter]] = SortedList()
        """The time and the filter of each scheduled check, the earliest first."""
        self._woken: deque[trio.Event] = deque()
        """The claims that have left their lists and are woken in the next ticks."""
        self._wakeup = trio.Event()
        replica.observers.append(self._on_change)

    async def wait(
        self, queue: str, hosts: tuple[str, ...], seconds: float, in_order: bool = False
    ) -> None:
        """Wait until a claim may find a task, leadership ends or `seconds` have passed.

        Returning does not guarantee a task. `hosts` is as in `ClaimTasks`.
        """
        if self._replica.raft.leader is None:
            return
        keys = [(queue, host, in_order) for host in hosts]
        event = trio.Event()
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
            due_by_now = self._dues.irange(maximum=(now, _LAST_FILTER))
            due = list(islice(due_by_now, MAX_LISTS_PER_TICK))
            for _, key in due:
                self._schedule(key, math.inf)
            self._serve([key for _, key in due])

    def _on_change(self) -> None:
        """Wake the claims that the latest changes concern.

        An offer is the queue and the host of a task that has become ready or delayed.
        """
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
            names = dict.fromkeys(name for offer in offers for name in filters(*offer))
            self._serve([(*name, in_order) for name in names for in_order in (False, True)])

    def _serve(self, keys: Iterable[Filter]) -> None:
        """Wake as many claims as there are tasks for."""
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
        """Return the number of claimable tasks, and schedule a check for a delayed one.

        A task whose delay is over becomes ready with the next change, such as the claim woken for
        it.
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
        """Check the list no later than `when`. Infinity cancels the check."""
        waiting = self._lists[key]
        if when < waiting.due or when == math.inf:
            self._dues.discard((waiting.due, key))
            waiting.due = when
            if when < self._next_due():
                self._wakeup.set()
            if when < math.inf:
                self._dues.add((when, key))

    def _leave(self, key: Filter, event: trio.Event) -> None:
        """Remove a claim from its list. A claim that is about to be woken has left already."""
        waiting = self._lists.get(key)
        if waiting is None or event not in waiting.events:
            return
        del waiting.events[event]
        if not waiting.events:
            self._schedule(key, math.inf)
            del self._lists[key]
