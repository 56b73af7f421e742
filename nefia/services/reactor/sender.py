"""Sends one event to the leader's Reactor, for `nefia event send`."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from ssl import SSLCertVerificationError, SSLContext, SSLError
from typing import Any, cast
from urllib.parse import urlsplit

import msgspec
import trio
from attrs import define, field
from trio_websocket import (
    ConnectionClosed,
    ConnectionRejected,
    WebSocketConnection,
    wrap_client_stream,
)

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import (
    NefiaError,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    Permission,
    TLSFailed,
    first_of,
)
from nefia.base.streams import TcpNetwork
from nefia.services.reactor.events import MAX_EVENT_BYTES, SEND_AGAIN, SERVICE_RESTART

CONNECT_SECONDS = 2.0
ROUND_SECONDS = 0.1
"""The pause after all nodes have been tried."""
MAX_ANSWER_CHARACTERS = MAX_EVENT_BYTES
UNAUTHORIZED = 401
PORTS = {"ws": 80, "wss": 443}


@asynccontextmanager
async def open_beacon(
    url: str, clock: NodeClock, *, token: str = "", context: SSLContext | None = None
) -> AsyncIterator[WebSocketConnection]:
    """Connect to the Reactor at `url`, and always close the socket at the end.

    trio-websocket's own helper leaves the socket to the garbage collector when the other side
    closes it, and gives less detail on errors. Connecting raises OSError, ConnectionRejected, or
    trio.BrokenResourceError for TLS. Later use raises ConnectionClosed.
    """
    parts = urlsplit(url)
    port = parts.port or PORTS[parts.scheme]
    host = f"[{parts.hostname}]" if ":" in str(parts.hostname) else str(parts.hostname)
    headers = [(b"Authorization", b"Bearer " + token.encode())] if token else []
    plain: trio.abc.Stream | None = None
    try:
        async with trio.open_nursery() as nursery:
            with clock.deadline_scope(clock.now() + CONNECT_SECONDS) as connecting:
                plain = stream = await TcpNetwork(CONNECT_SECONDS).dial(f"{host}:{port}")
                if parts.scheme == "wss":
                    assert context is not None, url
                    stream = tls = trio.SSLStream(
                        plain, context, server_hostname=parts.hostname, https_compatible=True
                    )
                    await tls.do_handshake()
                socket = await wrap_client_stream(
                    nursery,
                    cast(trio.SocketStream, stream),
                    f"{host}:{port}",
                    parts.path or "/",
                    extra_headers=headers,
                    max_message_size=MAX_ANSWER_CHARACTERS,
                )
            if connecting.cancelled_caught:
                raise TimeoutError(f"no answer within {CONNECT_SECONDS:g} s")
            yield socket
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        _, errors = group.split(trio.Cancelled)
        first = first_of(errors or group)
        raise first from first.__cause__
    finally:
        if plain is not None:
            await trio.aclose_forcefully(plain)


class _TryNextNode(Exception):
    """This node cannot acknowledge the event now. The message says why."""


class _TlsFails(_TryNextNode):
    """Something listens there, but the TLS handshake with it fails."""


class _NoRoom(_TryNextNode):
    """The Reactor has no room for the event, and has not stored it."""


@define
class Sender:
    """Tries the Reactors at `urls` in turn until one acknowledges the event."""

    urls: Sequence[str]
    clock: NodeClock
    token: str = field(default="", repr=False)
    context: SSLContext | None = None
    is_sent: bool = False
    """True once a Reactor may have accepted the event."""
    _failures: dict[str, _TryNextNode] = field(factory=dict, init=False)
    """The last failure of each URL. Only the leader listens, so most just say "refused"."""

    async def send(self, event: bytes, timeout_seconds: float) -> str:
        """Send the event, and return the URL that acknowledged it.

        Raises the Reactor's error for an invalid event, and Permission for a wrong token. At the
        timeout it raises OutcomeUnknown if a Reactor may have accepted the event, and otherwise
        Overloaded, TLSFailed or NoLeader.
        """
        with self.clock.deadline_scope(self.clock.now() + timeout_seconds):
            while True:
                for url in self.urls:
                    try:
                        await self._send_to(url, event.decode())
                        return url
                    except _TryNextNode as failure:
                        self._failures[url] = failure
                await sleep(self.clock, ROUND_SECONDS)
        raise self._timeout_error()

    def _timeout_error(self) -> NefiaError:
        why = "; ".join(f"{url}: {failure}" for url, failure in self._failures.items())
        why = why or "none has answered"
        kinds = {type(failure) for failure in self._failures.values()}
        if self.is_sent:
            return OutcomeUnknown(
                f"no Reactor has acknowledged the event in time ({why})", hint=SEND_AGAIN
            )
        if _NoRoom in kinds:
            return Overloaded(
                f"the Reactor has no room for the event ({why})", hint="send it again later"
            )
        if _TlsFails in kinds:
            return TLSFailed(
                f"the event was not sent, because TLS fails ({why})",
                hint="give the CA of the Reactor's certificate as --ca-file, and use a name of "
                "that certificate in the URL",
            )
        return NoLeader(
            f"no Reactor accepts events ({why})",
            hint="run `nefia cluster status` to see the leader, and whether its Reactor runs",
        )

    async def _send_to(self, url: str, event: str) -> None:
        """Raises _TryNextNode, or NefiaError for an error that every node would report."""
        was_sent = self.is_sent
        try:
            async with open_beacon(
                url, self.clock, token=self.token, context=self.context
            ) as socket:
                self.is_sent = True
                await socket.send_message(event)
                answer = msgspec.json.decode(await socket.get_message())
        except ConnectionRejected as rejected:
            if rejected.status_code == UNAUTHORIZED:
                raise Permission(
                    f"the Reactor at {url} does not accept the token",
                    hint="give the file with the right token as --token-file",
                ) from None
            raise _TryNextNode(f"it answers with the status {rejected.status_code}") from None
        except (OSError, trio.BrokenResourceError) as error:
            raise _why_unreachable(error) from None
        except ConnectionClosed as closed:
            raise _TryNextNode(_why_closed(closed)) from None
        except msgspec.MsgspecError, UnicodeDecodeError:
            raise _TryNextNode("its answer is not JSON") from None
        try:
            self._check_answer(answer)
        except _NoRoom:
            self.is_sent = was_sent
            raise

    def _check_answer(self, answer: Any) -> None:
        match answer:
            case {"ack": str()}:
                return
            case {"error": {"code": Overloaded.code, "message": str(why), "again": True}}:
                raise _NoRoom(why)
            case {"error": {"code": str(), "message": str(why), "again": bool(again)}}:
                if again:
                    raise _TryNextNode(why)
                raise NefiaError.from_json(answer["error"] | {"changed": False})
        raise _TryNextNode("its answer is not from a Reactor")


def _why_unreachable(error: BaseException) -> _TryNextNode:
    """Name the underlying cause, since trio's errors for broken streams have no text."""
    cause = error.__cause__ if isinstance(error, trio.BrokenResourceError) else error
    if isinstance(cause, SSLCertVerificationError):
        return _TlsFails(f"its certificate is not trusted: {cause.verify_message}")
    if type(cause) is SSLError:  # Its other subclasses mean that the connection has ended.
        return _TlsFails(f"the TLS handshake fails: {cause.reason}")
    return _TryNextNode(f"cannot be reached: {cause or error}")


def _why_closed(closed: ConnectionClosed) -> str:
    reason = closed.reason
    if reason is not None and reason.code == SERVICE_RESTART:
        return f"it is no longer the leader: {reason.reason}"
    return "the connection has ended"
