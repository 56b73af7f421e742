"""A cable with delay and loss between two hosts. It needs no netem, which some kernels lack."""

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from random import Random

from tests.lab.hosts import Host

TUNSETIFF = 0x400454CA
TAP_WITHOUT_HEADER = 0x1002
IDLE_SECONDS = 0.1
MAX_FRAME_BYTES = 2048


class Link:
    """`delay` is in seconds, and `loss` is a fraction. Both apply to each direction."""

    def __init__(self, delay: float = 0.0, loss: float = 0.0) -> None:
        self.delay = delay
        self.loss = loss
        self._random = Random(0)

    @contextmanager
    def between(
        self,
        one: tuple[Host, str],
        other: tuple[Host, str],
        lets_through: Callable[[bytes], bool] = lambda _: True,
    ) -> Iterator[None]:
        """Give each host an interface of that name. `lets_through` sees a frame as it arrives."""
        first = _tap(*one)
        second = _tap(*other)
        ended = threading.Event()
        far_end = {first: second, second: first}
        carrier = threading.Thread(target=self._carry, args=(far_end, lets_through, ended))
        carrier.start()
        try:
            yield
        finally:
            ended.set()
            carrier.join()
            os.close(first)
            os.close(second)

    def _carry(self, far_end, lets_through, ended) -> None:
        under_way: deque[tuple[float, int, bytes]] = deque()
        while not ended.is_set():
            wait = max(under_way[0][0] - time.monotonic(), 0) if under_way else IDLE_SECONDS
            for tap in select.select([*far_end], [], [], wait)[0]:
                frame = os.read(tap, MAX_FRAME_BYTES)
                if self._random.random() >= self.loss:
                    under_way.append((time.monotonic() + self.delay, far_end[tap], frame))
            while under_way and under_way[0][0] <= time.monotonic():
                _, tap, frame = under_way.popleft()
                if lets_through(frame):
                    with suppress(OSError):  # The interface is still down.
                        os.write(tap, frame)


def _tap(host: Host, name: str) -> int:
    def make() -> int:
        tap = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
        return tap

    return host.call(make)
