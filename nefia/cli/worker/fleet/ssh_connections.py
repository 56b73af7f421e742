"""The connections that `nefia queue work --ssh` keeps, so that the next command needs no login.

Each connection is an ssh of its own, with one `sh` at its other end (`host_shell`). A command on a
kept connection therefore starts no process on this machine. A connection serves one attempt at a
time, and is kept only if the host has answered every call. After anything else it is closed.

A connection has a directory, on which the worker holds a lock. A worker that is killed leaves the
directory behind, but not the lock. So each worker begins by deleting the directories without one.
"""

import fcntl
import os
import select
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Self

from nefia.base.open_files import raise_limit
from nefia.cli.session.ssh import READ_BYTES, new_marker
from nefia.cli.worker.fleet import host_shell
from nefia.cli.worker.fleet.host_shell import Reply, ReplyReader
from nefia.cli.worker.fleet.ssh_command import Login, NoConnection, SshCommand
from nefia.linux.syscalls import GroupDeathSignal

MAX_IDLE = 128
"""The most connections that wait for a command. Each is a process and five descriptors."""
LOOK_SECONDS = 0.1
"""How long one read waits for the host."""
SWEEP_SECONDS = 1.0
HOST_SWEEP_SECONDS = 3600.0
"""How often a connection makes its host delete the runs that nobody has released."""
RELEASE_SECONDS = 60.0
"""How long a connection waits for an outcome to be stored, in order to release its run."""
CLOSE_SECONDS = 0.5
"""How long ssh gets to end by itself, once its input or its output has ended."""
MAX_LOG_BYTES = 8 * 1024

_PREFIX = "nefia-ssh-"
_LOG = "log"
_SETTINGS = ("ControlMaster=no", "RemoteCommand=none")
_UNTRUSTED = b"Host key verification failed"
_CHANGED_KEY = b"REMOTE HOST IDENTIFICATION HAS CHANGED"
_HOW_TO_TRUST = "To trust the host, run these on a node as root, and compare each fingerprint:"


@dataclass(frozen=True)
class _Release:
    name: str
    is_due: Callable[[], bool]
    deadline: float


class Connection:
    """One login on a host. Creating it only begins that. Raises NoConnection and OSError."""

    def __init__(self, ssh: SshCommand, login: Login, environment: Mapping[str, str]) -> None:
        self.login = login
        self.is_new = True
        """True until its first call."""
        self.is_clean = False
        """True if the host has answered the last call in full."""
        marker = new_marker()
        self._reader = ReplyReader(marker.encode())
        self._unsent = host_shell.preamble(marker).encode()
        self._releases: list[_Release] = []
        self._sweeps_at = 0.0
        with ExitStack() as stack:
            directory = stack.enter_context(_private_directory())
            self._log = directory / _LOG
            route = ssh.route_to(login, environment, directory)
            self._lines_that_add_keys = ssh.lines_that_add_keys(login.host, route)
            last = (*route.options, "-S", "none", "-T", "--", login.host, host_shell.LOGIN_LINE)
            self._start(ssh.argv((*_SETTINGS, *route.settings), *last), environment, stack)
            self._stack = stack.pop_all()

    def _start(self, argv: Sequence[str], environment: Mapping[str, str], stack: ExitStack) -> None:
        """Start a process that dies with `stack` or with the worker, together with its proxy."""
        with self._log.open("wb") as log:
            self._ssh = subprocess.Popen(
                argv,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,
            )
        stack.enter_context(self._ssh)
        stack.callback(self._ssh.kill)
        assert self._ssh.stdin is not None
        assert self._ssh.stdout is not None
        self._input: IO[bytes] = self._ssh.stdin
        self._output: IO[bytes] = self._ssh.stdout
        os.set_blocking(self._input.fileno(), False)
        death_signal = GroupDeathSignal()
        stack.callback(death_signal.close)
        with suppress(ProcessLookupError):
            death_signal.arm(self._ssh.pid)

    @property
    def has_ended(self) -> bool:
        return self._ssh.poll() is not None

    def call(self, call: str) -> None:
        """Begin a call, whose reply the caller then has to `read` to its end."""
        self.is_new = False
        self.is_clean = False
        self._send(call)

    def read(self, reply: Reply) -> None:
        """Wait a moment for more of the reply. Raises NoConnection at the connection's end."""
        poll = select.poll()
        poll.register(self._output, select.POLLIN)
        if self._unsent:
            poll.register(self._input, select.POLLOUT)
        ready = dict(poll.poll(LOOK_SECONDS * 1000))
        self._write()
        if self._output.fileno() in ready:
            chunk = os.read(self._output.fileno(), READ_BYTES)
            if not chunk:
                raise self._why_ended()
            self._reader.feed(chunk, reply)
            self.is_clean = reply.is_complete
        elif not ready and self.has_ended:  # A child of ssh, such as a proxy, has the pipe open.
            raise self._why_ended()

    def _send(self, call: str) -> None:
        """The braces keep a call that has arrived in part from running."""
        self._unsent += f"{{ {call}; }} </dev/null\n".encode(errors="backslashreplace")
        self._write()

    def _write(self) -> None:
        try:
            with suppress(BlockingIOError):
                while self._unsent:
                    self._unsent = self._unsent[os.write(self._input.fileno(), self._unsent) :]
        except BrokenPipeError:  # The end of the output follows.
            self._unsent = b""

    def _why_ended(self) -> NoConnection:
        self.await_end(time.monotonic() + CLOSE_SECONDS)
        with self._log.open("rb") as log:
            log.seek(max(0, self._log.stat().st_size - MAX_LOG_BYTES))
            output = log.read(MAX_LOG_BYTES)
        if _UNTRUSTED in output and _CHANGED_KEY not in output:
            lines = [_HOW_TO_TRUST, *self._lines_that_add_keys, "nefia config push"]
            output += os.fsencode("\n  ".join(lines) + "\n")
        how = f"exit code {self._ssh.returncode}" if self.has_ended else "its output has ended"
        return NoConnection(f"ssh: {how}", output)

    # The files on the host. These calls have no reply.

    def release_when(self, name: str, is_due: Callable[[], bool]) -> None:
        """Have the files of a run removed, by the first `tidy` at which `is_due` returns True."""
        self._releases.append(_Release(name, is_due, time.monotonic() + RELEASE_SECONDS))

    @property
    def has_releases(self) -> bool:
        return bool(self._releases)

    def tidy(self) -> None:
        """Remove the files that are due. No call may be under way."""
        now = time.monotonic()
        waiting = []
        for release in self._releases:
            if release.is_due():
                self._send(host_shell.release(release.name))
            elif now < release.deadline:
                waiting.append(release)
        self._releases = waiting
        if now >= self._sweeps_at:
            self._sweeps_at = now + HOST_SWEEP_SECONDS
            self._send(host_shell.SWEEP)

    # The end.

    def hang_up(self) -> None:
        """Let the host's shell end once it has done what it was told."""
        self._input.close()

    def await_end(self, deadline: float) -> None:
        with suppress(subprocess.TimeoutExpired):
            self._ssh.wait(max(deadline - time.monotonic(), 0))

    def close(self) -> None:
        self._stack.close()


