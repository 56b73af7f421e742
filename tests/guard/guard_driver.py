"""Runs a real guard process, with the test playing the daemon on its connection."""

import select
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from nefia.config import ServiceConfig
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.guard.ipc import (
    MAX_MESSAGE_BYTES,
    SOCKET_NAME,
    Answered,
    Begin,
    Configure,
    End,
    FromGuard,
    GuardHello,
    Over,
    Renew,
    Start,
    Stop,
    ToGuard,
    decode_from_guard,
    encode,
)
from nefia.guard.kinds.factory import to_section
from nefia.linux.syscalls import boottime
from tests import fork_server
from tests.lab.hosts import Host
from tests.waiting import LIMIT_SECONDS, until

PROGRAM = ("-m", "nefia.guard")
LEADER = {"NEFIA_ROLE": "leader", "NEFIA_TERM": "1", "NEFIA_REASON": "it was elected"}


def shell(script: str, *, name: str = "app", **settings: Any) -> CommandConfig:
    return CommandConfig(name=name, run=("sh", "-c", script), **settings)


def hook(on_promote: str, on_demote: str = "true", *, name: str = "hook") -> HookConfig:
    return HookConfig(
        name=name, on_promote=("sh", "-c", on_promote), on_demote=("sh", "-c", on_demote)
    )


class GuardProcess:
    """A guard process and the daemon's end of its connection.

    Without `listens`, the guard inherits the connection, as when a daemon starts it.
    """

    def __init__(self, state_dir: Path, *, listens: bool = False, host: Host | None = None) -> None:
        self.state_dir = state_dir
        self.log = state_dir / "guard.log"
        self._seq = 0
        self._unread: list[FromGuard] = []
        command = [
            *(host.prefix if host else ()),
            sys.executable,
            *PROGRAM,
            "--state-dir",
            str(state_dir),
        ]
        self.connection, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.connection.settimeout(LIMIT_SECONDS)
        if not listens:
            command += ["--connection", str(theirs.fileno())]
        with theirs, self.log.open("ab") as log:
            self.process = fork_server.Process(
                command, stderr=log, pass_fds=[theirs.fileno()], start_new_session=True
            )
        if listens:
            self.connection.close()

    def connect(self) -> None:
        """Connect to a guard that listens."""
        path = self.state_dir / SOCKET_NAME

        def connected() -> bool:
            connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            connection.settimeout(LIMIT_SECONDS)
            try:
                connection.connect(str(path))
            except OSError:
                connection.close()
                return False
            self.connection = connection
            return True

        until(connected, "a guard that listens")

    # Messages.

    def send(self, message: ToGuard) -> None:
        self.connection.send(encode(message))

    def receive[M: FromGuard](self, kind: type[M]) -> M:
        """Return the next message of that kind, and keep the others for later."""
        for message in self._unread:
            if isinstance(message, kind):
                self._unread.remove(message)
                return message
        while True:
            data = self.connection.recv(MAX_MESSAGE_BYTES)
            assert data, "the guard has closed its end"
            message = decode_from_guard(data)
            if isinstance(message, kind):
                return message
            self._unread.append(message)

    def has_sent[M: FromGuard](self, kind: type[M], *, within: float) -> bool:
        """Return whether a message of that kind has come or soon comes. It stays unread."""
        deadline = boottime() + within
        while not any(isinstance(message, kind) for message in self._unread):
            if not select.select([self.connection], [], [], max(0.0, deadline - boottime()))[0]:
                return False
            data = self.connection.recv(MAX_MESSAGE_BYTES)
            assert data, "the guard has closed its end"
            self._unread.append(decode_from_guard(data))
        return True

    def next_seq(self) -> int:
        self._seq += 1
        return self._seq

    def ask(self, make: Callable[[int], ToGuard]) -> str:
        """Send a request, and return the error in its answer."""
        seq = self.next_seq()
        self.send(make(seq))
        while (answer := self.receive(Answered)).seq != seq:
            pass
        return answer.error

    def welcome(self) -> GuardHello:
        hello = self.receive(GuardHello)
        self.send(Configure(self.next_seq(), []))
        self._wait_until_over()
        return hello

    def end(self) -> None:
        self.send(End(self.next_seq(), "planned"))
        self._wait_until_over()

    def _wait_until_over(self) -> None:
        while self.receive(Over).seq != self._seq:
            pass

    def begin(self, term: int = 1, *, lease: float = 60.0, budget: float = 0.5) -> str:
        """Begin a tenure. Durations are in seconds."""
        return self.ask(lambda seq: Begin(seq, term, boottime() + lease, budget))

    def renew(self, lease: float) -> None:
        self.send(Renew(boottime() + lease))

    def begin_start(self, config: ServiceConfig) -> int:
        seq = self.next_seq()
        self.send(Start(seq, to_section(config), LEADER))
        return seq

    def start(self, config: ServiceConfig, **fields) -> str:
        return self.ask(lambda seq: Start(seq, to_section(config), LEADER, **fields))

    def stop(self, name: str) -> str:
        return self.ask(lambda seq: Stop(seq, name, "planned"))

    def wait(self) -> int:
        until(lambda: self.process.poll() is not None, "the guard exits", LIMIT_SECONDS)
        return self.process.returncode

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            self.process.send_signal(signal.SIGKILL)
        self.process.wait(LIMIT_SECONDS)
        self.connection.close()


@contextmanager
def guard(
    state_dir: Path, *, listens: bool = False, host: Host | None = None
) -> Iterator[GuardProcess]:
    """Yield a guard that is ready for a tenure. On exit it ends, with all that it has started."""
    running = GuardProcess(state_dir, listens=listens, host=host)
    try:
        if listens:
            running.connect()
        running.welcome()
        yield running
    finally:
        with suppress(OSError):
            running.send(End(running.next_seq(), "the test is over"))
        running.connection.close()
        if listens:
            running.process.terminate()
        try:
            running.process.wait(LIMIT_SECONDS)
        finally:
            running.kill()
