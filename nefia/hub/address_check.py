"""The eligibility check that a tunnel's link could get its addresses on this machine.

Suppose that the tunnel's file has an IPv6 address, and a standby has IPv6 turned off. The start
there would fail, and leave the VPN down for IPv4 too. So a standby tries each of the tunnel's IP
versions on a scratch link. It takes no real address, route, port or key, and runs no hook.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import trio

from nefia.base.clock import NodeClock
from nefia.base.errors import ServiceFailed
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.hubs import tunnels_of
from nefia.linux.ip_versions import NEW_LINKS, why_new_link_refuses, why_no_ipv6
from nefia.node.node import Node
from nefia.services.checks.eligibility import Condition
from nefia.services.virtual_ip.interfaces import ip_versions_on

INTERVAL_SECONDS = 3.0
FAILURES = 1
SUCCESSES = 1
TRIAL_SECONDS = 600.0
"""The pause between trials while the settings stay the same. A new link wakes udev and each
network manager, and its deletion holds the kernel's network lock, which a takeover needs."""


class _Trial(NamedTuple):
    by_settings: str
    """What the settings for new links said at the time."""
    at: float
    refusal: str


_NOT_TRIED = _Trial("", -math.inf, "")


class AddressCheck:
    def __init__(self, node: Node, clock: NodeClock) -> None:
        self._node = node
        self._clock = clock
        self._trials: dict[int, _Trial] = {}
        """The last trial of each IP version."""
        self._thread = trio.CapacityLimiter(1)

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterator[Condition]:
        for each in services:
            if isinstance(each, WireguardConfig):
                ask = partial(self._ask, each, services)
                yield Condition("addresses", each.name, ask, INTERVAL_SECONDS, FAILURES, SUCCESSES)

    async def _ask(self, config: WireguardConfig, services: Sequence[ServiceConfig]) -> str:
        await trio.lowlevel.checkpoint()
        tunnel = tunnels_of(self._node).get(config.name)
        if tunnel is None or tunnel.is_up:
            return ""
        try:
            file = tunnel.last_file or await tunnel.file()
        except ServiceFailed:
            return ""  # The check of the files reports that.
        for version in ip_versions(config, file, services):
            if refusal := await self._refusal(version):
                return clause(config, version, refusal)
        return ""

    async def _refusal(self, version: int) -> str:
        by_settings = why_no_ipv6(NEW_LINKS) if version == 6 else ""
        now = self._clock.now()
        last = self._trials.get(version, _NOT_TRIED)
        # A refusal that no setting explains may be a passing one, so it is tried again each time.
        still_holds = last.by_settings == by_settings == last.refusal
        if still_holds and now < last.at + TRIAL_SECONDS:
            return last.refusal
        refusal = await trio.to_thread.run_sync(
            why_new_link_refuses, version, abandon_on_cancel=True, limiter=self._thread
        )
        self._trials[version] = _Trial(by_settings, now, refusal)
        return refusal


def ip_versions(
    config: WireguardConfig, file: TunnelFile, services: Iterable[ServiceConfig]
) -> list[int]:
    """Return the IP versions of the tunnel's addresses, and of the virtual IPs on its link."""
    versions: set[int] = {each.version for each in file.addresses}
    return sorted(versions | ip_versions_on(config.interface, services))


def clause(config: WireguardConfig, version: int, refusal: str) -> str:
    return f"{config.interface} could not get its IPv{version} address: {refusal}"