@contextmanager
def _private_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix=_PREFIX, ignore_cleanup_errors=True) as name:
        directory = Path(name)
        with _locked(directory):
            (directory / _LOG).touch()  # Until now, another worker must not take it for abandoned.
            yield directory


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Raises OSError if the directory is locked already, or is a link."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def _delete_abandoned_directories() -> None:
    for directory in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        with suppress(OSError):
            if directory.lstat().st_uid == os.geteuid() and (directory / _LOG).exists():
                with _locked(directory):
                    shutil.rmtree(directory)


class Connections:
    """The idle connections of one worker process, as a context manager. Threads share it."""

    def __init__(self, ssh: SshCommand, idle_seconds: float) -> None:
        self._ssh = ssh
        self._idle_seconds = idle_seconds
        self._idle: dict[Connection, float] = {}
        """Until when each may get a command, the earliest first."""
        self._lock = threading.Lock()
        self._is_closed = threading.Event()

    def __enter__(self) -> Self:
        raise_limit()
        _delete_abandoned_directories()
        threading.Thread(target=self._sweep, name="nefia-connections", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed.set()
        self._close_surplus()

    def take(self, login: Login, environment: Mapping[str, str]) -> Connection:
        """Return a connection that only the caller uses, until `give_back`. Raises NoConnection."""
        connection = self._take_kept(login)
        if connection is None:
            try:
                connection = Connection(self._ssh, login, environment)
            except OSError as error:
                raise NoConnection(f"ssh cannot be run: {error.strerror or error}") from None
        connection.tidy()
        return connection

    def _take_kept(self, login: Login) -> Connection | None:
        now = time.monotonic()
        with self._lock:
            for connection, end in self._idle.items():
                if connection.login == login and end > now:
                    del self._idle[connection]
                    return connection
        return None

    def give_back(self, connection: Connection) -> None:
        if not connection.is_clean:
            connection.close()
            return
        with self._lock:
            self._idle[connection] = time.monotonic() + self._idle_seconds
            is_crowded = len(self._idle) > MAX_IDLE
        if is_crowded:
            self._close_surplus()

    def _sweep(self) -> None:
        while not self._is_closed.wait(SWEEP_SECONDS):
            self._close_surplus()

    def _close_surplus(self) -> None:
        """Tidy the hosts. Close the connections that are too many, or have nothing more to do."""
        most = 0 if self._is_closed.is_set() else MAX_IDLE
        surplus = []
        with self._lock:
            for connection, end in list(self._idle.items()):
                connection.tidy()
                is_needed = end > time.monotonic() or connection.has_releases
                if len(self._idle) > most or connection.has_ended or not is_needed:
                    del self._idle[connection]
                    connection.hang_up()
                    surplus.append(connection)
        deadline = time.monotonic() + CLOSE_SECONDS
        for connection in surplus:
            connection.await_end(deadline)
            connection.close()
