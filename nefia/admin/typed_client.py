"""`nefia.Client`: the admin socket for Python programs, with types and safe retries."""

from __future__ import annotations

import math
import os
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Literal, Self, TypeAlias

from nefia.admin import READING_ACTIONS, SOCKET_NAME
from nefia.admin.client import DEFAULT_TIMEOUT_SECONDS, AdminClient
from nefia.base.errors import (
    DiskFailed,
    InvalidArgument,
    NefiaError,
    NoDaemon,
    NoLeader,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
)

RETRY_SECONDS = 0.2
TRANSIENT = (NoDaemon, NoLeader, NoQuorum, NotLeader, OutcomeUnknown, ShuttingDown, DiskFailed)
"""The errors of a failover or of a daemon's restart."""

State: TypeAlias = Literal["pending", "leased", "done", "dead", "cancelled"]


@dataclass(frozen=True, kw_only=True)
class Task:
    """A task as the daemon returned it. The fields that end in `_at` are RFC 3339 in UTC."""

    id: str
    queue: str
    host: str
    payload: Any
    priority: int
    run_at: str
    attempt: int
    max_attempts: int
    key: str
    state: State
    worker: str
    token: int
    """The fencing token of the newest claim. Tokens grow with every claim in the cluster."""
    lease_expires_at: str | None
    result: Any
    error: str
    created_at: str
    updated_at: str
    finished_at: str | None

    @classmethod
    def from_json(cls, task: dict[str, Any]) -> Self:
        """Build a task from an answer of the admin API. Fields of newer daemons are ignored."""
        return cls(**{field.name: task[field.name] for field in fields(cls)})


class Client:
    """A blocking client of the daemon on this machine. Threads may share it.

    `socket` is the path of `admin.sock`; without it, the path is found as the `nefia` command
    finds it. Each call makes a connection of its own, so there is nothing to close.

    The methods for the queue work on any node, and are retried through failovers and restarts for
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
        self.socket = _default_socket() if socket is None else Path(socket)
        self.timeout = timeout

    def call(self, action: str, /, **params: Any) -> dict[str, Any]:
        """Send any action of the admin API once, exactly as given, and return its result."""
        return self._send(action, params, self.timeout)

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
        """Add a task. If the queue has a task with this `key` already, return that one."""
        params = _given(queue=queue, host=host, priority=priority, key=key)
        params |= _given(max_attempts=max_attempts, delay=_duration("delay", delay))
        return self._change("queue_push", request_id, payload=payload, **params)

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
        params = _given(
            worker=worker or f"{os.uname().nodename}:{os.getpid()}",
            queue=queue,
            host=host,
            or_no_host=or_no_host,
            order=order,
            lease=_duration("lease", lease),
            wait=_duration("wait", wait),
            request_id=request_id or uuid.uuid4().hex,
        )
        task = self._retried("queue_claim", params, self.timeout + wait)["task"]
        return None if task is None else Task.from_json(task)

    def extend(self, task: Task, lease: float = 30, *, request_id: str | None = None) -> Task:
        """Keep a claimed task for `lease` seconds from now. Raises LeaseLost and Conflict.

        It is safe to repeat, so it gets no request id by itself: one would take room in the state.
        """
        params = {
            **_held(task),
            "lease": _duration("lease", lease),
            **_given(request_id=request_id),
        }
        return Task.from_json(self._retried("queue_extend", params, self.timeout)["task"])

    def ack(self, task: Task, result: Any = None, *, request_id: str | None = None) -> Task:
        """Finish a claimed task. Raises LeaseLost and Conflict if the lease is over."""
        return self._change("queue_ack", request_id, **_held(task), result=result)

    def fail(
        self,
        task: Task,
        error: str = "",
        *,
        retry_after: float | None = None,
        request_id: str | None = None,
    ) -> Task:
        """Count a failed attempt of a claimed task. Raises LeaseLost and Conflict as `ack` does."""
        pause = (
            {} if retry_after is None else {"retry_after": _duration("retry_after", retry_after)}
        )
        return self._change("queue_fail", request_id, **_held(task), error=error, **pause)

    def cancel(self, task_id: str, *, request_id: str | None = None) -> Task:
        """Cancel a pending or leased task."""
        return self._change("queue_cancel", request_id, id=task_id)

    def retry(self, task_id: str, *, request_id: str | None = None) -> Task:
        """Requeue a dead or cancelled task."""
        return self._change("queue_retry", request_id, id=task_id)

    def task(self, task_id: str) -> Task:
        """Return one task. Raises NotFound."""
        return Task.from_json(self._retried("queue_get", {"id": task_id}, self.timeout)["task"])

    def tasks(
        self, queue: str = "", *, state: State | None = None, host: str = ""
    ) -> Iterator[Task]:
        """Yield all matching tasks, oldest first. They are fetched page by page."""
        cursor = ""
        while cursor is not None:
            params = _given(queue=queue, state=state, host=host, cursor=cursor)
            page = self._retried("queue_list", params, self.timeout)
            yield from map(Task.from_json, page["tasks"])
            cursor = page["cursor"]

    def _change(self, action: str, request_id: str | None, **params: Any) -> Task:
        params["request_id"] = request_id or uuid.uuid4().hex
        return Task.from_json(self._retried(action, params, self.timeout)["task"])

    def _retried(self, action: str, params: dict[str, Any], seconds: float) -> dict[str, Any]:
        deadline = time.monotonic() + seconds
        may_have_happened = False
        while True:
            try:
                return self._send(action, params | {"forward": True}, seconds)
            except (*TRANSIENT, Overloaded) as error:
                may_have_happened |= error.changed is not False and action not in READING_ACTIONS
                seconds = deadline - time.monotonic() - RETRY_SECONDS
                if seconds < RETRY_SECONDS or isinstance(error, Overloaded):
                    # The last attempt may have changed nothing though an earlier one has.
                    if may_have_happened:
                        raise _unknown(action, params.get("request_id"), error) from error
                    raise
            time.sleep(RETRY_SECONDS)

    def _send(self, action: str, params: dict[str, Any], seconds: float) -> dict[str, Any]:
        with AdminClient(self.socket) as connection:
            return connection.call(action, timeout=seconds, **params)


def _default_socket() -> Path:
    from nefia.config import state_dir_for_client

    is_root = os.geteuid() == 0
    found = state_dir_for_client(state_dir=None, config=None, environ=os.environ, is_root=is_root)
    return found / SOCKET_NAME


def _given(**params: Any) -> dict[str, Any]:
    """Drop the parameters that are None, so that the daemon's defaults apply."""
    return {name: value for name, value in params.items() if value is not None}


def _held(task: Task) -> dict[str, Any]:
    return {"id": task.id, "token": task.token}


def _duration(name: str, seconds: object) -> str:
    if not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
        raise InvalidArgument(f"{name} must be a number of seconds, 0 or more, not {seconds!r}")
    return f"{math.ceil(seconds * 1000)}ms"


def _unknown(action: str, request_id: str | None, last: NefiaError) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"{action} may or may not have happened; the last attempt ended with: {last.message}",
        hint="repeat the call" + (f" with request_id={request_id!r}" if request_id else ""),
        request_id=request_id,
    )
