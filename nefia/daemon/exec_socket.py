"""Serves `nefia service exec` on a socket of its own. `guard.console` has the messages.

Whoever can use it runs any program as any service. So it is no action of the admin API, which
`admin_group`, MCP and the other members reach too. Only root can connect, or the user of a daemon
that is not root, and nothing is forwarded.
"""

import os
import secrets
import socket
import struct
from array import array
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import structlog
import trio
from attrs import define, field

from nefia.admin.socket_file import listening
from nefia.base.errors import GuardLost, InvalidArgument, NefiaError, Permission
from nefia.config.schema.services import CommandConfig
from nefia.guard.console import (
    MAX_LINE_BYTES,
    SOCKET_NAME,
    STREAMS,
    Attach,
    Exec,
    Outcome,
    Streams,
    line_of,
)
from nefia.node.node import Node
from nefia.services.guarded.console_command import GuardedConsole, LeasedGuard
from nefia.services.tenure import TenureManager

REQUEST_SECONDS = 10.0
MAX_CONNECTIONS = 64
_CREDENTIALS = struct.Struct("iII")
"""The pid, the uid and the gid of SO_PEERCRED."""

_log = structlog.get_logger("nefia.services")


@define(eq=False)
class _Descriptors:
    """What a caller has sent. A pipe has no end for as long as the daemon holds it open."""

    numbers: array[int] = field(factory=lambda: array("i"))
    are_taken: trio.Event = field(factory=trio.Event)

    def close(self) -> None:
        while self.numbers:
            with suppress(OSError):
                os.close(self.numbers.pop())


class ExecSocket:
    """`node` raises NefiaError while the daemon has none."""

    def __init__(
        self, state_dir: Path, node: Callable[[], Node], guard: Callable[[], LeasedGuard | None]
    ) -> None:
        self._path = state_dir.absolute() / SOCKET_NAME
        self._node = node
        self._guard = guard
        self._waiting: dict[str, _Descriptors] = {}
        """The streams that the guard's child has yet to take, by their keys."""
        self._connections = 0

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        name = "socket of service exec"
        async with listening(self._path, None, owner=os.geteuid(), name=name) as listener:
            task_status.started()
            await trio.serve_listeners(self._serve, [listener])

    async def _serve(self, stream: trio.SocketStream) -> None:
        if self._connections >= MAX_CONNECTIONS:
            return
        self._connections += 1
        descriptors = _Descriptors()
        try:
            with suppress(OSError, trio.BrokenResourceError):
                if outcome := await self._outcome(stream, descriptors):
                    await stream.send_all(line_of(outcome))
        finally:
            descriptors.close()
            self._connections -= 1

    async def _outcome(self, stream: trio.SocketStream, sent: _Descriptors) -> Outcome | None:
        try:
            _require_root(stream)
            request = await _receive(stream, sent)
            if isinstance(request, Exec):
                return Outcome(await self._exec(stream, request, sent))
        except NefiaError as error:
            return Outcome(error=error.to_json())
        if waiting := self._waiting.pop(request.key, None):
            rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, waiting.numbers.tobytes()
            # The child waits for this byte, so the socket has room. No other task runs meanwhile,
            # which could close the descriptors.
            with socket.socket(fileno=os.dup(stream.socket.fileno())) as child:
                child.sendmsg([b"\n"], [rights], socket.MSG_DONTWAIT)
            waiting.are_taken.set()
            waiting.close()
        return None

    async def _exec(self, stream: trio.SocketStream, request: Exec, sent: _Descriptors) -> int:
        """Return the command's exit code. Raises NefiaError."""
        if len(sent.numbers) != STREAMS or not request.argv:
            raise InvalidArgument("the request lacks its command or its streams")
        node = self._node()
        if not node.leads:
            raise node.replica.not_leader()
        tenures = node.services
        assert isinstance(tenures, TenureManager)
        service = tenures.supervisor.find(request.service).service.config
        if not isinstance(service, CommandConfig):
            raise InvalidArgument(
                f"{service.name} is of the kind {service.kind}, and only a command has this",
                hint="for a unit use systemd-run, and for a Compose project docker exec",
            )
        if (guard := self._guard()) is None:
            raise GuardLost("there is no guard yet", hint="try again in a moment")

        streams = Streams(str(self._path), secrets.token_hex())
        make = partial(
            GuardedConsole,
            service,
            guard,
            request=request,
            streams=streams,
            is_attached=sent.are_taken,
        )
        caller_gone = trio.Event()

        async def watch_caller() -> None:
            with suppress(trio.BrokenResourceError):
                await stream.receive_some(1)
            caller_gone.set()

        # Its arguments may hold a password.
        _log.info("service_exec", service=service.name, program=request.argv[0])
        self._waiting[streams.key] = sent
        outcome: int | NefiaError
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch_caller)
            try:
                outcome = await tenures.supervisor.consoles.run(service.name, make, caller_gone)
            except NefiaError as error:  # The nursery would wrap it in a group.
                outcome = error
            finally:
                self._waiting.pop(streams.key, None)
            nursery.cancel_scope.cancel()
        if isinstance(outcome, NefiaError):
            raise outcome
        return outcome


def _require_root(stream: trio.SocketStream) -> None:
    """The socket's mode keeps others out too, but somebody may widen that for the admin socket."""
    credentials = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(credentials)
    if uid not in (0, os.geteuid()):
        raise Permission("only root may run a command as a service", hint="use sudo")


async def _receive(stream: trio.SocketStream, sent: _Descriptors) -> Exec | Attach:
    """Read one request, and add the descriptors that come with it. Raises InvalidArgument."""
    line = b""
    room = socket.CMSG_SPACE(STREAMS * sent.numbers.itemsize)
    with trio.move_on_after(REQUEST_SECONDS):
        while not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES:
            data, rights, _, _ = await stream.socket.recvmsg(
                MAX_LINE_BYTES, room, socket.MSG_CMSG_CLOEXEC
            )
            for _, _, numbers in rights:
                sent.numbers.frombytes(numbers)
            if not data or len(sent.numbers) > STREAMS:
                break
            line += data
    try:
        request: Exec | Attach = msgspec.json.decode(line, type=Exec | Attach)
    except ValueError, RecursionError:
        raise InvalidArgument(
            "the daemon does not understand the request",
            hint="if nefia was upgraded, restart the daemon",
        ) from None
    return request
