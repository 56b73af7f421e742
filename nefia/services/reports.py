"""Tells the cluster what becomes of this node's services.

Changes of state go to watchers and the history. Failures also go to the leader's placement, which
may move the services to another node. The service's `on_failure` says when: `yield` at the first
failure, `auto` after several, and `retry` never.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio
from msgspec import to_builtins

from nefia.api import history
from nefia.api.watch import ServiceEvent
from nefia.base.clock import NodeClock
from nefia.config.schema.service_base import AUTO, RETRY, YIELD
from nefia.node.node import Node
from nefia.services.service_history import ServiceHistory
from nefia.services.supervised import Supervised
from nefia.services.supervisor import Supervisor
from nefia.state.cluster.placement import AUTO_FAILURES

MAX_PENDING_EVENTS = 64
"""The most service events that may wait for the history. Beyond that, the oldest are dropped."""


class Reports:
    """Takes the supervisor's callbacks. Start `run` in the leadership scope."""

    def __init__(self, node: Node, clock: NodeClock, supervisor: Callable[[], Supervisor]) -> None:
        self._node = node
        self._supervisor = supervisor
        self._history = ServiceHistory(clock, supervisor, self._record)
        self._to_move: dict[str, Supervised] = {}
        """The services whose failures call for another node, by name."""
        self._move_wanted = trio.Event()
        self._pending_events: deque[history.Happening] = deque(maxlen=MAX_PENDING_EVENTS)
        self._has_pending_events = trio.Event()

    async def run(self) -> None:
        """Write the history, and move failed services, until cancelled."""
        self._pending_events.clear()  # They would be recorded with the wrong term and time.
        self._to_move.clear()
        self._history.forget()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._move_on_failure)
            nursery.start_soon(self._history.run)
            await self._write_history(nursery)

    def state_changed(self, each: Supervised) -> None:
        event = ServiceEvent(each.name, each.state.value, each.term, each.error or None)
        self._node.watchers.publish("service", to_builtins(event))
        self._history.state_changed(each)

    def jobs_timed_out(self, worker: Supervised) -> None:
        self._record(history.JobsTimedOut(worker.name))

    def failed(self, each: Supervised) -> None:
        self._history.failed(each)
        may_move = each.is_vital or each.companion_of is not None
        on_failure = each.service.config.on_failure if may_move else RETRY
        if on_failure == AUTO and self._supervisor().would_block_others(each):
            return
        if on_failure == YIELD or (on_failure == AUTO and each.failures >= AUTO_FAILURES):
            self._to_move[each.name] = each
            self._move_wanted.set()

    async def _move_on_failure(self) -> None:
        placement = self._node.placement
        while True:
            while self._to_move:
                name, each = self._to_move.popitem()
                if each.service.config.on_failure == YIELD:
                    await placement.records.service_failed()
                    continue
                others_may_start = await placement.records.give_up(name, has_run=each.has_run)
                if others_may_start and not placement.has_better_leader:
                    self._supervisor().go_on_without(each)
            self._move_wanted = trio.Event()
            await self._move_wanted.wait()

    def _record(self, what: history.Happening) -> None:
        self._pending_events.append(what)
        self._has_pending_events.set()

    async def _write_history(self, nursery: trio.Nursery) -> None:
        """Propose the pending events in order, until cancelled.

        No event waits for the commit of another: a failure must be in the log before the switchover
        that it causes.
        """
        slots = trio.Semaphore(MAX_PENDING_EVENTS)

        async def write(task_status: trio.TaskStatus[None]) -> None:
            what = self._pending_events.popleft()
            task_status.started()
            await self._node.history.record_with_retry(what)
            slots.release()

        while True:
            await slots.acquire()
            if not self._pending_events:
                self._has_pending_events = trio.Event()
                await self._has_pending_events.wait()
            await nursery.start(write)
