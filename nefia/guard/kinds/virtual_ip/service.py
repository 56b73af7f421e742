"""The plan of an address service: virtual IPs and their routes.

Three mechanisms end them, each in case the one before fails:

1. The guard removes them, whatever their interface is called by then.
2. nftables drops their packets at the end of the lease (`lease`).
3. They expire a few seconds later, even if a firewall reload has flushed that table.

While the lease holds, the guard renews their lifetime, and puts back what others have removed.
"""

import errno
import math
from binascii import crc32
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import cycle, islice, takewhile
from typing import ClassVar

from nefia.config.schema.services import MAIN_TABLE, AddressConfig, RouteConfig
from nefia.guard.ipc import MAX_LEASE_SECONDS, PlanStatus
from nefia.guard.kinds.virtual_ip.address_table import (
    AddressTable,
    configured,
    is_leased,
    is_link_local,
)
from nefia.guard.kinds.virtual_ip.announcements import announce
from nefia.guard.kinds.virtual_ip.lease import AddressLease, remove_tables
from nefia.guard.kinds.virtual_ip.records import Record, abandoned, in_use
from nefia.guard.plan import Do, KernelLock, Plan
from nefia.guard.stop_budget import KEPT_BUDGET
from nefia.linux.netlink import (
    IPV4_BYTES,
    NETLINK_ROUTE,
    Address,
    Netlink,
    Route,
    add_address,
    add_route,
    delete_address,
    delete_route,
    packed,
    promote_secondaries,
)
from nefia.linux.syscalls import boottime

EXPIRY_SECONDS = 1.0
"""The kernel removes an address up to this long after its lifetime has run out."""
ANNOUNCED_AFTER_SECONDS = (0.1, 0.3, 0.6, 1.0, 2.0, 5.0, 10.0)
"""The times after the start at which the first announcement is repeated: a frame may be lost, and a
switch may not forward yet. Each goes out with the lease's next renewal."""
REFRESH_SECONDS = 1.0
"""How often lifetimes are renewed, and missing routes put back."""
IPV6_PER_REFRESH = 200
"""With more IPv6 addresses, a round of renewals is spread over more time, because the kernel walks
through all addresses for each one."""
ADDRESSES_PER_STEP = 100
"""The most addresses that one step adds or removes, so that other services get their turn."""
SCAN_SECONDS = 0.25
"""How often the guard looks for missing addresses."""
FAIL_AFTER_SECONDS = 2.0
"""If an address or route cannot be put back for this long, the service has failed."""

_ON_LINK_METRICS = range(1025, 65536)
"""These are higher than the metrics that the kernel gives to a node's own IPv6 routes."""
_in_network = partial(Do, lock=KernelLock.NETWORK)
_in_nftables = partial(Do, lock=KernelLock.NFTABLES)


def plain_lifetime(lease: float, period: float = REFRESH_SECONDS) -> int:
    """Return the lifetime of an address that is renewed once in each `period`, in seconds."""
    return math.ceil(lease + period) + 1


def plan_of(config: AddressConfig, now: Callable[[], float] = boottime) -> Plan:
    """Return the plan of an address service. Raises OSError without a netlink socket."""
    service = _Service(config, now)
    what = _named(config)
    parts = range(0, len(config.all_addresses), ADDRESSES_PER_STEP)
    # Each step wakes two threads, which prolongs a failover. So the first `add` finds the
    # interface, unless the lease has to know it, and the last adds the routes and announces.
    find = _in_network(f"find the interface for {what}", service.place)
    return Plan(
        leftovers=(_in_network(f"remove earlier copies of {what}", service.clear),),
        start=(
            *([find] if service.has_link_local else []),
            _in_nftables("let nftables hold the lease", service.make_lease, may_fail=True),
            *(_in_network(f"add {what}", partial(service.add, first)) for first in parts),
        ),
        stop=tuple(
            _in_network(f"remove {what}", partial(service.remove, ADDRESSES_PER_STEP))
            for _ in parts
        ),
        silence=service.silence,
        fence=service.remove,
        after=(_in_nftables("remove the lease from nftables", service.release),),
        is_present=service.is_present,
        renew=service.renew,
        has_kernel_lease=service.has_kernel_lease,
        maintain=service.maintain,
        lock=KernelLock.NETWORK,
        status=service.status,
    )


def removal_of(config: AddressConfig) -> Plan:
    """Return a plan that removes what an earlier guard added. Raises OSError without a netlink
    socket.

    A copy that somebody else has added is left to the daemon, which also reports it.
    """
    added = _Resources(config)
    return Plan(
        leftovers=(
            _in_network("remove what earlier guards have recorded", remove_abandoned),
            _in_network(f"remove {_named(config)}", added.remove_all),
        ),
        fence=added.remove_all,
        lock=KernelLock.NETWORK,
        is_present=added.is_present,
    )


