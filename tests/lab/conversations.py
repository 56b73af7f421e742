"""Connections between two hosts that keep talking, or stay idle, and note when each byte arrives.

Both ends are sockets of this process, each made in its host's network namespace.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import Any

from tests.lab.hosts import Host
from tests.waiting import IN_GUEST, LIMIT_SECONDS, until

PACE_SECONDS = 0.2 if IN_GUEST else 0.02
BULK_BYTES = 2000 if IN_GUEST else 16_000
POLL_SECONDS = 0.2


def bound_socket(
    host: Host, ip: str, kind: int = socket.SOCK_STREAM, port: int = 0
) -> socket.socket:
    """Return a socket of that host, which is bound to `ip`."""
    made = host.call(socket.socket, socket.AF_INET6 if ":" in ip else socket.AF_INET, kind)
    made.settimeout(LIMIT_SECONDS)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind((ip, port))
    return made


def forget_round_trips(*hosts: Host) -> None:
    """Otherwise a connection would inherit the round-trip times that an earlier one suffered."""
    for host in hosts:
        host.run("sysctl", "-qw", "net.ipv4.tcp_no_metrics_save=1")


def tcp_pair(opener: socket.socket, listener: socket.socket) -> tuple[socket.socket, socket.socket]:
    opener.connect(listener.getsockname()[:2])
    accepted, _ = listener.accept()
    for each in (opener, accepted):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return opener, accepted


def udp_pair(opener: socket.socket, other: socket.socket) -> tuple[socket.socket, socket.socket]:
    """Both are connected, so that an ICMP error ends them as it would end a call."""
    opener.connect(other.getsockname()[:2])
    opener.send(b"?")
    other.connect(other.recvfrom(1)[1])
    return opener, other


class Conversation:
    """`speaker` sends `size` bytes at a time to `listener`, which may echo them.

    An idle conversation is silent until `check`. The ends need `sendall`, `recv`, `settimeout` and
    `close`.
    """

    def __init__(
        self, speaker: Any, listener: Any, *, size: int = 1, echo: bool = False, idle: bool = False
    ) -> None:
        self.error: OSError | None = None
        self._ends = speaker, listener
        self._size = size
        self.is_idle = idle
        self._arrivals: list[float] = []
        self._has_heard_end = threading.Event()
        self._is_answered = threading.Event()
        self._is_checked = threading.Event()
        self._is_closed = threading.Event()
        for each in self._ends:
            each.settimeout(POLL_SECONDS)
        jobs = [self._speak, lambda: self._listen(speaker if echo else listener)]
        if echo and listener is not speaker:
            jobs.append(lambda: listener.sendall(_received(listener)))
        if not echo:
            jobs.append(self._await_answer)
        self._threads = [threading.Thread(target=self._repeat, args=[job]) for job in jobs]
        for each in self._threads:
            each.start()

    @property
    def is_under_way(self) -> bool:
        return self.is_idle or bool(self._arrivals)

    def check(self) -> None:
        """Send a mark from now on. The conversation has survived if that comes back."""
        if self.is_idle:
            self._arrivals.append(time.monotonic())
        self._is_checked.set()

    @property
    def is_decided(self) -> bool:
        return self.survived or self.error is not None

    @property
    def survived(self) -> bool:
        return self._is_answered.is_set() and self.error is None

    @property
    def pause(self) -> float:
        """The longest time in which nothing arrived although something was sent, in seconds."""
        return max((after - before for before, after in pairwise(self._arrivals)), default=0.0)

    def close(self) -> None:
        self._is_closed.set()
        for each in self._threads:
            each.join()
        for each in self._ends:
            each.close()

    def _repeat(self, job: Callable[[], None]) -> None:
        try:
            while not self._is_closed.is_set():
                with suppress(TimeoutError):
                    job()
        except OSError as error:
            self.error = error

    def _speak(self) -> None:
        if self._is_checked.is_set():
            self._ends[0].sendall(b"!")
        elif not self.is_idle:
            self._ends[0].sendall(b"." * self._size)
        self._is_closed.wait(PACE_SECONDS)

    def _listen(self, end: Any) -> None:
        data = _received(end)
        if not self._has_heard_end.is_set():
            self._arrivals.append(time.monotonic())
        if b"!" in data:
            self._has_heard_end.set()
            if end is self._ends[0]:
                self._is_answered.set()
            else:
                end.sendall(b"!")

    def _await_answer(self) -> None:
        _received(self._ends[0])
        self._is_answered.set()


def tcp_patterns(
    on_client: Callable[[], socket.socket], listener: socket.socket, size: int
) -> Iterator[tuple[str, Conversation]]:
    """Yield a stream and an idle connection for each direction, with their names."""

    def opened() -> tuple[socket.socket, socket.socket]:
        return tcp_pair(on_client(), listener)

    yield "idle, client first", Conversation(*opened(), echo=True, idle=True)
    yield "idle, server first", Conversation(*opened()[::-1], echo=True, idle=True)
    yield "upload", Conversation(*opened(), size=size)
    yield "download", Conversation(*opened()[::-1], size=size)


@contextmanager
def talking(named: Iterable[tuple[str, Conversation]]) -> Iterator[dict[str, Conversation]]:
    """Yield the conversations once all are under way. Any that the block adds are closed too."""
    found: dict[str, Conversation] = {}
    try:
        found.update(named)
        until(lambda: all(each.is_under_way for each in found.values()), "all talk")
        yield found
    finally:
        for each in found.values():
            each.close()


def lost_among(traffic: dict[str, Conversation], seconds: float = LIMIT_SECONDS) -> dict[str, str]:
    """Have each conversation prove itself. Return the reason for each that does not."""
    for each in traffic.values():
        each.check()
    with suppress(AssertionError):
        until(lambda: all(each.is_decided for each in traffic.values()), "all answer", seconds)
    return {name: str(it.error or "silent") for name, it in traffic.items() if not it.survived}


def _received(end: Any) -> bytes:
    if data := end.recv(1 << 20):
        return data
    raise ConnectionResetError("the other side has closed the connection")
