"""The disturbances of a site. Each measures what it really did."""

from __future__ import annotations

import os
import signal
import statistics
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum
from functools import partial

from attrs import frozen

from tests.disturbed.disks import stall
from tests.disturbed.links import LOSS_PERCENT
from tests.disturbed.probes import (
    REORDER_SECONDS,
    Pinger,
    Probe,
    Probing,
    round_trips,
    silent_seconds,
)
from tests.disturbed.site import ADDRESSES, NODES, NefiaSite, Site
from tests.end_to_end.gateways import signal_all

MARGIN_SECONDS = 2 * REORDER_SECONDS
"""A link is probed for this much longer than it is disturbed."""


class Target(Enum):
    LEADER = "the leader"
    FOLLOWER = "a follower"
    OTHER_FOLLOWER = "the other follower"
    FOLLOWERS = "both followers"
    ALL = "all nodes"

    def nodes(self, site: Site) -> list[int]:
        first, second = (node for node in NODES if node != site.owner)
        return {
            Target.LEADER: [site.owner],
            Target.FOLLOWER: [first],
            Target.OTHER_FOLLOWER: [second],
            Target.FOLLOWERS: [first, second],
            Target.ALL: [*NODES],
        }[self]


@frozen
class Effect:
    """What a disturbance did, as measured. `ended` is a Unix time."""

    seconds: float
    ended: float
    details: str = ""

    def __str__(self) -> str:
        return f"{self.seconds:.2f} s{self.details}"


@frozen
class Disturbance(ABC):
    target: Target
    seconds: float

    @abstractmethod
    def apply(self, site: Site) -> Effect:
        """Disturb the site, and return when that is over."""

    @property
    def _duration(self) -> str:
        return f"{self.seconds * 1000:.0f} ms" if self.seconds < 1 else f"{self.seconds:.3g} s"


class Cut(Disturbance):
    def __str__(self) -> str:
        return f"{self.target.value} cut off for {self._duration}"

    def apply(self, site: Site) -> Effect:
        nodes = self.target.nodes(site)
        probes, ended = _probe_link(site, nodes[0], partial(site.links.cut, nodes, self.seconds))
        return Effect(silent_seconds(probes), ended)


@frozen
class Loss(Disturbance):
    """Loss in each direction of all links, whatever the target."""

    round_trip: float = 0.0

    def __str__(self) -> str:
        delay = f"{self.round_trip * 1000:.0f} ms round trip with " if self.round_trip else ""
        return f"{delay}{LOSS_PERCENT} % loss for {self._duration}"

    def apply(self, site: Site) -> Effect:
        degrade = partial(site.links.degrade, self.seconds, self.round_trip)
        probes, ended = _probe_link(site, site.owner, degrade)
        times = round_trips(probes)
        one_way_loss = 1 - (len(times) / len(probes)) ** 0.5
        delay = f"{statistics.median(times) * 1000:.0f} ms, at worst {max(times) * 1000:.0f} ms"
        return Effect(self.seconds, ended, f", {one_way_loss:.1%} loss, round trip {delay}")


class Stall(Disturbance):
    def __str__(self) -> str:
        return f"disks of {self.target.value} stalled for {self._duration}"

    def apply(self, site: Site) -> Effect:
        hung = stall([site.disks[node] for node in self.target.nodes(site)], self.seconds)
        return Effect(hung, time.time())


class Kill(Disturbance):
    def __str__(self) -> str:
        return f"daemon of {self.target.value} killed, and started after {self._duration}"

    def apply(self, site: NefiaSite) -> Effect:
        began, daemons = time.time(), [site.daemons[node] for node in self.target.nodes(site)]
        for daemon in daemons:
            daemon.kill()
        time.sleep(self.seconds)
        for daemon in daemons:
            daemon.start()
        return Effect(time.time() - began, time.time())


@frozen
class Freeze(Disturbance):
    """SIGSTOP for the daemon, or with `is_total` for all processes of its host."""

    is_total: bool = False

    def __str__(self) -> str:
        what = "all processes" if self.is_total else "daemon"
        return f"{what} of {self.target.value} frozen for {self._duration}"

    def apply(self, site: NefiaSite) -> Effect:
        began = time.time()
        try:
            self._signal(site, signal.SIGSTOP)
            time.sleep(self.seconds)
        finally:
            self._signal(site, signal.SIGCONT)
        return Effect(time.time() - began, time.time())

    def _signal(self, site: NefiaSite, number: signal.Signals) -> None:
        for node in self.target.nodes(site):
            if self.is_total:
                signal_all(site.hosts[node], number)
            else:
                os.kill(site.daemons[node].pid, number)


def _probe_link(site: Site, node: int, disturb: Callable[[], None]) -> tuple[list[Probe], float]:
    """Return the probes from `node` to another during `disturb`, and the time of its end."""
    pinger = Pinger(site.hosts[node], ADDRESSES[node - 1])
    with Probing(pinger):
        disturb()
        ended = time.time()
        time.sleep(MARGIN_SECONDS)
        return pinger.take(), ended
