"""A small blocking client of the admin API.

It imports neither Trio nor the daemon, since a command must finish within 0.3 s, including imports.
"""

import json
import math
import os
import select
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Self, TypedDict, Unpack

from nefia.api.action import Request, declarations
from nefia.api.legacy.requests import needing_upgrade
from nefia.api.sockets import GRANT_HINT, MAX_LINE_BYTES, SERVICE_SOCKET_NAME, WORKER_SOCKET_NAME
from nefia.api.values import from_json
from nefia.base.errors import (
    InvalidArgument,
    NefiaError,
    NoDaemon,
    OutcomeUnknown,
    Permission,
    TooLarge,
    UnknownAction,
)
from nefia.guard import OWN_SOCKET

DEFAULT_TIMEOUT_SECONDS = 30.0
CONNECT_TIMEOUT_SECONDS = 5.0
READ_CHUNK_BYTES = 64 << 10
REQUEST_ID_BYTES = 16
ABANDON_SECONDS = 0.1
"""How often a waiting call asks whether it is abandoned."""
FROZEN_HINT = "the daemon may be frozen: read its log, and run nefia status on another node"


_is_abandoned: ContextVar[Callable[[], bool] | None] = ContextVar("is_abandoned", default=None)


class Abandoned(Exception):
    """The caller has lost interest in the answer, of which nothing was read."""


@contextmanager
def abandoned_when(condition: Callable[[], bool]) -> Iterator[None]:
    """Make this thread's calls within the block raise Abandoned once `condition` is true.

    A worker stops waiting for a task in this way. The daemon takes back a task that was not read.
    """
    token = _is_abandoned.set(condition)
    try:
        yield
    finally:
        _is_abandoned.reset(token)


def raise_if_abandoned() -> None:
    if (is_abandoned := _is_abandoned.get()) and is_abandoned():
        raise Abandoned


class CallOptions(TypedDict, total=False):
    """The keywords of a call besides its request. None, "" and False mean the default."""

    timeout: float | None
    request_id: str | None
    forward: bool
    consistency: str | None


@dataclass(frozen=True)
class Answer[R]:
    result: R
    json: dict[str, Any]
    """The result as the daemon has sent it, with the keys that this version does not know."""


def new_request_id() -> str:
    return os.urandom(REQUEST_ID_BYTES).hex()


def encode_request(action: str, seq: int, params: dict[str, Any]) -> bytes:
    """Return a request's line, without its newline. Raises InvalidArgument and TooLarge."""
    try:
        request = json.dumps({"action": action, "seq": seq, **params}).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidArgument(f"the parameters of {action} are not JSON: {error}") from None
    if len(request) > MAX_LINE_BYTES:
        raise TooLarge(f"the request has {len(request)} bytes; the limit is {MAX_LINE_BYTES}")
    return request


def params_of(request: Request[Any], **options: object) -> dict[str, Any]:
    return request.params() | {name: value for name, value in options.items() if value}


def result_in(answer: dict[str, Any]) -> dict[str, Any]:
    """Return the result of an answer, or raise its error."""
    if answer.get("ok") is True:
        result: dict[str, Any] = answer["result"]
        return result
    raise NefiaError.from_json(answer.get("error") or {})


def as_declared(error: UnknownAction | InvalidArgument) -> NefiaError:
    """A declared request has no typing error. If the daemon finds one, the daemon is older."""
    hint = "upgrade it, or restart it if the new version is installed"
    return needing_upgrade(error, "the daemon", hint)


