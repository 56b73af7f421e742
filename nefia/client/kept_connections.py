"""The idle connections that a process keeps for the calls of its clients.

Connecting costs half as much again as a put. So a call borrows an idle connection, and gives it
back once it has read its answer. Otherwise it closes the connection, by which the daemon learns
that a claimed task was not read.

A connection is kept only after `kv_connect`, which lets the daemon close it while it is idle.
Otherwise some hundred processes would take all of the daemon's connections.

An idle connection is a bare file descriptor, because a socket object of gevent belongs to one
thread. The list of them takes no lock, since a fork could copy the lock while it is held.
"""

import os
import socket
from contextlib import suppress
from dataclasses import dataclass

from nefia.api.kv import KvConnect
from nefia.base.errors import OutcomeUnknown
from nefia.client.admin_client import FROZEN_HINT, AdminClient

MAX_IDLE = 8
"""The most idle connections of one process, to all sockets together."""


@dataclass(frozen=True, eq=False)
class _Idle:
    """An idle connection."""

    path: str
    descriptor: int
    inode: int
    """It tells this connection from another file that has got the descriptor's number, in a
    program that has closed all its files to become a daemon."""
    owner: tuple[int, int]
    """The process that has made the connection, and its user at that time. uWSGI forks without
    running Python's hooks, and a program that gives up root must not keep root's connection."""

    def reopened(self) -> socket.socket | None:
        """Return the connection, or None if the program has closed its descriptor."""
        with suppress(OSError):
            if os.fstat(self.descriptor).st_ino == self.inode:
                return socket.socket(socket.AF_UNIX, socket.SOCK_STREAM, 0, self.descriptor)
        return None

    def close(self) -> None:
        if connection := self.reopened():
            connection.close()


_idle: list[_Idle] = []
"""The idle connections, the most recently used one last."""


class KeptConnection(AdminClient):
    """A connection for one call. At the end of its `with` block, it is kept."""

    def __init__(self, path: str) -> None:
        self._owner = os.getpid(), os.geteuid()
        # A relative path may fit into a socket's address where the absolute one would not.
        self._place = os.path.abspath(path)
        borrowed = _borrow(self._place, self._owner)
        super().__init__(path, borrowed)
        self.is_kept = borrowed is not None

    def declare(self, timeout: float, request_id: str | None) -> None:
        """Make a new connection one that `is_kept`."""
        if self.is_kept:
            return
        try:
            self.call(KvConnect.action, timeout=timeout)
        except OutcomeUnknown:
            raise not_sent(self.path, timeout, request_id) from None
        self.is_kept = True

    def close(self) -> None:
        if not (self.is_kept and self.is_idle):
            super().close()
            return
        descriptor = self._socket.detach()
        _idle.append(_Idle(self._place, descriptor, os.fstat(descriptor).st_ino, self._owner))
        _close(_idle[:-MAX_IDLE])


def not_sent(path: str, seconds: float, request_id: str | None) -> OutcomeUnknown:
    """Return the error of a call whose time was over before its own request was sent."""
    return OutcomeUnknown(
        f"the daemon at {path} has not answered within {seconds:.3g} s",
        changed=False,
        hint=FROZEN_HINT,
        request_id=request_id,
    )


def _borrow(path: str, owner: tuple[int, int]) -> socket.socket | None:
    """Take an idle connection that still works. Those that do not are closed."""
    _close([idle for idle in _idle if idle.owner != owner])
    for idle in reversed(_idle.copy()):
        if idle.path == path and _take(idle) and (connection := idle.reopened()):
            if idle.owner == owner and _is_open(connection):
                return connection
            connection.close()
    return None


def _take(idle: _Idle) -> bool:
    """Remove a connection from the list. Returns False if another thread has taken it first."""
    try:
        _idle.remove(idle)
    except ValueError:
        return False
    return True


def _is_open(connection: socket.socket) -> bool:
    """An idle connection has nothing to read, until the daemon closes it."""
    connection.setblocking(False)
    try:
        connection.recv(1)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _close(connections: list[_Idle]) -> None:
    for idle in connections:
        if _take(idle):
            idle.close()


def close_idle() -> None:
    _close(_idle.copy())


os.register_at_fork(after_in_child=close_idle)