def remove_by_force(config: AddressConfig) -> None:
    """Remove the addresses and routes, even if a guard still has them. Blocks. Raises OSError."""
    _Resources(config).remove()


def remove_abandoned() -> None:
    """Remove what dead guards have added, whatever their configuration was."""
    lease_keys = set()
    for config, lease_key in abandoned():
        with suppress(OSError):  # One record must not block all services; its addresses expire.
            remove_by_force(config)
        lease_keys.add(lease_key)
    for lease_key in lease_keys:  # Last, since other services' addresses were silenced by it too.
        remove_tables(lease_key)


def _named(config: AddressConfig) -> str:
    first, *more = config.all_addresses
    return f"{first} and {len(more)} more" if more else first


class _Resources:
    """The addresses and routes that a configuration adds to the kernel, and their removal."""

    def __init__(self, config: AddressConfig) -> None:
        self._config = config
        self._netlink = Netlink(NETLINK_ROUTE)
        self._addresses = configured(config)
        self._ips = [each.ip for each in self._addresses]
        zone = f"_{config.interface}" if is_link_local(self._ips[0]) else ""
        self._key = config.ip + zone
        """Names the service on this machine, where the service's own name may not be unique."""
        self._is_left = True
        """False once `remove_all` has found nothing left. Looking needs the kernel's lock."""

    def remove(self) -> None:
        table = self._table()
        try:
            table.remove(self._netlink, self._present(table))
        finally:
            self._remove_routes()

    def _remove_routes(self) -> None:
        for route in reversed([*self._routes()]):
            self._netlink.request_gone(delete_route(route))

    def remove_all(self) -> None:
        try:
            if not self._has_guard():
                self.remove()
                remove_tables(self._key)
        finally:
            self._is_left = bool(self._present(self._table())) and not self._has_guard()

    def is_present(self) -> bool:
        return self._is_left

    def _has_guard(self) -> bool:
        """Return True if a living guard has them, such as a leader's on the same machine."""
        return not in_use().isdisjoint((self._key, *self._config.ips))

    def _table(self) -> AddressTable:
        return AddressTable(self._netlink.dump_addresses())

    def _present(self, table: AddressTable) -> list[Address]:
        return [*filter(is_leased, self._copies(table))]

    def _copies(self, table: AddressTable) -> list[Address]:
        return [*table.copies(self._ips, self._addresses[0].link or self._named_link())]

    def _named_link(self) -> int | None:
        name = self._config.interface
        return self._netlink.find_link(name) if name else None

    def _routes(self) -> Iterator[Route]:
        """The routes to the IPv6 addresses' own networks, and then the configured ones.

        The kernel would share the first kind with the node's own address, and let it expire. The
        metric differs between services, so that each can remove its own.
        """
        metric = _ON_LINK_METRICS[crc32(self._key.encode()) % len(_ON_LINK_METRICS)]
        yield from {
            Route(each.network, each.prefix, metric, MAIN_TABLE, link=each.link)
            for each in self._addresses
            if len(each.ip) != IPV4_BYTES and each.prefix < 8 * len(each.ip)
        }
        # A gateway may only be reachable by a route without one.
        yield from map(self._route, sorted(self._config.routes, key=lambda each: bool(each.via)))

    def _route(self, route: RouteConfig) -> Route:
        to, prefix = route.network.split("/")
        via, source = (packed(each) if each else b"" for each in (route.via, route.src))
        link = self._addresses[0].link
        if via and not is_link_local(via):
            link = next((each.link for each in self._addresses if each.covers(via)), 0)
        # For IPv6, 0 would mean 1024, and share the traffic with the node's own route.
        metric = route.metric or int(":" in to)
        return Route(packed(to), int(prefix), metric, route.table, via, source, link)


