"""The leader's side of copying a running tunnel's open connections to the standbys.

A `Tracker` reads the kernel's conntrack events into a `Ledger`, which decides what is copied. For
each standby, a `Feed` sends the ledger's changes. `Serving` runs these parts, and reports their
problems in status.

If the conntrack table is filling up, the members could soon not connect to each other. A *refusal*
then keeps the busiest devices, or all devices, from opening more connections.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from functools import partial
from typing import Protocol

import structlog
import trio

from nefia.api.remarks import Remark, gateways
from nefia.api.services import StandbyCopy
from nefia.base.clock import NodeClock, tick
from nefia.base.text import listed
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import Path
from nefia.hub.connections.copy import Batch, Receipt
from nefia.hub.connections.feed import Feed
from nefia.hub.connections.kernel import Kernel, own_networks
from nefia.hub.connections.ledger import Caps, Ledger, Refusal
from nefia.hub.connections.tracker import Tracker
from nefia.hub.link.route_watch import RouteWatch

POLL_SECONDS = 1.0
"""How often the members and the caps are looked at."""
BEHIND_SECONDS = 10.0
"""Status warns of a copy that has not been current for this long."""
REFUSAL_SECONDS = 5.0
"""A refusal is lifted at most this often, since each change is a commit to nftables."""
MAX_REFUSED_NETWORKS = 256
_EVERYTHING = ("0.0.0.0/0", "::/0")

_log = structlog.get_logger("nefia.services")


class Surroundings(Protocol):
    """What a tunnel's connections need of their node. `replication.Replication` provides it."""

    clock: NodeClock
    kernel: Kernel
    streams: Iterator[int]

    def caps(self) -> Caps: ...

    def standbys(self) -> set[str]:
        """Return the other members that may lead."""

    def can_receive(self, node_id: str) -> bool:
        """Tell whether a member is connected, and runs a version that takes copies."""

    async def send(self, node_id: str, batch: Batch) -> Receipt:
        """Raises NefiaError."""

    def update_table(self) -> trio.Event:
        """Have the nftables table brought up to date. The event is set when that was tried."""


