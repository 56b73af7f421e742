"""The connections that `nefia queue work --ssh` keeps, so that the next command needs no login.

Each connection is an ssh master of its own, outside the processes of any attempt, and serves one
attempt at a time. So stopping an attempt cuts off no other. A connection is kept only if its
command has ended cleanly. After anything else it is closed, as it would be without sharing.

A connection has a directory, on which the worker holds a lock. A worker that is killed leaves the
directory behind, but not the lock. So each worker begins by deleting the directories without one.
"""

import fcntl
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Self

from nefia.cli.queue.ssh_command import NoConnection, SshCommand
from nefia.linux.syscalls import GroupDeathSignal

MAX_IDLE = 128
"""The most connections that wait for a command. Each is a process and two descriptors."""
SWEEP_SECONDS = 1.0
MAX_DIRECTORY_BYTES = 50
"""A socket's path has at most 107 bytes, and ssh adds 17 to the name while it binds."""
MAX_LOG_BYTES = 8 * 1024

_PREFIX = "nefia-ssh-"
_LOG = "log"
_MASTER = ("ControlMaster=yes", "ControlPersist=no", "RemoteCommand=none")
_UNTRUSTED = b"Host key verification failed"
_CHANGED_KEY = b"REMOTE HOST IDENTIFICATION HAS CHANGED"
_HOW_TO_TRUST = "To trust the host, run these on a node as root, and compare each fingerprint:"


class Connection:
    """One login on a host. Creating it only begins that. Raises NoConnection and OSError."""

    def __init__(self, ssh: SshCommand, host: str, environment: Mapping[str, str]) -> None:
        self.host = host
        self.is_clean = False
        """True if its last command has ended, and nothing of it is left on the connection."""
        with ExitStack() as stack:
            directory = stack.enter_context(_private_directory())
            self._socket = directory / "socket"
            self._log = directory / _LOG
            route = ssh.route_to(host, environment, directory)
            self._lines_that_add_keys = ssh.lines_that_add_keys(host, route)
            last = (*route.options, "-S", str(self._socket).replace("%", "%%"))
            self.argv = ssh.argv(("ControlMaster=no", *route.settings), *last)
            """The ssh command that uses the connection, or else makes one with the same checks."""
            master = ssh.argv((*_MASTER, *route.settings), *last, "-N", "--", host)
            self._master = self._start(master, environment, stack)
            self._stack = stack.pop_all()

    def _start(
        self, argv: tuple[str, ...], environment: Mapping[str, str], stack: ExitStack
    ) -> subprocess.Popen[bytes]:
        """Start a process that dies with `stack` or with the worker, together with its proxy."""
        with self._log.open("wb") as log:
            master = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,
            )
        stack.callback(master.wait)
        stack.callback(master.kill)
        death_signal = GroupDeathSignal()
        stack.callback(death_signal.close)
        with suppress(ProcessLookupError):
            death_signal.arm(master.pid)
        return master

    @property
    def has_ended(self) -> bool:
        return self._master.poll() is not None

    def is_ready(self) -> bool:
        """Tell whether the login has succeeded. Raises NoConnection if it has failed."""
        if self.has_ended:
            raise NoConnection(f"ssh: exit code {self._master.returncode}", self._why_ended())
        return self._socket.exists()

    def _why_ended(self) -> bytes:
        with self._log.open("rb") as log:
            log.seek(max(0, self._log.stat().st_size - MAX_LOG_BYTES))
            output = log.read(MAX_LOG_BYTES)
        if _UNTRUSTED in output and _CHANGED_KEY not in output:
            lines = [_HOW_TO_TRUST, *self._lines_that_add_keys, "nefia config push"]
            output += os.fsencode("\n  ".join(lines) + "\n")
        return output

    def close(self) -> None:
        self._stack.close()


def _parent_directory() -> Path:
    parent = tempfile.gettempdir()
    return Path(parent if len(os.fsencode(parent)) <= MAX_DIRECTORY_BYTES else "/tmp")


@contextmanager
def _private_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(
        prefix=_PREFIX, dir=_parent_directory(), ignore_cleanup_errors=True
    ) as name:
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
    for directory in _parent_directory().glob(f"{_PREFIX}*"):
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
        """When each is closed, the earliest first."""
        self._lock = threading.Lock()
        self._is_closed = threading.Event()

    def __enter__(self) -> Self:
        _delete_abandoned_directories()
        threading.Thread(target=self._sweep, name="nefia-connections", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed.set()
        self._close_surplus()

    def take(self, host: str, environment: Mapping[str, str]) -> Connection:
        """Return a connection that only the caller uses, until `give_back`.

        Raises NoConnection and OSError.
        """
        with self._lock:
            kept = next((it for it in self._idle if it.host == host and not it.has_ended), None)
            if kept is not None:
                del self._idle[kept]
                kept.is_clean = False
                return kept
        return Connection(self._ssh, host, environment)

    def give_back(self, connection: Connection) -> None:
        if not connection.is_clean:
            connection.close()
            return
        with self._lock:
            self._idle[connection] = time.monotonic() + self._idle_seconds
        self._close_surplus()

    def _sweep(self) -> None:
        while not self._is_closed.wait(SWEEP_SECONDS):
            self._close_surplus()

    def _close_surplus(self) -> None:
        """Close the connections that have been idle for too long, or are too many."""
        most = 0 if self._is_closed.is_set() else MAX_IDLE
        with self._lock:
            for connection, end in list(self._idle.items()):
                if len(self._idle) <= most and end > time.monotonic():
                    break
                del self._idle[connection]
                connection.close()