class _Service(_Resources):
    """One address service in one tenure.

    Only the thread of `KernelLock.NETWORK` changes its addresses and routes.
    """

    _seen: ClassVar[tuple[float, AddressTable] | None] = None
    """The last snapshot of the machine's addresses, with its time. All services share it."""

    def __init__(self, config: AddressConfig, now: Callable[[], float]) -> None:
        super().__init__(config)
        self.has_link_local = any(map(is_link_local, self._ips))
        self._now = now
        self._record = Record(self._key)
        self._lease: AddressLease | None = None
        self._lease_end, self._extension = -math.inf, 0.0
        self._is_up = False
        self._has_routes = False
        self._in_kernel: list[Address] = []
        """The addresses that may have been added and have not been removed since."""
        self._without_route: set[bytes] = set()
        """The addresses for whose network the kernel is to add no route."""
        ipv6_count = sum(len(ip) != IPV4_BYTES for ip in self._ips)
        self._period = max(math.ceil(ipv6_count / IPV6_PER_REFRESH), 1) * REFRESH_SECONDS
        """The seconds in which each address is renewed once."""
        self._longest_lease = 0.0
        self._rotation: Iterator[Address] = iter(())
        self._refreshed_until = math.inf
        """Addresses are renewed in turn at an even pace. All turns up to this time are done."""
        self._routes_at = self._scanned_at = -math.inf
        self._announce_at: list[float] = []
        """The times of the coming announcements, with the next one last."""
        self._failure: tuple[float, str] | None = None
        """The time since which putting something back has failed, and the last error."""

    # Starting.

    def clear(self) -> None:
        remove_abandoned()
        table = self._table()
        table.remove(self._netlink, self._copies(table))

    def make_lease(self) -> None:
        self._lease = AddressLease.shared(self._key)
        with suppress(OSError):  # A full /run is no reason to stay down.
            self._record.write(self._config, self._lease.key)
        self._lease.join(self._key, self._addresses, self._lease_end + self._extension)

    def place(self) -> None:
        table, link = self._table(), self._named_link()
        if self._config.interface and link is None:
            raise OSError(f"there is no interface {self._config.interface}")
        self._addresses = [
            Address(each.ip, each.prefix, link or table.link_for(each)) for each in self._addresses
        ]
        self._without_route = {each.ip for each in self._addresses if _needs_no_route(each, table)}
        for index in {each.link for each in self._addresses if len(each.ip) == IPV4_BYTES}:
            self._netlink.request(promote_secondaries(index))
        self._rotation = cycle(self._addresses)
        self._refreshed_until = self._now()

    def add(self, first: int) -> None:
        if first == 0 and not self.has_link_local:
            self.place()
        part = self._addresses[first : first + ADDRESSES_PER_STEP]
        self._in_kernel += part
        self._add(part)
        if first + len(part) == len(self._addresses):
            self._come_up()

    def _come_up(self) -> None:
        self._is_up = self._has_routes = True
        with suppress(_SourceNotReady):  # The next renewal tries again.
            self._add_routes()
        self._announce_soon()
        self._announce()

    def _announce(self) -> None:
        by_link: dict[int, list[bytes]] = {}
        for each in self._addresses:
            by_link.setdefault(each.link, []).append(each.ip)
        for link, ips in by_link.items():
            with suppress(OSError):  # The next announcement may get through.
                announce(link, ips, self._has_lease)

    # Running.

    def renew(self, end: float, extension: float = 0.0) -> None:
        self._lease_end, self._extension = end, extension
        self._longest_lease = max(self._longest_lease, end - self._now())
        if self._lease is not None:
            self._lease.renew(end + extension)

    def has_kernel_lease(self) -> bool:
        return self._lease is not None and self._lease.is_held()

    def maintain(self) -> None:
        if not (self._is_up and self._has_lease()):
            return
        now = self._now()
        try:
            self._refresh(now)
        except OSError as error:
            self._failure = (self._failure[0] if self._failure else now, str(error))
        if self._announce_at and now >= self._announce_at[-1]:
            later = [at for at in self._announce_at if at > now]
            self._announce_at = later or [now + self._config.announce_interval]
            self._announce()

    def status(self) -> PlanStatus:
        status: PlanStatus = {"lease_in_kernel": False, "lifetime_s": self._lifetime}
        if self._lease is not None:
            status |= self._lease.status()
        if (failure := self._failure) and self._now() >= failure[0] + FAIL_AFTER_SECONDS:
            status["failure"] = failure[1]
        return status

    @property
    def _lifetime(self) -> int:
        """The lifetime in seconds: an address outlives the lease by a second, even just before its
        renewal.

        After a lapse of the lease, the service may be kept for `_extension` more seconds. If the
        plain lifetime ends within the stop budget, the expiry serves as a fence, so the lifetime
        stays as it is. Otherwise only nftables fences in time, and the lifetime covers the
        extension too. Above `MAX_LEASE_SECONDS`, `is_leased` would take the address for the node's
        own.
        """
        seconds = plain_lifetime(self._longest_lease, self._period)
        is_in_time = seconds + EXPIRY_SECONDS <= self._extension + KEPT_BUDGET
        if self._lease is not None and self._lease.is_wanted and not is_in_time:
            seconds = max(seconds, math.ceil(self._longest_lease + self._extension + self._period))
        return min(seconds, int(MAX_LEASE_SECONDS))

    def _refresh(self, now: float) -> None:
        missing: list[Address] = []
        if self._failure or now >= self._scanned_at + SCAN_SECONDS:
            self._scanned_at = now
            missing = self._missing(self._recent_table(now))[:ADDRESSES_PER_STEP]
        pace = self._period / len(self._addresses)
        self._refreshed_until = max(self._refreshed_until, now - self._period - pace)
        count = int((now - self._refreshed_until) / pace)
        self._refreshed_until += count * pace
        # A renewal also creates an address that is missing, so each needs a valid lease.
        due = [*missing, *islice(self._rotation, min(count, len(self._addresses)))]
        self._add(takewhile(lambda _: self._has_lease(), due))
        if missing:
            _Service._seen = None
            self._announce_soon()
        if missing or self._failure or now >= self._routes_at + REFRESH_SECONDS:
            self._add_routes()
        self._failure = None

    def _recent_table(self, now: float) -> AddressTable:
        if _Service._seen is None or now >= _Service._seen[0] + SCAN_SECONDS / 2:
            _Service._seen = (now, self._table())
        return _Service._seen[1]

    def _missing(self, table: AddressTable) -> list[Address]:
        """Return the addresses that are gone, or had to be removed so that they can be added again.

        When a network manager reconfigures the interface, the node's own IPv4 address may come back
        last. A virtual IP is the primary then, and the source of the node's connections.
        """
        present = {*self._present(table)}
        for own in (each for each in table.own if each.is_secondary):
            siblings = {each for each in present if _share_network(each, own)}
            if not all(each.is_secondary for each in siblings):
                table.remove(self._netlink, siblings)
                present -= siblings
        places = {(each.ip, each.link) for each in present}
        return [each for each in self._addresses if (each.ip, each.link) not in places]

    def _add(self, addresses: Iterable[Address]) -> None:
        lifetime = self._lifetime
        for ip, prefix, link, *_ in addresses:
            address = Address(ip, prefix, link, lifetime)
            request = add_address(address, prefix_route=ip not in self._without_route)
            try:
                self._netlink.request(request)
            except OSError as error:
                raise OSError(f"the kernel refuses {address}: {error.strerror}") from None

    def _add_routes(self) -> None:
        for route in self._routes():
            try:
                self._netlink.request(add_route(route))
            except FileExistsError:
                pass
            except OSError as error:
                is_early = error.errno == errno.EINVAL and route.source in self._ips
                kind = _SourceNotReady if is_early and len(route.source) != IPV4_BYTES else OSError
                raise kind(f"the kernel refuses the route to {route}: {error.strerror}") from None
        self._routes_at = self._now()

    def _announce_soon(self) -> None:
        now = self._scanned_at = self._now()
        self._announce_at = [now + after for after in reversed(ANNOUNCED_AFTER_SECONDS)]

    def _has_lease(self) -> bool:
        return self._now() < self._lease_end

    # Ending.

    def silence(self) -> None:
        self._lease_end = -math.inf  # No more announcements are sent.
        if self._lease is not None:
            self._lease.fence(self._key, is_present=self.is_present())

    def remove(self, most: int | None = None) -> None:
        """Remove the addresses, or the last `most` of them, and the routes.

        They are known by the index of their interface. To list the machine's addresses for each
        service would take longer than the stop budget.
        """
        self._is_up = False
        try:
            for address in self._in_kernel[::-1][:most]:
                self._netlink.request_gone(delete_address(address, exact=True))
                self._in_kernel.pop()
        finally:
            if self._has_routes:
                self._remove_routes()
                self._has_routes = False

    def is_present(self) -> bool:
        return self._has_routes or bool(self._in_kernel)

    def release(self) -> None:
        """Drop lease and record once the addresses are gone. Until then the lease silences them."""
        if not self.is_present():
            if self._lease is not None:
                self._lease.leave(self._key)
            self._record.delete()

    def _present(self, table: AddressTable) -> list[Address]:
        """Return every copy, since somebody may have made one of nefia's permanent."""
        return self._copies(table)


class _SourceNotReady(OSError):
    """A new IPv6 address is tentative for a moment, and no route can have it as its source."""


def _share_network(one: Address, other: Address) -> bool:
    return one.link == other.link and one.prefix == other.prefix and one.covers(other.ip)


def _needs_no_route(address: Address, table: AddressTable) -> bool:
    """Return True if the kernel is to add no route for the address's network.

    For IPv6, `_routes` has one instead. Within a larger network of the node's own, an IPv4 route
    would make the virtual IP the source of the node's connections.
    """
    return len(address.ip) != IPV4_BYTES or any(
        own.link == address.link and own.prefix < address.prefix and own.covers(address.ip)
        for own in table.own
    )
