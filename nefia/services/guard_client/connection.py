"""The daemon's end of one connection to a guard."""

import os
import signal
import socket
import subprocess
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import trio

from nefia.base.clock import NodeClock
from nefia.base.errors import GuardLost
from nefia.base.system import module_command, socket_peer_pid
from nefia.guard.ipc import (
    MAX_MESSAGE_BYTES,
    PREDECESSOR_TIMEOUT_SECONDS,
    SOCKET_NAME,
    VERSION,
    Answered,
    FromGuard,
    GuardHello,
    GuardMessageMalformed,
    Renew,
    ToGuard,
    decode_from_guard,
    encode,
)

HELLO_SECONDS = PREDECESSOR_TIMEOUT_SECONDS + 10.0
"""A guard says hello only after its predecessor has ended."""
MAX_WAITING = 512
"""The most messages that may be queued. A guard reads them at once, unless it is frozen."""


class OtherVersion(GuardLost):
    """The guard accepted this daemon, but is of another release."""


class GuardConnection:
    """A connection from `connect_guard` or `start_guard`. Call `hello` first, and then `run`."""

    def __init__(self, connection: socket.socket, pid: int) -> None:
        connection.setblocking(False)
        self.pid = pid
        """The guard's PID as the daemon's PID namespace sees it; 0 if it has none there."""
        self._socket = connection
        self._waiting: deque[bytes] = deque()
        self._lease: Renew | None = None
        """The newest renewal that has not been sent yet. It replaces older ones."""
        self._can_send = trio.Event()
        self._answers: dict[int, _Answer] = {}
        self._seq = 0
        self.lost_because = ""
        """The reason why the connection has ended; empty while it is open."""

    def next_seq(self) -> int:
        self._seq += 1
        return self._seq

    async def hello(self, clock: NodeClock) -> GuardHello:
        """Wait for the guard's first message. Raises GuardLost."""
        with clock.deadline_scope(clock.now() + HELLO_SECONDS):
            message = await self._receive()
            if not isinstance(message, GuardHello):
                raise GuardLost("the guard did not say hello")
            if message.refused:
                raise GuardLost(f"the guard refuses this daemon: {message.refused}")
            if message.version != VERSION:
                raise OtherVersion(
                    f"the guard speaks version {message.version}, not {VERSION}",
                    hint="restart the guard: systemctl restart nefia-guard",
                )
            return message
        if not self.has_unread():
            self.kill_guard()  # It is frozen, and may hold the lock that the next guard needs.
        raise GuardLost(
            f"the guard has not become ready within {HELLO_SECONDS:g} s",
            hint="its log says what it waits for",
        )

    def kill_guard(self, number: signal.Signals = signal.SIGKILL) -> None:
        if self.pid not in (0, os.getpid()):
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self.pid, number)

    # Sending.

    def send(self, message: ToGuard) -> None:
        """Send or queue a message without waiting. A full queue means a lost guard."""
        if len(self._waiting) >= MAX_WAITING:
            self.close("it does not read")
        elif not self.lost_because:
            self._waiting.append(encode(message))
            self._flush()

    def renew(self, message: Renew) -> None:
        self._lease = message
        self._flush()

    async def ask(self, make: Callable[[int], ToGuard]) -> str:
        """Send a request, and return the error of its answer, or "". Raises GuardLost."""
        return (await self.answer_to(make)).error

    async def answer_to(self, make: Callable[[int], ToGuard]) -> Answered:
        """Send a request, and return its answer. Raises GuardLost."""
        seq = self.next_seq()
        answer = self._answers[seq] = _Answer()
        try:
            self.send(make(seq))
            if not self.lost_because:
                await answer.arrived.wait()
        finally:
            del self._answers[seq]
        if self.lost_because:
            raise GuardLost(self.lost_because)
        assert answer.message is not None
        return answer.message

    def _flush(self) -> None:
        try:
            while self._waiting or self._lease:
                # A renewal goes last: it can wait, whereas the order of the others matters.
                if self._waiting:
                    self._socket.send(self._waiting[0])
                    self._waiting.popleft()
                elif self._lease:
                    self._socket.send(encode(self._lease))
                    self._lease = None
        except BlockingIOError:
            self._can_send.set()
        except OSError as error:
            self.close(str(error))

    # Running.

    async def run(self, handle: Callable[[FromGuard], None]) -> None:
        """Receive until the connection ends. `handle` gets every message that is not an answer."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_later)
                while not self.lost_because:
                    message = await self._receive()
                    if isinstance(message, Answered):
                        self._answered(message)
                    else:
                        handle(message)
                nursery.cancel_scope.cancel()
        except* GuardLost as group:
            self.close(str(group.exceptions[0]))
        finally:
            self.close("it is not needed any more")

    def has_unread(self) -> bool:
        """Return True if a message, or the end of the connection, waits to be read."""
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    async def _send_later(self) -> None:
        while True:
            await self._can_send.wait()
            self._can_send = trio.Event()
            if self.lost_because:
                return
            with suppress(trio.ClosedResourceError):  # `_receive` reports the end.
                await trio.lowlevel.wait_writable(self._socket)
            self._flush()

    async def _receive(self) -> FromGuard:
        """Return the next message. Raises GuardLost."""
        while True:
            try:
                data = self._socket.recv(MAX_MESSAGE_BYTES)
                if not data:
                    raise GuardLost("the guard has ended", hint="its log says why")
                return decode_from_guard(data)
            except BlockingIOError:
                try:
                    await trio.lowlevel.wait_readable(self._socket)
                except trio.ClosedResourceError:
                    raise GuardLost(self.lost_because) from None
            except (OSError, GuardMessageMalformed) as error:
                raise GuardLost(f"the connection to the guard has failed: {error}") from error

    def _answered(self, message: Answered) -> None:
        # The caller may have been cancelled meanwhile.
        if answer := self._answers.get(message.seq):
            answer.message = message
            answer.arrived.set()

    def close(self, reason: str) -> None:
        """Close the connection, so the guard ends all services. The first reason is kept."""
        if self.lost_because:
            return
        self.lost_because = reason
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()
        for answer in self._answers.values():
            answer.arrived.set()


class _Answer:
    def __init__(self) -> None:
        self.arrived = trio.Event()
        self.message: Answered | None = None


def connect_guard(state_dir: Path) -> GuardConnection | None:
    """Connect to a listening guard; None if there is none. Raises GuardLost on other errors."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.setblocking(False)
    try:
        connection.connect(str(state_dir / SOCKET_NAME))
    except FileNotFoundError, ConnectionRefusedError:
        connection.close()
        return None
    except OSError as error:
        connection.close()
        raise GuardLost(f"cannot connect to the guard: {error.strerror or error}") from error
    return GuardConnection(connection, socket_peer_pid(connection))


async def start_guard(
    state_dir: Path, environment: Mapping[str, str]
) -> tuple[GuardConnection, trio.Process]:
    """Start a guard in a new session, so that it outlives the daemon and can clean up.

    Raises GuardLost.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs, ExitStack() as unless_started:
        unless_started.enter_context(ours)
        command = [*module_command("nefia.guard"), "--state-dir", os.fspath(state_dir)]
        try:
            process = await trio.lowlevel.open_process(
                [*command, "--connection", str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
                env={**os.environ, **environment},
            )
        except OSError as error:
            raise GuardLost(f"cannot start a guard: {error.strerror}") from error
        unless_started.pop_all()
    return GuardConnection(ours, process.pid), process
