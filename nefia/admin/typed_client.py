"""`nefia.Client`: the admin socket for Python programs, with types and safe retries."""

import logging
import math
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from itertools import repeat
from pathlib import Path
from typing import Any, Literal

from nefia.admin.attempts import (
    RETRY_SECONDS,
    TRANSIENT,
    Attempts,
    SlotAttempts,
    is_temporary,
    pauses,
)
from nefia.admin.client import (
    DEFAULT_TIMEOUT_SECONDS,
    AdminClient,
    new_request_id,
    raise_if_abandoned,
)
from nefia.admin.kept_connections import KeptConnection
from nefia.admin.kv_client import KvClient, socket_of_service
from nefia.admin.pushing import push_all, tasks_of
from nefia.admin.state_dir import socket_for_client
from nefia.api import queue as api
from nefia.api import sessions
from nefia.api.action import Consistency, Request
from nefia.api.queue import State
from nefia.api.queue import Task as Task
from nefia.api.sessions import Session as Session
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


class Client:
    """A blocking client of the daemon on this machine. Threads may share it.

    `socket` is the path of `admin.sock`; without it, the path is found as the `nefia` command
    finds it. There is nothing to close: the process keeps a few idle connections for all clients.

    The typed methods work on any node, and are retried through failovers and restarts for
    `timeout` seconds. A change keeps its request id meanwhile, so it happens at most once. If its
    outcome is still unknown then, `OutcomeUnknown` has `details["request_id"]`, under which the
    call can be repeated. Durations are seconds. All errors are subclasses of `NefiaError`.
    """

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

    @property
    def kv(self) -> KvClient:
        """The key-value store. In a service, it is that of the service's own daemon."""
        return KvClient(self._ask_store)

    def call(self, action: str, /, **params: Any) -> dict[str, Any]:
        """Send any action of the admin API once, exactly as given, and return its result."""
        with AdminClient(self.socket) as connection:
            return connection.call(action, timeout=self.timeout, **params)

    def watch(self, *events: str) -> Iterator[dict[str, Any]]:
        """Yield the events of these topics, or of all, until the daemon stops."""
        with AdminClient(self.socket) as connection:
            yield from connection.watch(**({"events": events} if events else {}))

    def push(
        self,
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
            return self._in_slot(attempts).task

    def push_many(
        self,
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

            def send(batch: api.QueuePushMany, batch_id: str) -> api.PushedMany:
                attempts = SlotAttempts(batch, request_id and batch_id, new_id=batch_id)
                return self._in_slot(slots.enter_context(attempts), ROOM_SECONDS)

            return push_all(send, tasks, request_id or new_request_id())

    def claim(
        self,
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
        return self._change(claim, request_id, wait).task or None

    def extend(self, task: Task, lease: float = 30, *, request_id: str | None = None) -> Task:
        """Keep a claimed task for `lease` seconds from now. Raises LeaseLost and Conflict.

        It is safe to repeat, so it gets no request id by itself: one would take room in the state.
        """
        _require_task(task)
        extension = api.QueueExtend(task.id, task.token, duration_of("lease", lease))
        return self._retried(extension, request_id).task

    def ack(self, task: Task, result: Any = None, *, request_id: str | None = None) -> Task:
        """Finish a claimed task. Raises LeaseLost and Conflict if the lease is over."""
        _require_task(task)
        return self._change(api.QueueAck(task.id, task.token, Json.of(result)), request_id).task

    def fail(
        self,
        task: Task,
        error: str = "",
        *,
        retry_after: float | None = None,
        request_id: str | None = None,
    ) -> Task:
        """Count a failed attempt of a claimed task. Raises LeaseLost and Conflict as `ack` does."""
        _require_task(task)
        pause = None if retry_after is None else duration_of("retry_after", retry_after)
        return self._change(api.QueueFail(task.id, task.token, error, pause), request_id).task

    def cancel(self, task_id: str, *, request_id: str | None = None) -> Task:
        """Cancel a pending or leased task."""
        return self._change(api.QueueCancel(task_id), request_id).task

    def retry(self, task_id: str, *, request_id: str | None = None) -> Task:
        """Requeue a dead or cancelled task."""
        return self._change(api.QueueRetry(task_id), request_id).task

    def task(self, task_id: str) -> Task:
        """Return one task. Raises NotFound."""
        return self._retried(api.QueueGet(task_id)).task

    def tasks(
        self, queue: str = "", *, state: State | None = None, host: str = ""
    ) -> Iterator[Task]:
        """Yield all matching tasks, oldest first. They are fetched page by page."""
        cursor: str | None = ""
        while cursor is not None:
            listing = api.QueueList(queue or "", state or "", host or "", LONG_PAGE_RECORDS, cursor)
            page = self._retried(listing)
            yield from page.tasks
            cursor = page.cursor

    def wait(self, task: Task | str, *, timeout: float | None = None) -> Task:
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
                found = _ask(os.fspath(self.socket), api.QueueGet(task_id), limit).task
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
            time.sleep(min(pause, remaining))
            pause = min(2 * pause, MAX_POLL_SECONDS)

    def open_session(
        self,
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
        request = sessions.SessionOpen(
            host=host, user=user, cwd=cwd, root=root, shell=shell, labels=dict(labels or {})
        )
        return self._change(request, request_id).session

    def touch_session(self, session_id: str, *, request_id: str | None = None) -> Session:
        """Reset a session's idle timeout. Raises NotFound."""
        return self._change(sessions.SessionTouch(session_id), request_id).session

    def update_session(
        self,
        session_id: str,
        *,
        cwd: str | None = None,
        labels: Mapping[str, str] | None = None,
        request_id: str | None = None,
    ) -> Session:
        """Change what is given, and reset the idle timeout. `labels` replace all old ones."""
        request = sessions.SessionUpdate(session_id, cwd, None if labels is None else dict(labels))
        return self._change(request, request_id).session

    def close_session(self, session_id: str, *, request_id: str | None = None) -> Session:
        """End a session, and return it as it was. Raises NotFound."""
        return self._change(sessions.SessionClose(session_id), request_id).session

    def session(self, session_id: str) -> Session:
        """Return one session. Raises NotFound, also once it has expired."""
        return self._retried(sessions.SessionGet(session_id)).session

    def sessions(self, host: str = "") -> Iterator[Session]:
        """Yield the sessions on `host`, or all. They are fetched page by page."""
        cursor: str | None = ""
        while cursor is not None:
            page = self._retried(sessions.SessionList(host, LONG_PAGE_RECORDS, cursor))
            yield from page.sessions
            cursor = page.cursor

    def _change[R](self, request: Request[R], request_id: str | None, wait: float = 0) -> R:
        return self._retried(request, request_id or new_request_id(), wait)

    def _in_slot[R](self, attempts: SlotAttempts[R], room_seconds: float = 0) -> R:
        path = os.fspath(self.socket)
        request = attempts.request_in_slot
        return _repeated(path, request, attempts, self.timeout, room_seconds=room_seconds)

    def _ask_store[R](
        self, request: Request[R], request_id: str | None, consistency: Consistency | None
    ) -> R:
        own = None if self._is_socket_given else socket_of_service(os.environ)
        path = os.fspath(own or self.socket)
        with SlotAttempts(request, request_id) as attempts:
            return _repeated(path, attempts.request_in_slot, attempts, self.timeout, consistency)

    def _retried[R](self, request: Request[R], request_id: str | None = None, wait: float = 0) -> R:
        attempts = Attempts(request, request_id)
        return _repeated(os.fspath(self.socket), request, attempts, self.timeout + wait)


def default_worker_name() -> str:
    return f"{os.uname().nodename}:{os.getpid()}"


def _ask[R](
    path: str,
    request: Request[R],
    seconds: float,
    request_id: str | None = None,
    consistency: Consistency | None = None,
) -> R:
    """Make one attempt, on a kept connection."""
    raise_if_abandoned()
    deadline = time.monotonic() + seconds
    with KeptConnection(path) as connection:
        connection.declare(seconds, request_id)
        return connection.ask(
            request,
            timeout=max(deadline - time.monotonic(), min(seconds, RETRY_SECONDS)),
            request_id=request_id,
            forward=True,
            consistency=consistency,
        )


def _repeated[R](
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
            result = _ask(path, request, seconds, attempts.request_id, consistency)
        except NefiaError as error:
            if attempts.has_dropped_slot(error):
                request = attempts.request or request
                continue
            if is_temporary(error):
                pause = repeat(RETRY_SECONDS)  # Each copy of a large batch costs the leader time.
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
        time.sleep(next(pause))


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
