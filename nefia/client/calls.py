"""The typed calls of `nefia.Client` and `nefia.AsyncClient`, with their retries.

Each function whose `self` is a `Caller` is a method of both clients (`blocking`).
"""

import logging
import math
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from itertools import repeat
from pathlib import Path
from typing import Any, Literal

from nefia.api import queue as api
from nefia.api.action import Consistency, Request
from nefia.api.queue import State, Task
from nefia.api.sessions import (
    Session,
    SessionClose,
    SessionGet,
    SessionList,
    SessionOpen,
    SessionTouch,
    SessionUpdate,
)
from nefia.api.values import LONG_PAGE_RECORDS, Duration, Json
from nefia.base.errors import (
    InvalidArgument,
    NefiaError,
    NoDaemon,
    NotFound,
    OutcomeUnknown,
    Overloaded,
)
from nefia.base.text import format_instant
from nefia.client.admin_client import DEFAULT_TIMEOUT_SECONDS, new_request_id
from nefia.client.attempts import (
    RETRY_SECONDS,
    TRANSIENT,
    Attempts,
    SlotAttempts,
    is_temporary,
    pauses,
)
from nefia.client.blocking import Pages
from nefia.client.kv_client import socket_of_service
from nefia.client.pushing import push_all, tasks_of
from nefia.client.state_dir import socket_for_client
from nefia.guard import OWN_SOCKET

FIRST_POLL_SECONDS = 0.05
MAX_POLL_SECONDS = 1.0
"""A wait for tasks polls, because that works on any node, through failovers, and over the workers'
socket. Its pause doubles up to this."""
QUIET_SECONDS = 1.0
"""A call that has waited for this long says so. Most failovers are over sooner."""
ROOM_SECONDS = 15 * 60.0
"""How much longer than its timeout `push_many` waits for room. Each result stays for a minute, so
a full backlog with results of 10 KB needs about five minutes to drain."""


_log = logging.getLogger("nefia.client")
_awaited: set[str] = set()
"""The sockets whose outage this process has logged, so that its other calls stay quiet."""


class Caller(ABC):
    """What both clients share. They differ only in how they ask once, and in how they sleep."""

    def __init__(
        self,
        socket: str | os.PathLike[str] | None = None,
        *,
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
    ) -> None:
        if not timeout > 0:
            raise InvalidArgument(f"timeout must be above 0 seconds, not {timeout}")
        self.socket = socket_for_client() if socket is None else Path(socket)
        self.timeout = timeout
        self._is_socket_given = socket is not None

    @abstractmethod
    async def _ask[R](
        self,
        path: str,
        request: Request[R],
        seconds: float,
        request_id: str | None = None,
        consistency: Consistency | None = None,
    ) -> R:
        """Make one attempt."""

    @abstractmethod
    async def _sleep(self, seconds: float) -> None: ...

    async def _change[R](self, request: Request[R], request_id: str | None, wait: float = 0) -> R:
        return await self._retried(request, request_id or new_request_id(), wait)

    async def _in_slot[R](self, attempts: SlotAttempts[R], room_seconds: float = 0) -> R:
        path = os.fspath(self.socket)
        request = attempts.request_in_slot
        return await self._repeated(
            path, request, attempts, self.timeout, room_seconds=room_seconds
        )

    async def _ask_store[R](
        self, request: Request[R], request_id: str | None, consistency: Consistency | None
    ) -> R:
        own = None if self._is_socket_given else socket_of_service(os.environ)
        path = os.fspath(own or self.socket)
        with SlotAttempts(request, request_id) as attempts:
            return await self._repeated(
                path, attempts.request_in_slot, attempts, self.timeout, consistency
            )

    async def _retried[R](
        self, request: Request[R], request_id: str | None = None, wait: float = 0
    ) -> R:
        attempts = Attempts(request, request_id)
        return await self._repeated(os.fspath(self.socket), request, attempts, self.timeout + wait)

    async def _repeated[R](
        self,
        path: str,
        request: Request[R],
        attempts: Attempts[R],
        seconds: float,
        consistency: Consistency | None = None,
        room_seconds: float = 0,
    ) -> R:
        """Make attempts for up to `seconds`. Each is given the time that is left.

        Up to `room_seconds` of a wait for room in the state do not count.
        """
        began = time.monotonic()
        deadline = began + seconds
        timeout = seconds
        pause = pauses(RETRY_SECONDS)
        while True:
            try:
                result = await self._ask(path, request, seconds, attempts.request_id, consistency)
            except NefiaError as error:
                if revised := attempts.revised(request, error):
                    request = revised
                    continue
                if is_temporary(error):
                    pause = repeat(
                        RETRY_SECONDS
                    )  # Each copy of a large batch costs the leader time.
                    deadline = min(time.monotonic(), began + room_seconds) + timeout
                seconds = deadline - time.monotonic() - RETRY_SECONDS
                if not attempts.waits_out(error):
                    _awaited.discard(path)
                attempts.raise_if_final(error, is_last=seconds < RETRY_SECONDS)
                if time.monotonic() - began >= QUIET_SECONDS and path not in _awaited:
                    _awaited.add(path)
                    _log.warning("%s", _why_waiting(error, seconds))
            else:
                _awaited.discard(path)
                return result
            await self._sleep(next(pause))


