"""The disturbances of a site. Each measures what it really did."""

import statistics
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from enum import Enum
from functools import partial

from attrs import frozen

from tests.disturbed.disks import stall
from tests.disturbed.hubs import Hubs
from tests.disturbed.links import LOSS_PERCENT
from tests.disturbed.probes import (
    REORDER_SECONDS,
    Pinger,
    Probe,
    Probing,
    round_trips,
    silent_seconds,
)
from tests.lab import faults
from tests.lab.machines.base import Machine
from tests.lab.moves import Fault

MARGIN_SECONDS = 2 * REORDER_SECONDS
"""A link is probed for this much longer than it is disturbed."""


class Target(Enum):
    LEADER = "the leader"
    FOLLOWER = "a follower"
    OTHER_FOLLOWER = "the other follower"
    FOLLOWERS = "both followers"
    ALL = "all nodes"

    def nodes(self, hubs: Hubs) -> list[Machine]:
        first, second = hubs.site.others(hubs.owner)
        return {
            Target.LEADER: [hubs.owner],
            Target.FOLLOWER: [first],
            Target.OTHER_FOLLOWER: [second],
            Target.FOLLOWERS: [first, second],
            Target.ALL: hubs.site.machines,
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
    def apply(self, hubs: Hubs) -> Effect:
        """Disturb the site, and return when that is over."""

    @property
    def _duration(self) -> str:
        return f"{self.seconds * 1000:.0f} ms" if self.seconds < 1 else f"{self.seconds:.3g} s"


class Cut(Disturbance):
    def __str__(self) -> str:
        return f"{self.target.value} cut off for {self._duration}"

    def apply(self, hubs: Hubs) -> Effect:
        nodes = self.target.nodes(hubs)

        def cut() -> None:
            with faults.partition(*nodes, seconds=self.seconds):
                time.sleep(self.seconds)

        probes, ended = _probe_link(hubs, nodes[0], cut)
        return Effect(silent_seconds(probes), ended)


@frozen
class Loss(Disturbance):
    """Loss in each direction of all links, whatever the target."""

    round_trip: float = 0.0

    def __str__(self) -> str:
        delay = f"{self.round_trip * 1000:.0f} ms round trip with " if self.round_trip else ""
        return f"{delay}{LOSS_PERCENT} % loss for {self._duration}"

    def apply(self, hubs: Hubs) -> Effect:
        degrade = partial(hubs.links.degrade, self.seconds, self.round_trip)
        probes, ended = _probe_link(hubs, hubs.owner, degrade)
        times = round_trips(probes)
        one_way_loss = 1 - (len(times) / len(probes)) ** 0.5
        delay = f"{statistics.median(times) * 1000:.0f} ms, at worst {max(times) * 1000:.0f} ms"
        return Effect(self.seconds, ended, f", {one_way_loss:.1%} loss, round trip {delay}")


class Stall(Disturbance):
    def __str__(self) -> str:
        return f"disks of {self.target.value} stalled for {self._duration}"

    def apply(self, hubs: Hubs) -> Effect:
        hung = stall([node.disk for node in self.target.nodes(hubs)], self.seconds)
        return Effect(hung, time.time())


@frozen
class NodeFault(Disturbance):
    """One of the lab's `faults`, on each of the target's nodes."""

    fault: Fault

    def __str__(self) -> str:
        return f"{self.fault.__name__} of {self.target.value} for {self._duration}"

    def apply(self, hubs: Hubs) -> Effect:
        began = time.time()
        with ExitStack() as stack:
            for node in self.target.nodes(hubs):
                stack.enter_context(self.fault(node))
            time.sleep(self.seconds)
        return Effect(time.time() - began, time.time())


def _probe_link(
    hubs: Hubs, node: Machine, disturb: Callable[[], None]
) -> tuple[list[Probe], float]:
    """Return the probes from `node` to another during `disturb`, and the time of its end."""
    pinger = Pinger(node.host, hubs.site.others(node)[0].ip)
    with Probing(pinger):
        disturb()
        ended = time.time()
        time.sleep(MARGIN_SECONDS)
        return pinger.take(), ended
