"""A tunnel, as its supervisor sees it: the guard brings its link up, and this gives it peers."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from heapq import nlargest
from operator import attrgetter
from typing import Any, TypeVar

import structlog
import trio
from attrs import evolve

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.keys import listed
from nefia.config.services import WireguardConfig
from nefia.config.wg_quick import Hub, read_hub
from nefia.services.interface import Service, Tenure
from nefia.services.tunnel.admission import Admission, Register, admit
from nefia.services.tunnel.device import Device, Execute, PeerFigures, execute
from nefia.services.tunnel.endpoints import remember, usable
from nefia.services.tunnel.shared import SharedState

POLL_SECONDS = 3.0
HEED_SECONDS = 0.2
"""Between looks at the replicated state, which may change a thousand times a second."""
CONNECTED_SECONDS = 180
"""A session ends so long after its handshake (WireGuard paper, 6.1: Reject-After-Time)."""
PATIENCE_SECONDS = 5.0
"""With wg, and with the disk that has the tunnel's file."""
MAX_READS = 2
"""Threads that may wait for that file."""
MAX_SHOWN_PEERS = 100

T = TypeVar("T")

_log = structlog.get_logger("nefia.services")


class Tunnel:
    """Implements `Service` around the guard's. Peers are watched while the tunnel runs."""

    _hub: Hub
    """The file, as it was taken up. This and `_device` are there from the first start on."""
    _device: Device

    def __init__(
        self, inner: Service, shared: SharedState, clock: NodeClock, run: Execute = execute
    ) -> None:
        assert isinstance(inner.config, WireguardConfig)
        self.config: WireguardConfig = inner.config
        self._inner = inner
        self._first_endpoint = self.config.endpoint
        self.shared = shared
        self._clock = clock
        self._run = run
        self._reads = trio.CapacityLimiter(MAX_READS)
        self._turn = trio.Lock()
        self.figures: Mapping[str, PeerFigures] = {}
        """By public key, as last read."""
        self._term = 0
        """In which it was brought up; 0 once it has been stopped."""
        self._admission = Admission()
        self._admitted_by: tuple[Hub, Register] | None = None
        self._trouble = ""
        self._has_warned = False

    async def start(self, tenure: Tenure) -> None:
        """`tenure.memory` is where peers were last heard, by public key."""
        config, self.figures, self._term, self._trouble = self.config, {}, 0, ""
        try:
            hub = self._hub = await self._read()
            await self._inner.start(tenure)
            async with self._turn:
                self._device = Device(config.interface, hub, math.ceil(config.keepalive), self._run)
                self._term = tenure.term
                await self._give(hub, (), usable(tenure.memory))
        except (OSError, ValueError) as error:
            raise self._failure("did not start", error) from None

    async def failed(self) -> ServiceFailed:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            nursery.start_soon(self._heed)
            failure = await self._inner.failed()
            nursery.cancel_scope.cancel()
        return failure

    async def _watch(self) -> None:
        """That also undoes what others do to the peers: a `wg syncconf` of the file, out of habit,
        would let in those that were removed."""
        while True:
            if await self.align():
                await remember(self.shared, self.figures.values())
            await sleep(self._clock, POLL_SECONDS)
            self._warn_once()

    async def _heed(self) -> None:
        """What nobody waits for: peers expire, and come by changes whose client has gone."""
        seen = self.shared.register()
        while True:
            while seen == (now := self.shared.register()):
                await self.shared.applied()
                await sleep(self._clock, HEED_SECONDS)
            seen = now
            if self._admitted_by != (self._hub, now):
                await self.align()

    @property
    def is_up(self) -> bool:
        return self.shared.leads_in(self._term)

    async def align(self) -> bool:
        """Give the hub the peers that it should have now. False if it is not up, or wg fails."""
        if not self.is_up:
            return False
        try:
            await self._within_time(self._align)
        except OSError as error:
            if not self._trouble:
                _log.error("peers_not_set", service=self.config.name, error=str(error))
            self._trouble = f"its peers cannot be set: {error}"
            return False
        self._trouble = ""
        return True

    async def _align(self) -> None:
        async with self._turn:
            self.figures = await self._device.figures()
            await self._give(self._hub, self.figures, {})

    async def file(self) -> Hub:
        """As the hub has taken it up, or else as it is. Raises ServiceFailed."""
        try:
            return self._hub if self.is_up else await self._within_time(self._read)
        except (OSError, ValueError) as error:
            raise self._failure("cannot use its file", error) from None

    def _warn_once(self) -> None:
        # Absent until the guard has been asked.
        if self._inner.status().get("lease_in_kernel") is False and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "no_lease_in_kernel",
                service=self.config.name,
                hint="with the daemon and its guard frozen together, the tunnel would speak on; "
                "have the kernel module nf_tables loaded",
            )

    async def stop(self, reason: str) -> None:
        self._term = 0
        await self._inner.stop(reason)

    def fence(self) -> None:
        self._term = 0
        self._inner.fence()

    def take(self, config: ServiceConfig) -> None:
        assert isinstance(config, WireguardConfig)
        self.config = config
        # What clients are told needs no restart.
        self._inner.take(evolve(config, endpoint=self._first_endpoint))

    async def reload(self) -> None:
        """Take up the file's peers and key. Where that fails, those of before count."""
        await self._inner.reload()
        try:
            await self._within_time(self._take_up)
        except (OSError, ValueError) as error:
            raise self._failure("was not reloaded", error) from None

    async def _take_up(self) -> None:
        hub = await self._read()
        async with self._turn:
            await self._give(hub, await self._device.figures(), {})
            if hub.private_key not in ("", self._hub.private_key):
                await self._device.set_key(hub.private_key)
            self._hub = hub

    async def _give(self, hub: Hub, present: Iterable[str], known: Mapping[str, str]) -> None:
        by = hub, self.shared.register()
        if by != self._admitted_by:
            admission = await trio.to_thread.run_sync(
                admit, self.config.name, *by, abandon_on_cancel=True
            )
            self._admission, self._admitted_by = admission, by
        await self._device.set_peers(self._admission.peers, present, known)

    async def _read(self) -> Hub:
        """Raises OSError and ValueError. In a thread, since a disk may hang."""
        return await trio.to_thread.run_sync(
            read_hub, self.config.config, abandon_on_cancel=True, limiter=self._reads
        )

    async def _within_time(self, do: Callable[[], Awaitable[T]]) -> T:
        """Raises TimeoutError, which is an OSError."""
        with self._clock.deadline_scope(self._clock.now() + PATIENCE_SECONDS):
            return await do()
        raise TimeoutError(f"wg or the disk has not answered for {PATIENCE_SECONDS:g} s")

    def _failure(self, what: str, error: Exception) -> ServiceFailed:
        return ServiceFailed(f"{self.config.name} {what}: {self.config.config}: {error}")

    def status(self) -> dict[str, Any]:
        """Peers as last read, those with the newest handshake first."""
        admitted, name = self._admission, self.config.name
        peers = [each for key, each in self.figures.items() if key in admitted.peers]
        newest = nlargest(MAX_SHOWN_PEERS, peers, attrgetter("latest_handshake"))
        since = time.time() - CONNECTED_SECONDS
        shown = self._inner.status() | {
            "peer_count": len(admitted.peers),
            "connected_count": sum([each.latest_handshake > since for each in peers]),
            "peers": [{"name": admitted.peers[p.public_key].name} | p.to_json() for p in newest],
        }
        if troubles := [*filter(None, (self._trouble, *admitted.troubles))]:
            shown["warning"] = f"{name}: {listed(troubles)}; see nefia tunnel list"
        if admitted.barred:
            shown["note"] = (
                f"{self.config.config} still names {listed(admitted.barred)}: removed or expired, "
                "and let in by no hub"
            )
        return shown
