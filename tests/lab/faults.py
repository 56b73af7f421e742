"""What can happen to a site's hub. A fault lasts for a `with` block, and is then repaired.

Each yields the time at which it began, on the monotonic clock.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.lab.site import Site
from tests.waiting import LIMIT_SECONDS


@contextmanager
def kill(site: Site) -> Iterator[float]:
    """The daemon gets SIGKILL. Its guard lives, and removes the services."""
    hub = site.hub()
    began = time.monotonic()
    hub.kill()
    yield began
    hub.start()
    site.settle()


@contextmanager
def power_loss(site: Site) -> Iterator[float]:
    """The machine's cable goes dead, and all its processes end."""
    hub = site.hub()
    site.unplug(hub)
    began = time.monotonic()
    hub.lose_power()
    yield began
    site.boot(hub)
    hub.start()
    site.settle()


@contextmanager
def switchover(site: Site) -> Iterator[float]:
    """An operator asks for a switchover. The block does not wait for the answer."""
    hub = site.hub()
    with ThreadPoolExecutor(1) as operator:
        request = operator.submit(hub.call, "transfer_leader", LIMIT_SECONDS)
        yield time.monotonic()
        request.result()
    site.settle()


FAULTS = {"kill": kill, "power-loss": power_loss, "switchover": switchover}
