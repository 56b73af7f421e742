"""Converts records of the replicated state to the JSON objects of the admin API."""

from collections.abc import Callable, Iterable
from dataclasses import fields
from typing import Any

from msgspec import Raw, defstruct, to_builtins

from nefia.api import queue, sessions
from nefia.api.parameters import json_bytes
from nefia.api.watch import NodeEvent
from nefia.base.text import format_instant
from nefia.state.limits import MAX_ANSWER_BYTES
from nefia.state.queue.facts import ending_of, schedule_of
from nefia.state.records import Detached, QueueRates, QueueStats, Session, Task
from nefia.state.watch_events import WatchEvent

MAX_REMEMBERED_INSTANTS = 1024


class _Instants(dict[int, str]):
    """Caches formatted times by cluster time, since the tasks of a batch share most of theirs."""

    def __init__(self, offset_ms: int) -> None:
        super().__init__()
        self._offset_ms = offset_ms

    def __missing__(self, cluster_ms: int) -> str:
        if len(self) >= MAX_REMEMBERED_INSTANTS:
            self.clear()
        shown = self[cluster_ms] = format_instant(cluster_ms + self._offset_ms)
        return shown


_task: Callable[..., Any] = defstruct("Task", [each.name for each in fields(queue.Task)], gc=False)
"""A struct with the fields of `queue.Task`. It gives the same JSON, and is ten times as quick."""


class Views:
    """Converts records. `offset_ms` is added to a cluster time to get the wall clock time."""

    def __init__(self, offset_ms: int) -> None:
        self.offset_ms = offset_ms
        self._instants = _Instants(offset_ms)

    def session(self, session: Session) -> sessions.Session:
        return sessions.Session(
            id=session.id,
            host=session.host,
            root=session.root,
            cwd=session.cwd,
            user=session.user,
            shell=session.shell,
            labels=session.labels,
            created_at=self._instants[session.created_ms],
            last_used_at=self._instants[session.last_used_ms],
            expires_at=self._instants[session.expires_ms],
        )

    def task(self, task: Task) -> queue.Task:
        instants = self._instants
        shown: queue.Task = _task(
            str(task.number),
            task.queue,
            task.host,
            Raw(task.payload),
            task.priority,
            instants[task.run_at_ms],
            task.attempt,
            task.max_attempts,
            task.key,
            task.state,
            task.worker,
            task.token,
            instants[task.lease_expires_ms] if task.lease_expires_ms else None,
            Raw(task.result) if task.result else None,
            task.error,
            instants[task.created_ms],
            instants[task.updated_ms],
            instants[task.finished_ms] if task.finished_ms else None,
            schedule_of(task),
            ending_of(task),
        )
        return shown

    def detached(self, record: Detached) -> queue.DetachedWork:
        since = self._instants[record.since_ms] if record.handle else None
        return queue.DetachedWork(record.handle, since, record.is_cancelled)

    def pushed(self, tasks: tuple[Task, ...]) -> list[Any]:
        """Convert the tasks of one push. If they exceed one answer, give only ids and states."""
        whole = self.tasks(tasks)
        if len(json_bytes(whole)) <= MAX_ANSWER_BYTES:
            return whole
        return [queue.PushedTask(task.id, task.state) for task in whole]

    def stats(self, stats: QueueStats, rates: QueueRates) -> queue.QueueCounts:
        oldest_ms = stats.oldest_pending_ms
        ready_ms = stats.oldest_ready_ms
        per_minute = (rates.pushed, rates.claimed, rates.completed, rates.failed)
        return queue.QueueCounts(
            pending=stats.pending,
            leased=stats.leased,
            done=stats.done,
            dead=stats.dead,
            cancelled=stats.cancelled,
            oldest_pending_at=None if oldest_ms is None else self._instants[oldest_ms],
            ready=stats.ready,
            oldest_ready_at=None if ready_ms is None else self._instants[ready_ms],
            per_minute=queue.Rates(*(round(rate, 1) for rate in per_minute)),
        )

    def event(self, event: WatchEvent | NodeEvent) -> dict[str, object]:
        """Convert an event of `watch`."""
        shown = self._change(event) if isinstance(event, WatchEvent) else event
        return dict(to_builtins(shown))

    def _change(self, event: WatchEvent) -> sessions.SessionEvent | queue.TaskEvent:
        record = event.record
        if isinstance(record, Session):
            return sessions.SessionEvent(event.change, self.session(record))
        task = queue.WatchedTask(
            id=record.id,
            queue=record.queue,
            host=record.host,
            key=record.key,
            state=record.state.value,
            attempt=record.attempt,
            worker=record.worker,
            token=record.token,
            run_at=self._instants[record.run_at_ms],
            lease_expires_at=self._instant_or_none(record.lease_expires_ms),
            error=record.error,
            updated_at=self._instants[record.updated_ms],
        )
        return queue.TaskEvent(event.change, task)

    def tasks(self, tasks: Iterable[Task]) -> list[queue.Task]:
        return [self.task(task) for task in tasks]

    def _instant_or_none(self, cluster_ms: int) -> str | None:
        return self._instants[cluster_ms] if cluster_ms else None