class Serving:
    """Lasts from a tunnel's start to its end, or until replication is turned off."""

    def __init__(self, service: str, term: int, node: Surroundings) -> None:
        self.term = term
        self.ledger = Ledger(node.caps(), self._note)
        self.tracker = Tracker(self.ledger, node.kernel, node.clock, self._after_round)
        self.scope = trio.CancelScope()
        """Cancel it to end `run`."""
        self.is_stopping = False
        self._service = service
        self._node = node
        self._clock = node.clock
        self._feeds: dict[str, Feed] = {}
        self._feed_scopes: dict[str, trio.CancelScope] = {}
        self._has_begun = trio.Event()
        """Set by `run`, which begins up to half a second after the tunnel's start."""
        self._refusal = Refusal()
        self._refused_at = -math.inf
        self._moving: frozenset[bytes] | None = None
        """The moving addresses for which the ledger's `own_networks` were found."""

    async def run(self, goes_on: Callable[[], bool]) -> None:
        """Return once `goes_on` is false, since the guard may end a tunnel without a call."""
        with self.scope, closing(RouteWatch()) as routes:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.tracker.run)
                while self.is_stopping or goes_on():
                    self._follow_members(nursery)
                    self._has_begun.set()
                    if self.ledger.tracked or self._refusal != Refusal():
                        self.ledger.caps = self._node.caps()
                        await self.tracker.read_events()
                    if self.ledger.needs_own_networks:
                        await self._follow_networks(routes)
                    await tick(self._clock, POLL_SECONDS)
                nursery.cancel_scope.cancel()

    async def flush(self, *, probe: bool) -> None:
        """Wait until each standby that works has all that the kernel has reported."""
        await self._has_begun.wait()
        await self.tracker.read_events()
        async with trio.open_nursery() as nursery:
            for feed in self._feeds.values():
                nursery.start_soon(partial(feed.flush, probe=probe))

    def warn_of_gaps(self) -> None:
        """Log each connected standby whose copy is not current. Call it after the last `flush`."""
        for node_id in filter(self._node.can_receive, sorted(self._node.standbys())):
            feed = self._feeds.get(node_id)
            if feed is None or math.isfinite(feed.behind_since):
                error = self.tracker.error or (feed and feed.error)
                _log.warning(
                    "connections_not_handed_over",
                    service=self._service,
                    peer=node_id,
                    reason=error or "the time has run out",
                )

    def refused_networks(self, peers: Mapping[str, WireguardPeer]) -> list[str]:
        if self._refusal.of_all:
            return [*_EVERYTHING]
        networks = (
            it for key in self._refusal.devices & peers.keys() for it in peers[key].networks
        )
        return sorted(networks)[:MAX_REFUSED_NETWORKS]

    def copies(self) -> tuple[StandbyCopy, ...]:
        return tuple(feed.status(node_id) for node_id, feed in sorted(self._feeds.items()))

    def remarks(self, peers: Mapping[str, WireguardPeer]) -> Iterator[Remark]:
        def names(keys: frozenset[str] | list[str]) -> str:
            return listed(sorted(peers[key].name for key in keys if key in peers))

        service = self._service
        ledger = self.ledger
        if self.tracker.error:
            yield gateways.ConnectionsAtRisk(service, self.tracker.error)
            return
        for node_id, feed in sorted(self._feeds.items()):
            is_late = self._clock.now() > feed.behind_since + BEHIND_SECONDS
            if is_late and self._node.can_receive(node_id):  # Status has other words for the rest.
                cause = feed.error or "the connections change faster than they can be copied"
                yield gateways.ConnectionCopyBehind(service, node_id, cause)
        lacking = max((feed.lacking for feed in self._feeds.values()), default=0)
        if count := ledger.waiting_count + lacking:
            yield gateways.ConnectionsOverCap(service, count, names(ledger.devices_at_cap))
        if self._refusal != Refusal():
            who = "all devices" if self._refusal.of_all else names(self._refusal.devices)
            yield gateways.ConnectionsRefused(service, who)

    def _follow_members(self, nursery: trio.Nursery) -> None:
        standbys = self._node.standbys()
        for gone in self._feeds.keys() - standbys:
            del self._feeds[gone]
            self._feed_scopes.pop(gone).cancel()
        for node_id in sorted(standbys - self._feeds.keys()):
            send = partial(self._node.send, node_id)
            feed = Feed(
                self._service, self.term, self._node.streams, self.tracker, send, self._clock
            )
            self._feeds[node_id] = feed
            self._feed_scopes[node_id] = trio.CancelScope()
            nursery.start_soon(_run_in, self._feed_scopes[node_id], feed)

    async def _follow_networks(self, routes: RouteWatch) -> None:
        """Docker makes a network for each Compose project that starts, and each brings a route."""
        moving = self.ledger.moving
        if not routes.take_change() and moving == self._moving:
            return
        try:
            networks = await trio.to_thread.run_sync(own_networks, moving, abandon_on_cancel=True)
        except OSError:
            routes.close()  # The next poll looks again.
            return
        self._moving = moving
        if networks != self.ledger.own_networks:
            self.ledger.own_networks = networks
            self.tracker.read_again()

    def _note(self, path: Path) -> None:
        for feed in self._feeds.values():
            feed.note(path)

    def _after_round(self) -> None:
        for feed in self._feeds.values():
            feed.wake()
        if len(self.ledger.tracked) > self.ledger.caps.device or self._refusal != Refusal():
            self._refuse(self.ledger.refusal(conntrack.entry_count(), conntrack.capacity()))

    def _refuse(self, wanted: Refusal) -> None:
        present = self._refusal
        now = self._clock.now()
        if now < self._refused_at + REFUSAL_SECONDS:
            wanted = Refusal(wanted.devices | present.devices, wanted.of_all or present.of_all)
        if wanted != present:
            self._refusal = wanted
            self._refused_at = now
            self._node.update_table()


async def _run_in(scope: trio.CancelScope, feed: Feed) -> None:
    with scope:
        await feed.run()
