"""Typed calls between members: the handlers of this node, and its way to ask the others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from inspect import isawaitable
from typing import Any

from nefia.base.errors import NefiaError, NotMember, OutcomeUnknown, Permission
from nefia.net import old_calls
from nefia.net.call import A, Call, Q
from nefia.net.link import Link
from nefia.state.codec import Malformed


class Calls:
    def __init__(self, links: Mapping[str, Link], ask: Callable[..., Awaitable[bytes]]) -> None:
        self._links = links
        self._ask = ask
        self._served: dict[int, tuple[Call[Any, Any], Callable[[str, Any], Any]]] = {}

    def serve(self, call: Call[Q, A], handler: Callable[[str, Q], A | Awaitable[A]]) -> None:
        """Answer `call` with `handler`, which gets the member's id and may raise NefiaError."""
        known, _ = self._served.get(call.number, (call, None))
        assert known is call, f"two calls have the number {call.number}"
        self._served[call.number] = call, handler

    def knows(self, peer: str, call: Call[Any, Any]) -> bool:
        """Return whether `peer` is connected, and its version knows `call`."""
        link = self._links.get(peer)
        return bool(link and link.channels and link.welcome and link.welcome.features >= call.level)

    async def ask(self, peer: str, call: Call[Q, A], request: Q, seconds: float) -> A:
        """Return the answer of `peer`. Raises NefiaError."""
        data = old_calls.request_for(call.number, call.request.encode(request))
        answer = await self._ask(peer, data, seconds, waits=call.waits, queues=not call.alone)
        try:
            return call.answer.decode(old_calls.answer_in(peer, call.number, answer))
        except Malformed as error:
            raise OutcomeUnknown(
                f"the answer of {peer} is malformed: {error}",
                changed="unknown" if call.changes else False,
            ) from None

    def serves(self, request: bytes) -> bool:
        return bool(request) and request[0] in self._served

    async def answer(self, peer: str, request: bytes) -> bytes:
        call, handler = self._served[request[0]]
        link = self._links.get(peer)
        try:
            if link is None or link.target.is_guest:
                raise NotMember(
                    f"{peer} is not a member of this cluster, so its request is refused"
                )
            if not (call.witness_may_ask or link.may_lead):
                raise Permission(f"{peer} is a witness, which may not ask for that")
            if len(request) > call.max_bytes + 1:
                raise Malformed(f"a request of {len(request)} bytes")
            answer = handler(peer, call.request.decode(request[1:]))
            result = call.answer.encode(await answer if isawaitable(answer) else answer)
        except NefiaError as error:
            return old_calls.answer_for(call.number, error)
        return old_calls.answer_for(call.number, result)