async def push(
    self: Caller,
    payload: Any,
    *,
    queue: str | None = None,
    host: str | None = None,
    priority: int | None = None,
    delay: float = 0,
    key: str | None = None,
    max_attempts: int | None = None,
    request_id: str | None = None,
) -> Task:
    """Add a task. If the queue has a task with this `key` already, return that one.

    Raises Conflict if that task has another payload or host. If the state is full but workers
    are making room, it waits for up to `timeout` before it raises Overloaded.
    """
    push = api.QueuePush(
        payload=Json.of(payload),
        queue=api.DEFAULT_QUEUE if queue is None else queue,
        host=host or "",
        priority=priority or 0,
        delay=duration_of("delay", delay),
        key="" if key is None else key,
        max_attempts=api.DEFAULT_MAX_ATTEMPTS if max_attempts is None else max_attempts,
    )
    with SlotAttempts(push, request_id) as attempts:
        return (await self._in_slot(attempts)).task


async def push_many(
    self: Caller,
    payloads: Iterable[Any],
    *,
    queue: str | None = None,
    host: str | None = None,
    priority: int | None = None,
    delay: float = 0,
    keys: Iterable[str | None] | None = None,
    max_attempts: int | None = None,
    request_id: str | None = None,
) -> list[str]:
    """Add a task for each payload, in order, and return their ids. `keys` has one for each.

    One call takes at most a million payloads, with 256 MiB in all.

    The tasks are committed in batches, so an error may come after some were pushed. Its
    `details["pushed"]` are their ids. Repeat the call with `details["request_id"]` to go on.
    A batch waits for room as `push` does, but for 15 minutes longer.
    """
    options = api.TaskParams(
        payload=Json.of(None),
        queue=api.DEFAULT_QUEUE if queue is None else queue,
        host=host or "",
        priority=priority or 0,
        delay=duration_of("delay", delay) if delay != 0 else api.AT_ONCE,
        max_attempts=api.DEFAULT_MAX_ATTEMPTS if max_attempts is None else max_attempts,
    )
    tasks = tasks_of(payloads, keys, options)
    with ExitStack() as slots:

        async def send(batch: api.QueuePushMany, batch_id: str) -> api.PushedMany:
            attempts = SlotAttempts(batch, request_id and batch_id, new_id=batch_id)
            return await self._in_slot(slots.enter_context(attempts), ROOM_SECONDS)

        return await push_all(send, tasks, request_id or new_request_id())


