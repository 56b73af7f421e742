"""The guard's end of its connection to the daemon, and the daemon's process behind it."""

import select
import socket
from collections import deque

from nefia.base.linux import pidfd_open
from nefia.base.system import socket_peer_pid
from nefia.guard.ipc import (
    MAX_MESSAGE_BYTES,
    FromGuard,
    ToGuard,
    decode_to_guard,
    encode,
)

MAX_RECEIVED_AT_ONCE = 32
"""The number of messages that are read before timers and processes get their turn."""
MAX_WAITING = 1024
"""A daemon that leaves this many messages unread is disconnected."""


class DaemonGone(Exception):
    """The daemon has closed the connection, or does not read from it."""


class DaemonConnection:
    """A connected socket with a send queue. No method blocks."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self._socket = connection
        self._waiting: deque[bytes] = deque()

    @property
    def fd(self) -> int:
        return self._socket.fileno()

    @property
    def wants_to_send(self) -> bool:
        return bool(self._waiting)

    def send(self, message: FromGuard) -> None:
        """Send a message, or queue it. Raises DaemonGone."""
        if len(self._waiting) >= MAX_WAITING:
            raise DaemonGone("it does not read")
        self._waiting.append(encode(message))
        self.send_waiting()

    def send_waiting(self) -> None:
        """Send as many queued messages as the socket takes. Raises DaemonGone."""
        try:
            while self._waiting:
                self._socket.send(self._waiting[0], socket.MSG_NOSIGNAL)
                self._waiting.popleft()
        except BlockingIOError:
            pass
        except OSError as error:
            raise DaemonGone(str(error)) from error

    def receive(self) -> list[ToGuard]:
        """Return the messages that have arrived. Raises DaemonGone and GuardMessageMalformed.

        Messages that were sent before the connection closed are returned before DaemonGone is
        raised.
        """
        messages: list[ToGuard] = []
        try:
            for _ in range(MAX_RECEIVED_AT_ONCE):
                data = self._socket.recv(MAX_MESSAGE_BYTES)
                if not data:
                    raise ConnectionResetError("its end is closed")
                messages.append(decode_to_guard(data))
        except BlockingIOError:
            pass
        except OSError as error:
            if not messages:
                raise DaemonGone(str(error)) from error
        return messages

    def close(self) -> None:
        self._socket.close()


def pidfd_of_peer(connection: socket.socket) -> int | None:
    """Return a pidfd for the process at the other end, or None if that process is unknown.

    The pidfd becomes readable when all threads of the process have ended. If the PID has been
    reused, it only becomes readable later than necessary, which is safe.
    """
    try:
        return pidfd_open(socket_peer_pid(connection))
    except OSError:
        return None


def has_ended(pidfd: int) -> bool:
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))
