"""Keeps large messages from filling a modem's queue, and measures that queue.

A modem with 0.5 s of buffer holds a heartbeat back for a whole lease once that buffer is full, and
CUBIC, the usual congestion control, sends faster until it is. BBR sends at the rate that it has
measured instead. So each connection that carries large messages asks the kernel for BBR.

BBR overrates a path whose first packets take next to no time, such as one through a traffic shaper
in the same rack, and keeps 200 kB under way on it. On such a short path, the receiver therefore
offers only a small window, which still suffices for a gigabit link.
"""

import fcntl
import math
import socket
import struct
import termios
from contextlib import suppress
from functools import cache

from trio.abc import Stream
from trio.socket import SocketType

from nefia.base.clock import NodeClock
from nefia.base.streams import socket_of

SHORT_PATH_SECONDS = 0.0005
SHORT_PATH_BUFFER_BYTES = 32 * 1024
"""The kernel doubles it. The window then takes 0.1 s at 5 Mbit/s, and 0.5 ms at 1 Gbit/s."""
MEMORY_SECONDS = 15.0
"""A queue can explain a failover for this long."""

_BBR = b"bbr"
_INT = struct.Struct("i")
_ROUND_TRIPS = struct.Struct("=68xI76xI")
"""`tcpi_rtt` and `tcpi_min_rtt` in the `tcp_info` of linux/tcp.h, in microseconds."""


@cache
def why_no_bbr() -> str:
    """Return why this process cannot use BBR, or "".

    The first call may wait for modprobe, so a daemon makes it before it has a lease to lose. A
    process without CAP_NET_ADMIN gets only what net.ipv4.tcp_allowed_congestion_control lists.
    """
    try:
        with socket.socket() as probe:
            probe.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _BBR)
    except PermissionError:
        return "it needs CAP_NET_ADMIN, or bbr in net.ipv4.tcp_allowed_congestion_control"
    except FileNotFoundError:
        return "the kernel has not loaded the module tcp_bbr"
    except OSError as error:
        return error.strerror or str(error)
    return ""


def use_bbr(stream: Stream) -> None:
    """Switch a connection to BBR if possible. A route with `congctl lock` keeps its own choice."""
    if (connection := socket_of(stream)) and not why_no_bbr():
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _BBR)


def limit_window(stream: Stream) -> None:
    """Keep the other side from having much under way, if the path is short."""
    if connection := socket_of(stream):
        with suppress(OSError):
            _, shortest = _round_trips(connection)
            if shortest <= SHORT_PATH_SECONDS:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SHORT_PATH_BUFFER_BYTES)


def unacknowledged_bytes(stream: Stream) -> int:
    """Return how much of what was written the other side's kernel has yet to acknowledge."""
    if connection := socket_of(stream):
        with suppress(OSError, ValueError):  # The socket is closed.
            answer = fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(_INT.size))
            return int(_INT.unpack(answer)[0])
    return 0


def queue_seconds(stream: Stream) -> float:
    """Return by how much the recent round trips exceed the shortest one.

    The other side's kernel acknowledges packets, so a slow or frozen daemon adds nothing.
    """
    if connection := socket_of(stream):
        with suppress(OSError):
            recent, shortest = _round_trips(connection)
            return max(recent - shortest, 0.0)
    return 0.0


def _round_trips(connection: SocketType) -> tuple[float, float]:
    """Return the seconds of the recent round trips, and of the shortest. Raises OSError."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ROUND_TRIPS.size)
    if len(info) < _ROUND_TRIPS.size:  # A sandbox may imitate an older kernel.
        raise OSError("TCP_INFO lacks the shortest round trip")
    recent, shortest = _ROUND_TRIPS.unpack(info)
    return recent / 1e6, shortest / 1e6


class LongestQueue:
    """The longest recent `queue_seconds` of the connections to one peer.

    It outlasts the connections. A connection that is opened while the queue is full has no shorter
    round trip to compare with, and so measures no queue.
    """

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._seconds = 0.0
        self._measured_at = -math.inf

    @property
    def seconds(self) -> float:
        return self._seconds if self._clock.now() < self._measured_at + MEMORY_SECONDS else 0.0

    def note(self, seconds: float) -> None:
        if seconds >= self.seconds:
            self._seconds = seconds
            self._measured_at = self._clock.now()