async def claim(
    self: Caller,
    queue: str = "",
    *,
    worker: str | None = None,
    host: str = "",
    or_no_host: bool = False,
    order: Literal["fair", "oldest"] | None = None,
    lease: float = 30,
    wait: float = 0,
    request_id: str | None = None,
) -> Task | None:
    """Lease the next ready task of `queue`, or of any queue. None if `wait` passes without
    one.
    """
    claim = api.QueueClaim(
        worker=worker or default_worker_name(),
        queue=queue or "",
        host=host or "",
        or_no_host=or_no_host or False,
        lease=duration_of("lease", lease),
        wait=duration_of("wait", wait),
    )
    claim.order = order or claim.order
    return (await self._change(claim, request_id, wait)).task or None


async def extend(
    self: Caller, task: Task, lease: float = 30, *, request_id: str | None = None
) -> Task:
    """Keep a claimed task for `lease` seconds from now. Raises LeaseLost and Conflict.

    It is safe to repeat, so it gets no request id by itself: one would take room in the state.
    """
    _require_task(task)
    extension = api.QueueExtend(task.id, task.token, duration_of("lease", lease))
    return (await self._retried(extension, request_id)).task


async def ack(
    self: Caller, task: Task, result: Any = None, *, request_id: str | None = None
) -> Task:
    """Finish a claimed task. Raises LeaseLost and Conflict if the lease is over."""
    _require_task(task)
    return (await self._change(api.QueueAck(task.id, task.token, Json.of(result)), request_id)).task


async def fail(
    self: Caller,
    task: Task,
    error: str = "",
    *,
    retry_after: float | None = None,
    request_id: str | None = None,
) -> Task:
    """Count a failed attempt of a claimed task. Raises LeaseLost and Conflict as `ack` does."""
    _require_task(task)
    pause = None if retry_after is None else duration_of("retry_after", retry_after)
    return (await self._change(api.QueueFail(task.id, task.token, error, pause), request_id)).task


async def cancel(self: Caller, task_id: str, *, request_id: str | None = None) -> Task:
    """Cancel a pending or leased task."""
    return (await self._change(api.QueueCancel(task_id), request_id)).task


async def retry(self: Caller, task_id: str, *, request_id: str | None = None) -> Task:
    """Requeue a dead or cancelled task, or end the pause before a task's next attempt."""
    return (await self._change(api.QueueRetry(task_id), request_id)).task


async def task(self: Caller, task_id: str) -> Task:
    """Return one task. Raises NotFound."""
    return (await self._retried(api.QueueGet(task_id))).task


def tasks(
    self: Caller, queue: str = "", *, state: State | None = None, host: str = ""
) -> Pages[Task]:
    """Yield all matching tasks, oldest first. They are fetched page by page."""

    async def fetch(cursor: str) -> tuple[list[Task], str | None]:
        listing = api.QueueList(queue or "", state or "", host or "", LONG_PAGE_RECORDS, cursor)
        page = await self._retried(listing)
        return page.tasks, page.cursor

    return Pages(fetch)


