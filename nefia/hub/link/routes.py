"""The routes into a tunnel: added as wg-quick adds them, and put back when they disappear."""

import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import NamedTuple

import structlog

from nefia.base.execute import Execute
from nefia.config.schema.services import MAIN_TABLE
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, network_text
from nefia.state.tunnels.validation import is_host, span_of

_FAMILIES = {False: ("-4", "0.0.0.0/0", 32), True: ("-6", "::/0", 128)}
"""For IPv4 (False) and IPv6 (True): ip's option, the default route, and an address's bits."""
_UNICAST = re.compile(r"(default|[0-9a-f]*[.:][0-9a-f.:/]*) ")
"""The start of an ordinary route. Others begin with their type, such as "local"."""
_TRANSIENT = re.compile(r" proto (?!boot |static )| expires ")
"""Marks a route that the kernel or a routing daemon manages, or that is meant to end."""
_TABLE = re.compile(r" table (\S+)")
_METRIC = re.compile(r" metric (\d+)")
_SELECTOR = re.compile(r" (?:from|tos) (\S+)")

_log = structlog.get_logger("nefia.services")


class _Place(NamedTuple):
    """What tells one route of a link from another."""

    table: str
    network: str
    metric: int
    selector: str
    """The source prefix or the type of service to which it is limited, or ""."""

    @classmethod
    def of(cls, network: str, line: str) -> _Place:
        """Read the rest from the route's line in `ip route show`."""
        table = _TABLE.search(line)
        metric = _METRIC.search(line)
        selector = _SELECTOR.search(line)
        return cls(
            table=table[1] if table else "main",
            network=network,
            metric=int(metric[1]) if metric else _default_metric(network),
            selector=selector[1] if selector else "",
        )

    @property
    def is_plain(self) -> bool:
        """True if it is where nefia would add a route to its network."""
        return self.metric == _default_metric(self.network) and not self.selector


def routed_networks(hub: TunnelFile, peers: Iterable[WireguardPeer]) -> set[str]:
    """Return the networks that wg-quick would route into the interface."""
    return {*filter(route_test(hub), (network for peer in peers for network in peer.networks))}


def route_test(hub: TunnelFile) -> Callable[[str], bool]:
    """Return the function that tells whether wg-quick would add a route for a peer's network.

    With `Table = auto`, default routes are left out: wg-quick would set up policy routing for
    those. So are the networks within the tunnel's own.
    """
    own_networks = [span_of(network_text(each)) for each in hub.addresses]

    def gets_route(network: str) -> bool:
        if hub.table != "auto":
            return hub.table != "off"
        start, end = span_of(network)
        is_own = any(first <= start and end <= last for first, last in own_networks)
        return not is_own and network not in ("0.0.0.0/0", "::/0")

    return gets_route


class Routes:
    """The routes of one link, for as long as it is up. Only one task may use it at a time."""

    def __init__(self, interface: str, hub: TunnelFile, run: Execute) -> None:
        self._interface = interface
        self._addresses = hub.addresses
        self._run = run
        self._of_peers = _Table(interface, "main" if hub.table == "auto" else hub.table, run)
        self._of_addresses = _Table(interface, "main", run)
        self._of_hooks = _HookRoutes(interface, run)
        self._of_addresses.assume(n for n in map(network_text, hub.addresses) if not is_host(n))

    @property
    def missing(self) -> set[str]:
        """The networks whose routes ip has refused. `restore` retries them."""
        return self._of_peers.missing | self._of_addresses.missing | self._of_hooks.missing

    async def route(self, networks: Collection[str]) -> None:
        """Route these networks of peers, and no others."""
        await self._of_peers.route(networks)

    async def accept_changes(self) -> None:
        """Adopt what the hooks did: routes that they deleted stay so, and new ones are kept."""
        for table in (self._of_peers, self._of_addresses):
            await table.accept_changes()
        await self._of_hooks.adopt(self._of_peers, self._of_addresses)

    async def restore(self) -> None:
        """Put back the addresses and routes that were deleted. Raises OSError."""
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
        await self._of_hooks.restore()


