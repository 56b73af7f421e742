"""Notices a link that has a tunnel's name, but belongs to somebody else.

A standby may have a `wg0` of its own, for a backup VPN. The hub's `wg0` could not start there, so
the node is not eligible to lead. And the hub's rules must not apply to that *foreign* link.
"""

from collections.abc import Iterator, Sequence
from functools import partial

import trio

from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.guard.kinds import link_owner
from nefia.hub.link.device import link_index
from nefia.services.checks.eligibility import Condition

INTERVAL_SECONDS = 3.0
FAILURES = 1
SUCCESSES = 1
MAX_THREADS = 2
"""The most threads that wait for the kernel or a disk at a time."""


class ForeignLinks:
    """What a node has last found out about the links with its tunnels' names."""

    def __init__(self) -> None:
        self._indexes: dict[str, int] = {}
        """The interface index of each foreign link, by name. A new link gets a new index."""
        self._started: dict[str, int | None] = {}
        """The index of each link that this daemon has started, by name."""
        self._threads = trio.CapacityLimiter(MAX_THREADS)

    def adopt(self, interface: str) -> None:
        """Take the link that this daemon has just started for its own, whatever becomes of it."""
        self._started[interface] = link_index(interface)

    def includes(self, interface: str) -> bool:
        """Return True if the link that has this name now was found to be foreign."""
        found = self._indexes.get(interface)
        if found is None or found == self._started.get(interface):
            return False
        return found == link_index(interface)

    async def look_for(self, config: WireguardConfig) -> str:
        """Return a clause if the tunnel's name is taken, or "". Raises OSError."""
        index = link_index(config.interface)
        if index in (None, self._started.get(config.interface)):
            await trio.lowlevel.checkpoint()
            return ""
        assert index is not None
        hub = partial(link_owner.hub_in, config.config)
        is_foreign = await trio.to_thread.run_sync(
            link_owner.is_foreign, index, hub, abandon_on_cancel=True, limiter=self._threads
        )
        if not is_foreign:
            self._indexes.pop(config.interface, None)
            return ""
        self._indexes[config.interface] = index
        return f"{link_owner.name_is_taken(config.interface)}; give that link another name"

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterator[Condition]:
        for each in services:
            if isinstance(each, WireguardConfig):
                ask = partial(self._ask, each)
                yield Condition("name", each.name, ask, INTERVAL_SECONDS, FAILURES, SUCCESSES)

    async def _ask(self, config: WireguardConfig) -> str:
        try:
            return await self.look_for(config)
        except OSError:
            return ""  # The link may be the hub, so its rules stay. A start reports the error.


async def require_free_name(config: WireguardConfig) -> None:
    """Raises OSError if a foreign link has the tunnel's name."""
    if why := await ForeignLinks().look_for(config):
        raise OSError(why)
