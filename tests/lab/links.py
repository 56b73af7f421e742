"""A cable with a delay between two test hosts, for kernels that lack netem."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from tests.hosts import Host

TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
IDLE_SECONDS = 0.1


def _tap(host: Host, name: str) -> int:
    def make() -> int:
        host.move_thread_here()
        tap = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
        return tap

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(make).result()


@contextmanager
def delay_line(one: tuple[Host, str], other: tuple[Host, str], seconds: float) -> Iterator[None]:
    """Give each host a link of that name. A frame takes `seconds` from one to the other."""
    first, second = _tap(*one), _tap(*other)
    far_end = {first: second, second: first}
    ended = threading.Event()

    def carry() -> None:
        frames: deque[tuple[float, int, bytes]] = deque()
        while not ended.is_set():
            wait = max(frames[0][0] - time.monotonic(), 0) if frames else IDLE_SECONDS
            for tap in select.select([*far_end], [], [], wait)[0]:
                frames.append((time.monotonic() + seconds, far_end[tap], os.read(tap, 2048)))
            while frames and frames[0][0] <= time.monotonic():
                with suppress(OSError):  # The link is still down.
                    os.write(*frames.popleft()[1:])

    carrier = threading.Thread(target=carry)
    carrier.start()
    try:
        yield
    finally:
        ended.set()
        carrier.join()
        for tap in far_end:
            os.close(tap)
