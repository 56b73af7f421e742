"""Pings that show who answered and when, at one wake-up for each round.

The kernel answers a ping and stamps the answer, so this process may read it late. A starved process
therefore sends fewer probes, but loses none. A probe counts as lost only when a later one has been
answered.
"""

import socket
import struct
import threading
import time
from bisect import bisect
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import pairwise

from attrs import Factory, define

from tests.lab.hosts import Host, socket_on
from tests.opened import Opened
from tests.waiting import repeating

PROBE_SECONDS = 0.01
FIRST_TTL = 100
"""Node N sends with this TTL plus N, which tells its answers from those of the others."""
REORDER_SECONDS = 0.1
"""The time that an answer may lag behind that of a later probe."""
ECHO_REQUEST, SO_TIMESTAMP, IP_RECVTTL = 8, 29, 12
ECHO = struct.Struct("!B7xQ")
"""The type, the fields that the kernel fills in or that are too short, and the probe's number."""


@define
class Probe:
    """One ping. Its times are Unix times, like those in the nodes' logs."""

    sent: float
    answered: float | None = None
    nodes: set[int] = Factory(set)


def prepare(host: Host, node: int = 0) -> None:
    """Let the host send probes, and answer them as `node`."""
    settings = ("net.ipv4.ping_group_range=0 0", f"net.ipv4.ip_default_ttl={FIRST_TTL + node}")
    host.run("sysctl", "-qw", *settings)


class Pinger(Opened):
    """Probes `address` from a host that is prepared, whenever `ping` is called."""

    def __init__(self, host: Host, address: str) -> None:
        self._host, self._address = host, address
        self._lock = threading.Lock()
        self._probes: list[Probe] = []
        self._taken = 0

    def open(self, stack: ExitStack) -> None:
        made = socket_on(self._host, socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP)
        self._socket = stack.enter_context(made)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMP, 1)
        self._socket.setsockopt(socket.IPPROTO_IP, IP_RECVTTL, 1)
        self._socket.setblocking(False)

    def ping(self) -> None:
        with self._lock:
            self._receive()
            request = ECHO.pack(ECHO_REQUEST, self._taken + len(self._probes))
            self._probes.append(Probe(time.time()))
            with suppress(OSError):  # The probe is lost, such as to a queue that waits for ARP.
                self._socket.sendto(request, (self._address, 0))

    def _receive(self) -> None:
        with suppress(BlockingIOError):
            while True:
                answer, [(_, _, stamp), (_, _, ttl)], _, _ = self._socket.recvmsg(64, 128)
                if (index := ECHO.unpack(answer)[1] - self._taken) >= 0:
                    seconds, microseconds = struct.unpack("ll", stamp)
                    probe = self._probes[index]
                    probe.answered = probe.answered or seconds + microseconds / 1e6
                    probe.nodes.add(struct.unpack("i", ttl)[0] - FIRST_TTL)

    def steady_node(self, seconds: float) -> int | None:
        """Return the node that alone has answered all probes for that long, if there is one."""
        with self._lock:
            end = time.time() - REORDER_SECONDS
            recent = [each for each in self._probes if end - seconds <= each.sent < end]
            answers = {tuple(each.nodes) for each in recent}
        match [*answers]:
            case [(node,)]:
                return node
        return None

    def take(self) -> list[Probe]:
        """Remove and return the probes whose fate is known. The last one has an answer."""
        with self._lock:
            end = time.time() - REORDER_SECONDS
            answers = enumerate((each.answered for each in self._probes), 1)
            count = max((number for number, at in answers if at and at < end), default=0)
            taken, self._probes = self._probes[:count], self._probes[count:]
            self._taken += count
        return taken


class Probing(Opened):
    """A thread that lets each of `pingers` ping every `PROBE_SECONDS`."""

    def __init__(self, *pingers: Pinger) -> None:
        self._pingers = pingers

    def open(self, stack: ExitStack) -> None:
        for pinger in self._pingers:
            stack.enter_context(pinger)
        stack.enter_context(repeating(self._ping, PROBE_SECONDS))

    def _ping(self) -> None:
        for pinger in self._pingers:
            pinger.ping()


def silences(probes: Sequence[Probe]) -> list[tuple[float, float]]:
    """Return the times from a lost probe to the next answer.

    That answer may be to an old probe, because the kernel queues packets that wait for ARP.
    """
    answers = sorted(each.answered for each in probes if each.answered)
    starts: dict[float, float] = {}
    for lost in (each for each in probes if each.answered is None):
        starts.setdefault(answers[bisect(answers, lost.sent)], lost.sent)
    return [(start, end) for end, start in starts.items()]


def silent_seconds(probes: Sequence[Probe]) -> float:
    return sum(end - start for start, end in silences(probes))


def round_trips(probes: Sequence[Probe]) -> list[float]:
    return [each.answered - each.sent for each in probes if each.answered]


def longest_pause(probes: Sequence[Probe]) -> float:
    """Return the longest time for which this process sent no probe."""
    return max((after.sent - before.sent for before, after in pairwise(probes)), default=0.0)


def takeovers(owner: int, probes: Sequence[Probe]) -> int:
    """Count how often a node began to answer, other than the one that had answered last."""
    owners = [{owner}, *(each.nodes for each in probes if each.nodes)]
    return sum(len(after - before) for before, after in pairwise(owners))
