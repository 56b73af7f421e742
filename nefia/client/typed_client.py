"""`nefia.Client`: the admin socket for Python programs, with types and safe retries."""

import time
from collections.abc import Iterator
from typing import Any

from nefia.api.action import Consistency, Request
from nefia.api.queue import Task as Task
from nefia.api.sessions import Session as Session
from nefia.client import calls
from nefia.client.admin_client import AdminClient, raise_if_abandoned
from nefia.client.attempts import RETRY_SECONDS
from nefia.client.blocking import blocking, iterating
from nefia.client.kept_connections import KeptConnection
from nefia.client.kv_client import KvClient


class Client(calls.Caller):
    """A blocking client of the daemon on this machine. Threads may share it.

    `socket` is the path of `admin.sock`; without it, the path is found as the `nefia` command
    finds it. There is nothing to close: the process keeps a few idle connections for all clients.

    The typed methods work on any node, and are retried through failovers and restarts for
    `timeout` seconds. A change keeps its request id meanwhile, so it happens at most once. If its
    outcome is still unknown then, `OutcomeUnknown` has `details["request_id"]`, under which the
    call can be repeated. Durations are seconds. All errors are subclasses of `NefiaError`.
    """

    push = blocking(calls.push)
    push_many = blocking(calls.push_many)
    claim = blocking(calls.claim)
    extend = blocking(calls.extend)
    ack = blocking(calls.ack)
    fail = blocking(calls.fail)
    cancel = blocking(calls.cancel)
    retry = blocking(calls.retry)
    task = blocking(calls.task)
    tasks = iterating(calls.tasks)
    wait = blocking(calls.wait)
    open_session = blocking(calls.open_session)
    touch_session = blocking(calls.touch_session)
    update_session = blocking(calls.update_session)
    close_session = blocking(calls.close_session)
    session = blocking(calls.session)
    sessions = iterating(calls.sessions)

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

    async def _ask[R](
        self,
        path: str,
        request: Request[R],
        seconds: float,
        request_id: str | None = None,
        consistency: Consistency | None = None,
    ) -> R:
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

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 (No event loop runs this.)
