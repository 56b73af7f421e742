"""Tells the cluster what becomes of this node's services.

Changes of state go to watchers and the history. Failures also go to the leader's placement, which
may move the services to another node. The service's `on_failure` says when: `yield` at the first
failure, `auto` after several, and `retry` never. `_on_failure_of` has its default. The failure of a
service that is on trial after a push moves nothing.
"""

from collections import deque
from collections.abc import Callable

import trio
from msgspec import to_builtins

from nefia.api import history
from nefia.api.watch import ServiceEvent
from nefia.base.clock import NodeClock
from nefia.config.schema.service_base import AUTO, RETRY, YIELD
from nefia.node.node import Node
from nefia.services.interface import VersionSource
from nefia.services.service_history import ServiceHistory
from nefia.services.supervised import Files, Supervised
from nefia.services.supervisor import Supervisor
from nefia.state.cluster.placement import AUTO_FAILURES

MAX_PENDING_EVENTS = 64
"""The most service events that may wait for the history. Beyond that, the oldest are dropped."""


class Reports:
    """Takes the supervisor's callbacks. Start `run` in the leadership scope."""

    def __init__(
        self,
        node: Node,
        clock: NodeClock,
        supervisor: Callable[[], Supervisor],
        versions: VersionSource,
    ) -> None:
        self._node = node
        self._versions = versions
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
        is_replaced = each.files is not Files.CURRENT or each not in self._supervisor().all
        if self._versions.takes_blame(
            each.name, each.error, is_replaced=is_replaced, was_ever_ready=each.has_run
        ):
            return  # Another node would run the same files. Going back is the remedy.
        on_failure = self._on_failure_of(each)
        if on_failure == YIELD or (on_failure == AUTO and each.failures >= AUTO_FAILURES):
            self._to_move[each.name] = each
            self._move_wanted.set()

    def _on_failure_of(self, each: Supervised) -> str:
        if not each.is_vital and each.companion_of is None:
            return RETRY
        if each.name in self._node.services.pinned_here():
            return RETRY  # No other node has its data.
        if each.service.config.on_failure:
            return each.service.config.on_failure
        return RETRY if each.is_worker and self._would_move_only_harm(each) else AUTO

    def _would_move_only_harm(self, worker: Supervised) -> bool:
        """A task may kill its worker on any node, and a move would interrupt the others' clients.

        But a service that waits for the worker has no clients here, and may get them elsewhere.
        """
        supervisor = self._supervisor()
        if all(each.is_worker for each in supervisor.vital):
            return False
        return all(each.is_worker for each in supervisor.waiting_for(worker))

    async def _move_on_failure(self) -> None:
        records = self._node.placement.records
        while True:
            while self._to_move:
                name, each = self._to_move.popitem()
                if each.service.config.on_failure == YIELD:
                    await records.service_failed()
                else:
                    await records.give_up(name)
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
