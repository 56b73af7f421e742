"""A tunnel, as its supervisor sees it: the guard brings its link up, and this gives it peers."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from heapq import nlargest
from operator import attrgetter
from typing import Any, TypeVar

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.services import WireguardConfig
from nefia.config.wg_quick import Hub, read_hub
from nefia.services.interface import Service, Tenure
from nefia.services.tunnel.device import Device, Execute, PeerFigures, execute
from nefia.services.tunnel.endpoints import EndpointMemory, remember, usable

POLL_SECONDS = 3.0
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
        self, inner: Service, memory: EndpointMemory, clock: NodeClock, run: Execute = execute
    ) -> None:
        assert isinstance(inner.config, WireguardConfig)
        self.config: WireguardConfig = inner.config
        self._inner = inner
        self._memory = memory
        self._clock = clock
        self._run = run
        self._reads = trio.CapacityLimiter(MAX_READS)
        self._turn = trio.Lock()
        self._figures: Mapping[str, PeerFigures] = {}
        self._has_warned = False

    async def start(self, tenure: Tenure) -> None:
        """`tenure.memory` is where peers were last heard, by public key."""
        config, self._figures = self.config, {}
        try:
            hub = self._hub = await self._read()
            await self._inner.start(tenure)
            async with self._turn:
                self._device = Device(config.interface, hub, math.ceil(config.keepalive), self._run)
                await self._give(hub, (), usable(tenure.memory))
        except (OSError, ValueError) as error:
            raise self._failure("did not start", error) from None

    async def failed(self) -> ServiceFailed:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            failure = await self._inner.failed()
            nursery.cancel_scope.cancel()
        return failure

    async def _watch(self) -> None:
        while True:
            with suppress(OSError):
                self._figures = await self._within_time(self._device.figures)
                await remember(self._memory, self._figures.values())
            await sleep(self._clock, POLL_SECONDS)
            self._warn_once()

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
        await self._inner.stop(reason)

    def fence(self) -> None:
        self._inner.fence()

    def take(self, config: ServiceConfig) -> None:
        assert isinstance(config, WireguardConfig)
        self.config = config
        self._inner.take(config)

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
        wanted = {peer.public_key: peer for peer in hub.peers}
        await self._device.set_peers(wanted, present, known)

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
        newest = nlargest(MAX_SHOWN_PEERS, self._figures.values(), attrgetter("latest_handshake"))
        return self._inner.status() | {
            "peer_count": len(self._figures),
            "peers": [peer.to_json() for peer in newest],
        }
