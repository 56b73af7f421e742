"""The routes into a tunnel: added as wg-quick adds them, and put back when they disappear."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import structlog

from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, network_text
from nefia.services.tunnel.execute import Execute
from nefia.state.tunnels.validation import is_host, span_of

_FAMILIES = {False: ("-4", "0.0.0.0/0", 32), True: ("-6", "::/0", 128)}
"""By whether it is IPv6: the option of ip, the default route, and the length of an address."""

_log = structlog.get_logger("nefia.services")


def routed_networks(hub: TunnelFile, peers: Iterable[WireguardPeer]) -> set[str]:
    """What wg-quick would route into the interface, but for a default route of its own making."""
    if hub.table == "off":
        return set()
    networks = {network for peer in peers for network in peer.networks}
    if hub.table != "auto":
        return networks
    for first, last in map(span_of, map(network_text, hub.addresses)):
        networks = {it for it in networks if span_of(it)[0] < first or span_of(it)[1] > last}
    return networks - {"0.0.0.0/0", "::/0"}


class Routes:
    """The routes of one link, for as long as it is up. One task uses it at a time."""

    def __init__(self, interface: str, hub: TunnelFile, run: Execute) -> None:
        self._interface = interface
        self._addresses = hub.addresses
        self._run = run
        self._of_peers = _Table(interface, "main" if hub.table == "auto" else hub.table, run)
        self._of_addresses = _Table(interface, "main", run)
        self._of_addresses.assume(n for n in map(network_text, hub.addresses) if not is_host(n))

    @property
    def missing(self) -> set[str]:
        """The networks whose routes ip has refused. They are tried again."""
        return self._of_peers.missing | self._of_addresses.missing

    async def route(self, networks: Collection[str]) -> None:
        """Route these networks of peers, and no others."""
        await self._of_peers.route(networks)

    async def accept_changes(self) -> None:
        """A route that PostUp has deleted, or moved elsewhere, is meant to stay that way."""
        for table in (self._of_peers, self._of_addresses):
            await table.accept_changes()

    async def restore(self) -> None:
        """Put back what somebody has deleted. Raises OSError."""
        tables = (self._of_addresses, self._of_peers)
        if any([await table.has_lost_routes() for table in tables]):
            # Deleting an address takes routes with it.
            lines = [
                f"address replace {address} dev {self._interface}\n"
                for address in self._addresses
                if network_text(address) not in self._of_addresses.left_to_hooks
            ]
            await self._run(("ip", "-batch", "-"), "".join(lines))
        for table in tables:
            await table.retry()


class _Table:
    """Some routes into one link, in one routing table."""

    def __init__(self, interface: str, name: str, run: Execute) -> None:
        self._interface = interface
        self._where = ("dev", interface, "table", name)
        self._run = run
        self._wanted: set[str] = set()
        self._present: set[str] = set()
        self.left_to_hooks: set[str] = set()

    @property
    def missing(self) -> set[str]:
        return self._wanted - self._present

    def assume(self, networks: Iterable[str]) -> None:
        """The kernel has added these by itself."""
        self._wanted = self._present = {*networks}

    async def route(self, networks: Collection[str]) -> None:
        """A route that is refused costs the other peers nothing."""
        wanted, known_missing = {*networks} - self.left_to_hooks, self.missing
        lines = [
            f"route {verb} {network} {' '.join(self._where)}\n"
            for verb, due in (("del", self._present - wanted), ("add", wanted - self._present))
            for network in sorted(due)
        ]
        try:
            if lines:
                await self._run(("ip", "-force", "-batch", "-"), "".join(lines))
            self._present = wanted
        except OSError as error:
            self._present = await self._in_kernel(self._present | wanted)
            if wanted - self._present - known_missing:
                _log.warning("routes_not_set", interface=self._interface, error=str(error))
        self._wanted = wanted

    async def accept_changes(self) -> None:
        self.left_to_hooks = self._present - await self._in_kernel(self._present)
        self._wanted = self._wanted - self.left_to_hooks
        self._present = self._present - self.left_to_hooks

    async def has_lost_routes(self) -> bool:
        lost = self._present - await self._in_kernel(self._present)
        if lost:
            _log.warning("routes_lost", interface=self._interface, count=len(lost), first=min(lost))
            self._present = self._present - lost
        return bool(lost)

    async def retry(self) -> None:
        if self.missing:
            self._present = await self._in_kernel(self._wanted)
            await self.route(self._wanted)

    async def _in_kernel(self, networks: Collection[str]) -> set[str]:
        """Those of `networks` that have a route."""
        found = set()
        for is_ipv6 in {":" in network for network in networks}:
            family, default, bits = _FAMILIES[is_ipv6]
            show = ("ip", family, "-oneline", "route", "show", *self._where)
            try:
                lines = (await self._run(show, "")).splitlines()
            except OSError as error:
                if "table" not in str(error):
                    raise
                continue  # A table without routes does not exist.
            for line in lines:
                network = line.partition(" ")[0].replace("default", default)
                found.add(network if "/" in network else f"{network}/{bits}")
        return found.intersection(networks)