def connect(path: str) -> socket.socket:
    """Connect to the admin socket at `path`. Raises NoDaemon and Permission."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(CONNECT_TIMEOUT_SECONDS)
        connection.connect(path)
    except OSError as error:
        connection.close()
        raise _not_connected(path, error) from None
    return connection


class AdminClient:
    """A connection to the admin socket at `path`. It can be used as a context manager.

    Raises NoDaemon if no daemon listens there, and Permission if this user may not connect.
    `connection` is one that exists already.
    """

    is_kept = False
    """The daemon may close this connection while it is idle (`kept_connections`)."""

    def __init__(
        self, path: str | os.PathLike[str], connection: socket.socket | None = None
    ) -> None:
        self.path = os.fspath(path)
        self._seq = 0
        self._received = bytearray()
        self._socket = connection or connect(self.path)
        self.is_idle = False
        """The last call has read its answer, and nothing else has arrived."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def ask[R](self, request: Request[R], /, **options: Unpack[CallOptions]) -> R:
        """Return the result of a request. It raises what `call` does, and Undecodable."""
        return self.answer(request, **options).result

    def answer[R](self, request: Request[R], /, **options: Unpack[CallOptions]) -> Answer[R]:
        """Like `ask`, but keep the daemon's JSON too."""
        timeout = options.pop("timeout", None)
        given = params_of(request, **options)
        seconds = DEFAULT_TIMEOUT_SECONDS if timeout is None else timeout
        try:
            answered = self.call(request.action, timeout=seconds, **given)
        except (UnknownAction, InvalidArgument) as error:
            raise as_declared(error) from None
        return Answer(request.result_of(answered), answered)

    def call(
        self, action: str, /, *, timeout: float = DEFAULT_TIMEOUT_SECONDS, **params: Any
    ) -> dict[str, Any]:
        """Return the result of one action, within `timeout` seconds.

        An error in the answer is raised as its NefiaError. If no answer comes, a change raises
        OutcomeUnknown, with its `request_id` if it has one. A read raises NoDaemon if the
        connection closes, and OutcomeUnknown with `changed=False` on a timeout.
        """
        self._seq += 1
        request = encode_request(action, self._seq, params)
        return result_in(self._exchange(request + b"\n", action, params, timeout))

    def watch(self, **params: Any) -> Iterator[dict[str, Any]]:
        """Yield the events of the action `watch`, without their `seq`.

        It ends by raising the daemon's error, or NoDaemon if the connection closes.
        """
        self._seq += 1
        request = json.dumps({"action": "watch", "seq": self._seq, **params}).encode()
        try:
            self._socket.sendall(request + b"\n")
            while True:
                answer = from_json(self._line(math.inf))
                seq = answer.pop("seq")
                if "event" in answer and seq == self._seq:
                    yield answer
                elif seq in (self._seq, None):
                    raise NefiaError.from_json(answer.get("error") or {})
        except OSError, EOFError, ValueError:
            raise self.lost() from None

    def lost(self) -> NoDaemon:
        return NoDaemon(
            f"the daemon at {self.path} broke off the connection",
            hint="it has stopped or is restarting; retry, and check its log",
            socket=self.path,
        )

    def _exchange(
        self, line: bytes, action: str, params: dict[str, Any], timeout: float
    ) -> dict[str, Any]:
        deadline = time.monotonic() + timeout
        self.is_idle = False
        is_sent = False
        try:
            self._wait_until(deadline)
            with suppress(BrokenPipeError):  # A daemon that rejects us may have said why.
                self._socket.sendall(line)
                is_sent = True
            if is_abandoned := _is_abandoned.get():
                self._await_answer(deadline, is_abandoned)
            while True:
                answer = from_json(self._line(deadline))
                # `seq` is None if the daemon could not parse the request or rejects the connection.
                if answer.get("seq") in (self._seq, None):
                    self.is_idle = answer.get("seq") is not None and not self.has_unread
                    return dict(answer)
        except TimeoutError:
            raise unanswered(action, params, f"no answer within {timeout:g} s") from None
        except (OSError, EOFError, ValueError) as error:
            # A Unix socket is reset only if the other end has closed it with unread data.
            is_unread = not is_sent or isinstance(error, ConnectionResetError)
            raise self.broken_off(action, params, is_unread=is_unread) from None

    def broken_off(self, action: str, params: dict[str, Any], *, is_unread: bool) -> NefiaError:
        """Return the error of a request whose connection has closed without an answer."""
        if (self.is_kept and is_unread) or _reads_only(action):
            return self.lost()
        return unanswered(action, params, "the daemon broke off without an answer")

    def _await_answer(self, deadline: float, is_abandoned: Callable[[], bool]) -> None:
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        while True:
            # An answer that has arrived is always read. Behind a forwarded socket, the daemon
            # could not tell that a claimed task was left unread.
            if poll.poll(ABANDON_SECONDS * 1000) or time.monotonic() >= deadline:
                return
            if is_abandoned():
                raise Abandoned

    def _line(self, deadline: float) -> bytes:
        while (line := self.take_line()) is None:
            self._wait_until(deadline)
            self.feed(self._socket.recv(READ_CHUNK_BYTES))
        return line

    def without_blocking(self) -> socket.socket:
        """Return the socket, for an event loop that passes what it receives to `feed`."""
        self._socket.setblocking(False)
        return self._socket

    def feed(self, chunk: bytes) -> None:
        """Take what the socket has given. Raises EOFError at its end."""
        if not chunk:
            raise EOFError
        self._received += chunk

    def take_line(self) -> bytes | None:
        """Return the next line, if it has arrived whole. Raises EOFError if it is too long."""
        end = self._received.find(b"\n")
        if end < 0:
            if len(self._received) > MAX_LINE_BYTES:
                raise EOFError
            return None
        line = bytes(self._received[:end])
        del self._received[: end + 1]
        return line

    @property
    def has_unread(self) -> bool:
        return bool(self._received)

    def _wait_until(self, deadline: float) -> None:
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError
        self._socket.settimeout(None if remaining == math.inf else remaining)


def _not_connected(path: str, error: OSError) -> NefiaError:
    if isinstance(error, PermissionError) and os.path.basename(path) == WORKER_SOCKET_NAME:
        return Permission(
            f"you may not use the workers' socket {path}",
            hint="run the command as the socket's owner, or in the group of worker_socket.group",
            socket=path,
        )
    if isinstance(error, PermissionError) and os.path.basename(path) == SERVICE_SOCKET_NAME:
        return Permission(
            f"you may not use the service's socket {path}",
            hint="it is for the user: of that service, or the User= of its unit",
            socket=path,
        )
    if isinstance(error, PermissionError):
        hint = "run the command as the daemon's user, or set admin_group: in nefia.yaml"
        return Permission(
            f"you may not use the admin socket {path}",
            hint=GRANT_HINT if OWN_SOCKET in os.environ else hint,
            socket=path,
        )
    reason = error.strerror or str(error)
    return NoDaemon(f"no daemon answers at {path} ({reason})", socket=path)


def _reads_only(action: str) -> bool:
    declared = declarations().get(action)
    return declared is not None and declared.reads_only


def unanswered(action: str, params: dict[str, Any], what: str) -> OutcomeUnknown:
    if _reads_only(action):
        hint = FROZEN_HINT
        return OutcomeUnknown(f"{what} to {action}", changed=False, hint=hint)
    details = {"request_id": params["request_id"]} if "request_id" in params else {}
    return OutcomeUnknown(f"{what} to {action}, which may still happen", **details)
