"""The portal's client of the daemon's socket."""

import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeAlias

import trio

from nefia.api.hub.portal import PortalRequest
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import NefiaError, NoDaemon, OutcomeUnknown, Overloaded

QUEUE_SECONDS = 5.0
ANSWER_SECONDS = 15.0
"""Longer than the default `apply_timeout`, so that the daemon's own answer comes first."""
MAX_CALLS = 16


Exchange: TypeAlias = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]
"""Returns the daemon's answer to a request. Raises NoDaemon if nothing was sent, else EOFError."""


def over_socket(path: Path) -> Exchange:
    async def exchange(request: dict[str, Any]) -> dict[str, Any]:
        try:
            stream = await trio.open_unix_socket(path)
        except OSError as error:
            raise NoDaemon(f"no daemon answers at {path} ({error.strerror})") from None
        received = bytearray()
        async with stream:
            try:
                await stream.send_all(json.dumps(request).encode() + b"\n")
                async for chunk in stream:
                    received += chunk
                    if b"\n" in chunk or len(received) > MAX_LINE_BYTES:
                        break
                return dict(json.loads(received))
            except trio.BrokenResourceError, ValueError:
                raise EOFError from None

    return exchange


class Daemon:
    """It does not retry. The portal stops when its node no longer leads, so only the visitor's
    next request can reach the new leader.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._calls = trio.Semaphore(MAX_CALLS)

    async def ask[R](self, request: PortalRequest[R], request_id: str = "") -> R:
        """Return the result of a request. Raises NefiaError."""
        sent = {"action": request.action, **request.params()}
        if request_id:
            sent["request_id"] = request_id
        try:
            with trio.fail_after(QUEUE_SECONDS):
                await self._calls.acquire()
        except trio.TooSlowError:
            raise Overloaded("too many requests wait for the daemon") from None
        try:
            with trio.fail_after(ANSWER_SECONDS):
                answer = await self._exchange(sent)
        except trio.TooSlowError, EOFError:
            what = f"the daemon did not answer {request.action}"
            raise OutcomeUnknown(what, changed=False if request.reads_only else "unknown") from None
        finally:
            self._calls.release()
        if answer.get("ok") is not True:
            raise NefiaError.from_json(answer.get("error") or {})
        return request.result_of(answer["result"])