class _HookRoutes:
    """The routes that hooks have added on the link, in any table.

    The kernel drops them with the link's address, and a hook does not run again.
    """

    def __init__(self, interface: str, run: Execute) -> None:
        self._interface = interface
        self._run = run
        self._wanted: dict[_Place, str] = {}
        """The command for `ip -batch` that adds each."""
        self.missing: set[str] = set()
        """The destinations of those that could not be put back."""

    async def adopt(self, *ours: _Table) -> None:
        """Take all routes on the link for a hook's, except `ours` and the kernel's own."""
        routes = (await self._list()).items()
        self._wanted = {at: add for at, add in routes if not any(each.has(at) for each in ours)}

    async def restore(self) -> None:
        lost = self._wanted.keys() - (await self._list()).keys() if self._wanted else set()
        if lost:
            # A gateway has to be reachable first.
            lines = sorted([self._wanted[at] for at in lost], key=lambda line: " via " in line)
            with suppress(OSError):  # The next listing shows which were refused.
                await self._run(("ip", "-force", "-batch", "-"), "".join(lines))
            lost -= (await self._list()).keys()
        self.missing = {at.network for at in lost}

    async def _list(self) -> dict[_Place, str]:
        show = ("ip", "-oneline", "route", "show", "dev", self._interface, "table", "all")
        routes = {}
        for line in (await self._run(show, "")).splitlines():
            if (found := _UNICAST.match(line)) and not _TRANSIENT.search(line):
                network = _network_of(found[1], is_ipv6=" pref " in line)
                rest = line[found.end(1) :].replace(" linkdown", "")
                add = f"route add {network} dev {self._interface}{rest}\n"
                routes[_Place.of(network, line)] = add
        return routes


class _Table:
    """The routes that nefia keeps for one link in one routing table."""

    def __init__(self, interface: str, name: str, run: Execute) -> None:
        self._interface = interface
        self._is_main = name in ("main", str(MAIN_TABLE))
        self._where = ("dev", interface, "table", name)
        self._run = run
        self._wanted: set[str] = set()
        self._present: set[str] = set()
        self.left_to_hooks: set[str] = set()
        """The networks whose routes a hook has deleted or moved. They are not put back."""

    @property
    def missing(self) -> set[str]:
        return self._wanted - self._present

    def has(self, place: _Place) -> bool:
        """Tell whether a route is one of these. ip may show a table's number by its name."""
        is_in_table = (place.table == "main") == self._is_main
        return is_in_table and place.is_plain and place.network in self._wanted

    def assume(self, networks: Iterable[str]) -> None:
        """Take over routes that the kernel has added by itself."""
        self._wanted = self._present = {*networks}

    async def route(self, networks: Collection[str]) -> None:
        """Make these the table's routes. A refused route does not affect the others."""
        wanted = {*networks} - self.left_to_hooks
        known_missing = self.missing
        where = " ".join(self._where)
        # Without the metric, ip might delete a hook's route to the same network.
        lines = [
            f"route del {network} {where} metric {_default_metric(network)}\n"
            for network in sorted(self._present - wanted)
        ]
        lines += [f"route add {network} {where}\n" for network in sorted(wanted - self._present)]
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
        """Return those of `networks` that have nefia's route or the kernel's, and not a hook's."""
        found: set[str] = set()
        for is_ipv6 in {":" in network for network in networks}:
            show = ("ip", _FAMILIES[is_ipv6][0], "-oneline", "route", "show", *self._where)
            try:
                lines = (await self._run(show, "")).splitlines()
            except OSError as error:
                if "table" not in str(error):
                    raise
                continue  # A table without routes does not exist.
            for line in lines:
                network = _network_of(line.partition(" ")[0], is_ipv6)
                if " proto kernel " in line or _Place.of(network, line).is_plain:
                    found.add(network)
        return found.intersection(networks)


def _default_metric(network: str) -> int:
    """Return the metric that the kernel gives a route which is added without one."""
    return 1024 if ":" in network else 0


def _network_of(destination: str, is_ipv6: bool) -> str:
    """Add the prefix length where ip omits it."""
    _, default, bits = _FAMILIES[is_ipv6]
    network = destination.replace("default", default)
    return network if "/" in network else f"{network}/{bits}"
