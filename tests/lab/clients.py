"""Clients that ask for a service all the time, and note when they get no answer.

Their times are Unix times, like those of the history.
"""

import math
import socket
import threading
import time
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from attrs import define

from tests.lab.hosts import Host
from tests.opened import Opened
from tests.waiting import SLOWDOWN, until

PAUSE_SECONDS = 0.1 * SLOWDOWN
ANSWER_SECONDS = 0.25 * SLOWDOWN


@define
class Span:
    began: float
    ended: float = math.inf

    @property
    def seconds(self) -> float:
        return min(self.ended, time.time()) - self.began

    def overlaps(self, other: Span) -> bool:
        return self.began < other.ended and other.began < self.ended

    def seconds_within(self, other: Span) -> float:
        return max(0.0, min(self.ended, other.ended) - max(self.began, other.began))


class Client(Opened):
    """`Site.add_client` makes one."""

    def __init__(self, host: Host, address: str) -> None:
        self.host = host
        self.address = address
        self.family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self.outages: list[Span] = []
        self.absences = [Span(-math.inf)]
        """When it expected no service: before its first answer, and while it was `away`."""
        self.is_away = False
        self._served_at = -math.inf

    @abstractmethod
    def ask(self) -> bool:
        """Try once. This is called in the host's network."""

    def open(self, stack: ExitStack) -> None:
        ended = threading.Event()
        asker = threading.Thread(target=self._keep_asking, args=[ended])
        asker.start()
        stack.callback(asker.join)
        stack.callback(ended.set)

    def _keep_asking(self, ended: threading.Event) -> None:
        self.host.move_thread_here()
        while not ended.wait(PAUSE_SECONDS):
            asked_at = time.time()
            if self.is_away:
                continue
            if self.ask():
                for span in (*self.outages[-1:], *self.absences):
                    if span.began <= asked_at:
                        span.ended = min(span.ended, time.time())
                self._served_at = asked_at
            elif self.absences[-1].ended < asked_at and not self.is_unserved:
                self.outages.append(Span(asked_at))

    @property
    def is_unserved(self) -> bool:
        return bool(self.outages) and self.outages[-1].ended == math.inf

    def await_service(self) -> None:
        """Wait for the answer to a question that is asked from now on."""
        now = time.time()
        until(lambda: self._served_at > now, f"a client is served at {self.address}")

    def leave(self, *, because: str) -> None:
        """Stop asking, since the test takes the service from this client on purpose."""
        assert because
        self.is_away = True
        self.absences.append(Span(time.time()))
        if self.is_unserved:
            self.outages[-1].ended = time.time()

    @contextmanager
    def away(self, *, because: str) -> Iterator[None]:
        """Leave for the block. The client counts again from its next answer."""
        self.leave(because=because)
        try:
            yield
        finally:
            self.is_away = False


class Pings(Client):
    """It pings the address."""

    def ask(self) -> bool:
        is_ipv4 = self.family == socket.AF_INET
        protocol = socket.IPPROTO_ICMP if is_ipv4 else socket.IPPROTO_ICMPV6
        echo_request = bytes([8 if is_ipv4 else 128]) + bytes(7)
        with suppress(OSError), socket.socket(self.family, socket.SOCK_DGRAM, protocol) as ping:
            ping.settimeout(ANSWER_SECONDS)
            ping.sendto(echo_request, (self.address, 0))
            return bool(ping.recv(64))
        return False

    def open(self, stack: ExitStack) -> None:
        self.host.run("sysctl", "-qw", "net.ipv4.ping_group_range=0 0")
        super().open(stack)


class Requests(Client):
    """It connects to a TCP port."""

    def __init__(self, host: Host, address: str, port: int) -> None:
        super().__init__(host, address)
        self._port = port

    def ask(self) -> bool:
        with socket.socket(self.family) as connection:
            connection.settimeout(ANSWER_SECONDS)
            return connection.connect_ex((self.address, self._port)) == 0