async def wait(self: Caller, task: Task | str, *, timeout: float | None = None) -> Task:
    """Return a task, given as such or by its id, once it is done, dead or cancelled.

    It waits through outages of any length. Raises NotFound, with `details["is_gone"]` if the
    task's outcome is no longer kept, or with `details["is_done"]` if its result could not be
    stored. Raises OutcomeUnknown if the task has not finished within `timeout` seconds. The
    task then stays in the queue.

    Of an evicted task whose result was None, only the state and the result are known. Its
    other fields are those of `task`, or else empty.
    """
    if not isinstance(task, str):
        _require_task(task)
    task_id = task if isinstance(task, str) else task.id
    seconds = math.inf if timeout is None else duration_of("timeout", timeout).ms / 1000
    deadline = time.monotonic() + seconds
    pause = FIRST_POLL_SECONDS
    while True:
        limit = min(max(deadline - time.monotonic(), MAX_POLL_SECONDS), self.timeout)
        try:
            found = (await self._ask(os.fspath(self.socket), api.QueueGet(task_id), limit)).task
        except (*TRANSIENT, Overloaded) as error:
            why = f"it cannot be read now: {error.message}"
        except NotFound as error:
            if not error.details.get("has_succeeded"):
                raise
            return api.evicted_success(task, format_instant(time.time_ns() // 1_000_000))
        else:
            if found.state == "done" and found.error:
                raise NotFound(
                    f"task {task_id} is done. {found.error}",
                    hint="let the worker return JSON of at most 256 KiB",
                    is_done=True,
                )
            if found.finished_at is not None:
                return found
            why = f"it is {found.state}"
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            raise OutcomeUnknown(
                f"task {task_id} was not seen to finish within {seconds:g} s; {why}",
                changed=False,
                hint="wait again, or cancel the task",
            )
        await self._sleep(min(pause, remaining))
        pause = min(2 * pause, MAX_POLL_SECONDS)


async def open_session(
    self: Caller,
    host: str,
    *,
    user: str = "",
    cwd: str = "",
    root: str = "",
    shell: str = "",
    labels: Mapping[str, str] | None = None,
    request_id: str | None = None,
) -> Session:
    """Record that somebody works on `host`. No connection is made."""
    request = SessionOpen(
        host=host, user=user, cwd=cwd, root=root, shell=shell, labels=dict(labels or {})
    )
    return (await self._change(request, request_id)).session


async def touch_session(self: Caller, session_id: str, *, request_id: str | None = None) -> Session:
    """Reset a session's idle timeout. Raises NotFound."""
    return (await self._change(SessionTouch(session_id), request_id)).session


async def update_session(
    self: Caller,
    session_id: str,
    *,
    cwd: str | None = None,
    labels: Mapping[str, str] | None = None,
    request_id: str | None = None,
) -> Session:
    """Change what is given, and reset the idle timeout. `labels` replace all old ones."""
    request = SessionUpdate(session_id, cwd, None if labels is None else dict(labels))
    return (await self._change(request, request_id)).session


async def close_session(self: Caller, session_id: str, *, request_id: str | None = None) -> Session:
    """End a session, and return it as it was. Raises NotFound."""
    return (await self._change(SessionClose(session_id), request_id)).session


async def session(self: Caller, session_id: str) -> Session:
    """Return one session. Raises NotFound, also once it has expired."""
    return (await self._retried(SessionGet(session_id))).session


def sessions(self: Caller, host: str = "") -> Pages[Session]:
    """Yield the sessions on `host`, or all. They are fetched page by page."""

    async def fetch(cursor: str) -> tuple[list[Session], str | None]:
        page = await self._retried(SessionList(host, LONG_PAGE_RECORDS, cursor))
        return page.sessions, page.cursor

    return Pages(fetch)


def default_worker_name() -> str:
    return f"{os.uname().nodename}:{os.getpid()}"


def _why_waiting(error: NefiaError, seconds: float) -> str:
    if not isinstance(error, NoDaemon):
        cause = error.message.removesuffix(".")
        return f"nefia waits up to {seconds:.0f} s more for its cluster: {cause}."
    said = f"nefia waits up to {seconds:.0f} s more for its daemon: {error.message}."
    if OWN_SOCKET in os.environ:
        return said
    return f"{said} Start the daemon, or try this program with: nefia dev -- COMMAND"


def _require_task(task: object) -> None:
    if task is None:
        raise InvalidArgument(
            "the task is None, as from a claim that has found no task",
            hint="check the result of claim first",
        )
    if not hasattr(task, "id"):
        raise InvalidArgument(
            f"the task must be a nefia.Task, not {type(task).__name__}",
            hint="pass what push or claim has returned",
        )


def duration_of(name: str, seconds: object) -> Duration:
    if not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
        raise InvalidArgument(f"{name} must be a number of seconds, 0 or more, not {seconds!r}")
    try:
        return Duration(f"{math.ceil(seconds * 1000)}ms")
    except ValueError as error:
        raise InvalidArgument(f'"{name}": {error}') from None
