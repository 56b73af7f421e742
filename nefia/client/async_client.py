"""`nefia.AsyncClient`: the calls of `nefia.Client` for programs on Trio or asyncio."""

import math
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

from nefia.api.action import Consistency, Request
from nefia.api.queue import Claim
from nefia.base.errors import InvalidArgument, NefiaError, UnknownAction
from nefia.client import calls
from nefia.client.admin_client import AdminClient, as_declared, params_of
from nefia.client.kv_client import AsyncKvClient
from nefia.client.pipelines import Call, Stream, send_alone, send_with_others
from nefia.client.running_loop import running_loop


class AsyncClient(calls.Caller):
    """The methods of `Client` to await, with the same arguments, retries and errors.

    It works under Trio and asyncio, and there is nothing to close. Concurrent calls share their
    commits, also among several clients of one event loop.

    A change that is cancelled may still happen, but at most once. Give it a `request_id` if it
    may have to be repeated then. A claim that is cancelled costs no task an attempt.
    """

    push = calls.push
    push_many = calls.push_many
    claim = calls.claim
    extend = calls.extend
    ack = calls.ack
    fail = calls.fail
    cancel = calls.cancel
    retry = calls.retry
    task = calls.task
    tasks = calls.tasks
    wait = calls.wait
    open_session = calls.open_session
    touch_session = calls.touch_session
    update_session = calls.update_session
    close_session = calls.close_session
    session = calls.session
    sessions = calls.sessions

    @property
    def kv(self) -> AsyncKvClient:
        """The key-value store. In a service, it is that of the service's own daemon."""
        return AsyncKvClient(self._ask_store)

    async def call(self, action: str, /, **params: Any) -> dict[str, Any]:
        """Send any action of the admin API once, exactly as given, and return its result."""
        loop = running_loop()
        await loop.raise_if_cancelled()
        call = Call(loop, action, params, self.timeout)
        with AdminClient(self.socket) as connection, suppress(TimeoutError):
            await loop.within(self.timeout, Stream(loop, connection).exchange([call]))
        return call.result(connection.path)

    async def watch(self, *events: str) -> AsyncGenerator[dict[str, Any]]:
        """Yield the events of these topics, or of all, until the daemon stops.

        To end it earlier, use it within `contextlib.aclosing`.
        """
        loop = running_loop()
        call = Call(loop, "watch", {"events": events} if events else {}, math.inf)
        with AdminClient(self.socket) as connection:
            stream = Stream(loop, connection)
            try:
                await stream.send(call.line)
                while "event" in (answer := await stream.receive()):
                    del answer["seq"]
                    yield answer
            except OSError, EOFError, ValueError:
                raise connection.lost() from None
            raise NefiaError.from_json(answer.get("error") or {})

    async def _ask[R](
        self,
        path: str,
        request: Request[R],
        seconds: float,
        request_id: str | None = None,
        consistency: Consistency | None = None,
    ) -> R:
        loop = running_loop()
        await loop.raise_if_cancelled()
        params = params_of(request, request_id=request_id, forward=True, consistency=consistency)
        send = send_alone if isinstance(request, Claim) else send_with_others
        try:
            answered = await send(loop, path, Call(loop, request.action, params, seconds))
        except (UnknownAction, InvalidArgument) as error:
            raise as_declared(error) from None
        return request.result_of(answered)

    async def _sleep(self, seconds: float) -> None:
        await running_loop().sleep(seconds)
