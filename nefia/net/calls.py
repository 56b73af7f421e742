"""Typed calls between members: how a node serves them, and how it makes them.

A `Call` declares a request and its answer. `Calls.serve` registers its handler, and `Calls.ask`
makes the call. All calls to one member share a *standing* connection, unless the call is declared
as `alone`.
"""

from collections.abc import Awaitable, Callable, Hashable, Mapping
from functools import partial
from inspect import isawaitable
from typing import Any

import trio

from nefia.base.errors import NefiaError, PeerUnreachable, TooLarge
from nefia.net.call import Call, Reply
from nefia.net.callee import Callee, Handler
from nefia.net.caller import Caller, Pending
from nefia.net.interfaces import MeshContext
from nefia.net.link import Link
from nefia.state.codec import Malformed


class Calls:
    """A node's calls. `links` has the connections to each peer, and the mesh keeps it current."""

    def __init__(self, context: MeshContext, links: Mapping[str, Link], callee: Callee) -> None:
        self._context = context
        self._links = links
        self._handlers = callee.handlers

    def serve[Q, A](self, call: Call[Q, A], handler: Callable[[str, Q], A | Awaitable[A]]) -> None:
        """Answer `call` with `handler`, which gets the member's id and may raise NefiaError."""

        def handle(peer: str, request: Q, reply: Reply[A]) -> Callable[[], Awaitable[None]] | None:
            try:
                answer = handler(peer, request)
            except NefiaError as error:
                reply(error)
                return None
            if isawaitable(answer):
                return partial(_reply_with, answer, reply)
            reply(answer)
            return None

        self._register(call, handle)

    def serve_without_task[Q, A](
        self, call: Call[Q, A], handler: Callable[[str, Q, Reply[A]], None]
    ) -> None:
        """Like `serve`, for a handler that calls back. It gets requests in their `order`."""
        self._register(call, handler)

    def _register(self, call: Call[Any, Any], handler: Handler) -> None:
        known, _ = self._handlers.get(call.number, (call, None))
        assert known is call, f"two calls have the number {call.number}"
        self._handlers[call.number] = call, handler

    def knows(self, peer: str, call: Call[Any, Any]) -> bool:
        """Return whether `peer` is connected, and both versions know `call`."""
        link = self._links.get(peer)
        return bool(link and link.channels and link.welcome and link.shared_level >= call.level)

    def has_address(self, peer: str) -> bool:
        """Return whether this node knows where to call `peer`, which `start` needs."""
        return peer in self._links

    async def ask[Q, A](self, peer: str, call: Call[Q, A], request: Q, seconds: float) -> A:
        """Return the answer of `peer`, or raise its error.

        Raises TooLarge, Overloaded or like `dialer.reach` if the request was not sent, and
        OutcomeUnknown if it may have arrived.
        """
        if (link := self._links.get(peer)) is None:
            raise PeerUnreachable(f"no address of {peer} is known")
        result: A | NefiaError
        if call.alone:
            caller = Caller(link, self._context, alone=True)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(caller.run)
                result = await self._result(caller, peer, call, request, seconds)
                nursery.cancel_scope.cancel()
        else:
            result = await self._result(link.caller, peer, call, request, seconds)
        if isinstance(result, NefiaError):
            raise result
        return result

    def start[Q, A](
        self,
        peer: str,
        call: Call[Q, A],
        request: Q,
        seconds: float,
        reply: Reply[A],
        order: Hashable = None,
    ) -> Callable[[], None]:
        """Like `ask`, without a task. Return a function that cancels the call.

        The requests of one `call` and `order` reach their handler in the order of their start.
        """
        return self._start(self._links[peer].caller, peer, call, request, seconds, reply, order)

    async def _result[Q, A](
        self, caller: Caller, peer: str, call: Call[Q, A], request: Q, seconds: float
    ) -> A | NefiaError:
        results: list[A | NefiaError] = []
        has_result = trio.Event()

        def reply(result: A | NefiaError) -> None:
            results.append(result)
            has_result.set()

        await trio.lowlevel.checkpoint_if_cancelled()
        cancel = self._start(caller, peer, call, request, seconds, reply)
        try:
            await has_result.wait()
        finally:
            cancel()
        return results.pop()

    def _start[Q, A](
        self,
        caller: Caller,
        peer: str,
        call: Call[Q, A],
        request: Q,
        seconds: float,
        reply: Reply[A],
        order: Hashable = None,
    ) -> Callable[[], None]:
        def decode(answer: bytes | NefiaError) -> None:
            reply(answer if isinstance(answer, NefiaError) else _decoded(peer, call, answer))

        try:
            data = _encoded(call, request)
        except TooLarge as error:
            reply(error)
            return lambda: None
        order = object() if order is None else order
        pending = Pending(call, data, decode, order, self._context.clock.now(), seconds)
        caller.start(pending)
        return partial(caller.cancel, pending)


def _encoded[Q](call: Call[Q, Any], request: Q) -> bytes:
    data = call.request.encode(request)
    if len(data) > call.max_bytes:
        raise TooLarge(f"a request of {len(data)} bytes; at most {call.max_bytes} can be sent")
    return data


def _decoded[A](peer: str, call: Call[Any, A], answer: bytes) -> A | NefiaError:
    try:
        if len(answer) > call.max_answer_bytes:
            raise Malformed(f"it has {len(answer)} bytes")
        return call.answer.decode(answer)
    except Malformed as error:
        return call.unanswered(peer, f"a malformed one came instead: {error}")


async def _reply_with[A](answer: Awaitable[A], reply: Reply[A]) -> None:
    try:
        result = await answer
    except NefiaError as error:
        reply(error)
    except Malformed as error:
        reply(NefiaError(f"the request is malformed: {error}"))
    else:
        reply(result)
