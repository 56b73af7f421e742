"""Finds second owners of the virtual IPs: a copy on this node, or another machine's claim.

A node removes a virtual IP that it has without running its service. The node that runs the service
probes for other owners, and answers their claims (`conflicts`). Both become status warnings.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial

import structlog
import trio
from attrs import define, field

from nefia.api.remarks import Remark
from nefia.api.remarks.virtual_ips import AddressRestored, StrayAddress, StrayAddressStays
from nefia.base.clock import NodeClock, next_tick, sleep
from nefia.config import ServiceConfig
from nefia.config.schema.services import AddressConfig
from nefia.guard.kinds.virtual_ip.address_table import (
    AddressTable,
    configured,
    is_leased,
    is_link_local,
)
from nefia.guard.kinds.virtual_ip.announcements import ETH_ARP, ETH_IPV6, announce, probe
from nefia.guard.kinds.virtual_ip.records import DIRECTORY, in_use
from nefia.linux.netlink import IPV4_BYTES, NETLINK_ROUTE, Address, Netlink, unpacked
from nefia.node.placement.member_health import Attachment
from nefia.services.links import Links
from nefia.services.virtual_ip.attachments import attachments
from nefia.services.virtual_ip.claims import PAUSE_SECONDS, Claim, listen
from nefia.services.virtual_ip.conflicts import WARNING_SECONDS, Conflicts, IsMember
from nefia.services.virtual_ip.interfaces import on_tunnels, why_ipv6_is_refused

SCAN_SECONDS = 1.0
LEADER_SCAN_SECONDS = 3.0
"""While all virtual IPs run here, no copy can be a stray, and a scan only finds what to report."""
RETRY_SECONDS = 60.0
SETTLE_SECONDS = 0.25
"""After a start, the previous leader's last announcement may still be on its way."""
DEFEND_SECONDS = 10.0
"""An address is defended at most once in this time, so two owners cannot flood the network (RFC
5227, 2.4)."""
RECLAIM_PAUSES_SECONDS = (0.05, 0.15, 0.3, 0.5, 0.0)
"""The pause after each announcement that takes clients back. The other owner may need a moment to
fall silent, and a frame may be lost."""
ADDRESSES_AT_ONCE = 50
MAX_CLAIMS_WAITING = 1000

_log = structlog.get_logger("nefia.services")


@define(eq=False)
class _Held:
    """A virtual IP whose service runs here, on the interface with the index `link`."""

    link: int
    source: bytes | None
    """The node's own link-local address there, which an IPv6 probe needs."""
    claims: trio.MemorySendChannel[tuple[Claim, _Held]]
    defended_at: float = -math.inf


@define(eq=False)
class _Findings:
    """The latest of each kind of finding, with its time."""

    clock: NodeClock
    _latest: dict[str, tuple[float, Remark]] = field(factory=dict)

    def report(self, event: str, remark: Remark) -> None:
        """The same finding is logged once, for as long as it keeps recurring."""
        if remark not in self.remarks():
            _log.error(event, what=str(remark))
        self._latest[event] = (self.clock.now(), remark)

    def remarks(self) -> list[Remark]:
        since = self.clock.now() - WARNING_SECONDS
        return [remark for at, remark in self._latest.values() if at > since]


class AddressMonitor:
    """Watches the virtual IPs. Start `run` in a nursery, and call `watch` while a service runs."""

    def __init__(self, clock: NodeClock, links: Links) -> None:
        self.on_scan: Callable[[tuple[Attachment, ...]], None] = lambda found: None
        """Called after each scan, with the networks in which the virtual IPs would be."""
        self._clock = clock
        self.links = links
        self._configs: list[AddressConfig] = []
        self._on_tunnels: set[str] = set()
        self._reconfigured = trio.Event()
        self._findings = _Findings(clock)
        self._conflicts = Conflicts(clock, self.reclaim)
        self._reclaim_wanted = trio.Event()
        """Set and replaced by each call of `reclaim`."""
        self._next_reclaim: dict[str, trio.Event] = {}
        """For each service, the first `_reclaim_wanted` that it has not fully answered.

        A lapse of the lease cancels `defend`, although the addresses stay. The next `defend` finds
        here whether it still owes announcements.
        """
        self._held: dict[bytes, list[_Held]] = {}
        self._running: dict[str, dict[bytes, int]] = {}
        """For each service that runs here, when each of its addresses was created."""
        self._listener_wanted = {ETH_ARP: trio.Event(), ETH_IPV6: trio.Event()}
        self._suspects: set[tuple[bytes, int]] = set()
        """Short-lived copies in the last scan. The guard may have been removing them."""
        self._chosen: dict[str, list[int] | str] = {}
        """For each service: why no interface would take its addresses, or else the indexes of its
        interfaces if it names none."""

    def configure(self, configs: Sequence[ServiceConfig]) -> None:
        self._configs = [each for each in configs if isinstance(each, AddressConfig)]
        self._on_tunnels = on_tunnels(configs)
        self._reconfigured.set()

    def remarks(self) -> list[Remark]:
        """Return the recent findings, for the status."""
        return [*self._findings.remarks(), *self._conflicts.remarks()]

    def why_no_link(self, config: AddressConfig) -> str:
        """Return the reason why a service has no working interface, or ""."""
        chosen = self._chosen.get(config.name, [])
        if isinstance(chosen, str):
            return chosen
        if config.interface is not None:
            return self.links.why_down(config.interface)
        return next(filter(None, (self.links.why_down(self._name(each)) for each in chosen)), "")

    def _name(self, link: int) -> str:
        return self.links.name_of(link) or f"with the index {link}"

    # On every node.

    async def run(self, is_serving: Callable[[], bool], is_member: IsMember) -> None:
        """Scan this node's addresses until cancelled. `is_serving` returns True during a tenure."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._conflicts.forget_members, is_member)
            for protocol in self._listener_wanted:
                nursery.start_soon(self._listen, protocol)
            while True:
                self._reconfigured = trio.Event()
                if not is_serving():
                    self._next_reclaim.clear()  # The next start announces the addresses anyway.
                await self._scan(is_serving=is_serving())
                await self._await_next_scan()

    async def _await_next_scan(self) -> None:
        leader_due = next_tick(self._clock, LEADER_SCAN_SECONDS)
        while not self._reconfigured.is_set():
            due = next_tick(self._clock, SCAN_SECONDS) if self._configs else math.inf
            with self._clock.deadline_scope(due):
                await self._reconfigured.wait()
            # A service's entry is empty until a scan has seen its addresses.
            if due >= leader_due or not all(self._running.get(it.name) for it in self._configs):
                return

    async def _scan(self, *, is_serving: bool) -> None:
        # In a thread: the kernel answers only when nobody else is changing an interface.
        try:
            strays, put_back, chosen, found = await trio.to_thread.run_sync(
                self._examine, self._configs, is_serving, abandon_on_cancel=True
            )
        except OSError as error:
            self._findings.report("stray_service_stays", StrayAddressStays(str(error)))
            return
        self.on_scan(tuple(each for each in found if each.service not in self._on_tunnels))
        if strays:
            stray = StrayAddress(str(strays[0]), self._name(strays[0].link), len(strays))
            self._findings.report("stray_service", stray)
        if put_back:
            self._findings.report("address_restored", AddressRestored(str(put_back[0])))
        for name in self._running.keys() & self._chosen.keys() & chosen.keys():
            chosen[name] = self._chosen[name]  # A running service stays where it is.
        if chosen != self._chosen:
            self._chosen = chosen
            self.links.notify()

    def _examine(
        self, configs: Sequence[AddressConfig], is_serving: bool
    ) -> tuple[list[Address], list[Address], dict[str, list[int] | str], tuple[Attachment, ...]]:
        """Remove the stray copies. Raises OSError.

        Returns the removed copies, the addresses that the guard has had to put back, the next
        `_chosen`, and the networks in which the virtual IPs would be.
        """
        if not is_serving and DIRECTORY.exists():
            # Imported late, since it would slow the daemon's start down.
            from nefia.guard.kinds.virtual_ip.service import remove_abandoned

            remove_abandoned()
        if not configs:
            return [], [], {}, ()
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            addresses = netlink.dump_addresses()
            table = AddressTable(addresses)
            found = tuple(attachments(configs, addresses, netlink.find_link))
            chosen = {each.name: _links_for(netlink, table, each) for each in configs}
            copies = [
                each
                for config in configs
                if config.name not in self._running
                for each in _copies(netlink, table, config)
                if not (is_serving and is_leased(each))
            ]
            if copies:
                live = in_use()
                copies = [e for e in copies if not (is_leased(e) and unpacked(e.ip) in live)]
            put_back = [
                each
                for config in configs
                if (created := self._running.get(config.name)) is not None
                for each in filter(is_leased, _copies(netlink, table, config))
                if _was_recreated(each, created)
            ]
            # A copy with a lease may be on its way out, so it is a stray only at the second scan.
            strays = [e for e in copies if not is_leased(e) or (e.ip, e.link) in self._suspects]
            self._suspects = {(each.ip, each.link) for each in copies if each not in strays}
            try:
                table.remove(netlink, strays)
            except OSError as error:
                raise OSError(
                    f"this node has the virtual IP {strays[0]} without running its service, and "
                    f"nefia cannot remove it ({error.strerror}); remove it with ip address delete"
                ) from None
        return strays, put_back, chosen, found

    # On the node that runs a service.

    async def watch(self, config: AddressConfig) -> str:
        """Defend a service's addresses until its interface fails, and return the reason."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.defend, config)
            why = await self.links.failure(partial(self.why_no_link, config))
            nursery.cancel_scope.cancel()
        return why

    async def defend(self, config: AddressConfig) -> None:
        """Probe for other owners and answer their claims.

        The caller's deadline is the end of the lease. A process that was frozen may run for a
        moment before it is cancelled, so that deadline is compared with the clock for each frame.
        """

        def has_lease() -> bool:
            return self._clock.now() < trio.current_effective_deadline()

        claims, waiting = trio.open_memory_channel[tuple[Claim, _Held]](MAX_CLAIMS_WAITING)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe_regularly, config, claims)
            nursery.start_soon(self._reclaim_when_asked, config, has_lease)
            async for claim, held in waiting:
                if not has_lease():
                    continue
                if (now := self._clock.now()) >= held.defended_at + DEFEND_SECONDS:
                    held.defended_at = now
                    with suppress(OSError):  # The guard's next announcement may get through.
                        announce(held.link, [claim.ip], has_lease)
                ask_again = partial(probe, held.link, [claim.ip], held.source)
                self._conflicts.note(claim, ask_again, nursery)

    def reclaim(self) -> None:
        """Announce all addresses that this node holds, now and a few more times."""
        self._reclaim_wanted.set()
        self._reclaim_wanted = trio.Event()

    async def _reclaim_when_asked(
        self, config: AddressConfig, has_lease: Callable[[], bool]
    ) -> None:
        while True:
            await self._next_reclaim.setdefault(config.name, self._reclaim_wanted).wait()
            asked_again = self._reclaim_wanted
            for seconds in RECLAIM_PAUSES_SECONDS:
                await self._announce_all(config, has_lease)
                with self._clock.deadline_scope(self._clock.now() + seconds):
                    await asked_again.wait()
                    break  # The series starts over.
            self._next_reclaim[config.name] = asked_again

    async def _announce_all(self, config: AddressConfig, has_lease: Callable[[], bool]) -> None:
        with suppress(OSError):  # The next announcement may get through.
            present, _ = await trio.to_thread.run_sync(_locate, config, abandon_on_cancel=True)
            for link, ips in _in_batches(present):
                announce(link, ips, has_lease)
                await sleep(self._clock, PAUSE_SECONDS)

    async def _probe_regularly(
        self, config: AddressConfig, claims: trio.MemorySendChannel[tuple[Claim, _Held]]
    ) -> None:
        self._running[config.name] = {}
        held: dict[bytes, _Held] = {}
        try:
            await sleep(self._clock, SETTLE_SECONDS)
            while True:
                with suppress(OSError):  # The next round may get through.
                    present, own = await trio.to_thread.run_sync(
                        _locate, config, abandon_on_cancel=True
                    )
                    sources = {each.link: each.ip for each in own if is_link_local(each.ip)}
                    for each in present:
                        if each.ip not in held:
                            held[each.ip] = _Held(each.link, sources.get(each.link), claims)
                            self._hold(each.ip, held[each.ip])
                    for link, ips in _in_batches(present):
                        # The pause also lets the listener open its socket before the first answer.
                        await sleep(self._clock, PAUSE_SECONDS)
                        probe(link, ips, sources.get(link))
                await sleep(self._clock, config.announce_interval)
        finally:
            self._running.pop(config.name, None)
            for ip, entry in held.items():
                self._held[ip].remove(entry)
                if not self._held[ip]:
                    del self._held[ip]

    def _hold(self, ip: bytes, held: _Held) -> None:
        self._held.setdefault(ip, []).append(held)
        self._listener_wanted[ETH_ARP if len(ip) == IPV4_BYTES else ETH_IPV6].set()

    async def _listen(self, protocol: int) -> None:
        """The socket stays open from the first tenure on: closing it would stall the event loop."""
        await self._listener_wanted[protocol].wait()
        while True:
            try:
                await listen(protocol, self._clock, self._on_claim)
            except OSError as error:
                _log.warning("address_claims_not_heard", reason=str(error))
                await sleep(self._clock, RETRY_SECONDS)

    def _on_claim(self, claim: Claim) -> None:
        for held in self._held.get(claim.ip, ()):
            if claim.interface == self._name(held.link) and not self.links.has(claim.mac):
                with suppress(trio.WouldBlock):
                    held.claims.send_nowait((claim, held))


def _in_batches(addresses: Sequence[Address]) -> Iterator[tuple[int, list[bytes]]]:
    """Yield an interface's index with some of its addresses, until all have come."""
    for link in {each.link for each in addresses}:
        ips = [each.ip for each in addresses if each.link == link]
        for start in range(0, len(ips), ADDRESSES_AT_ONCE):
            yield link, ips[start : start + ADDRESSES_AT_ONCE]


def _was_recreated(address: Address, created: dict[bytes, int]) -> bool:
    """Return True if the address was recreated since the last scan, and update `created`."""
    before = created.get(address.ip)
    created[address.ip] = address.created
    return before not in (None, address.created)


def _copies(netlink: Netlink, table: AddressTable, config: AddressConfig) -> list[Address]:
    link = netlink.find_link(config.interface) if config.interface else None
    return [*table.copies((each.ip for each in configured(config)), link)]


def _locate(config: AddressConfig) -> tuple[list[Address], list[Address]]:
    """Return the service's addresses on this node, and the node's own. Raises OSError."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        table = AddressTable(netlink.dump_addresses())
        return [*filter(is_leased, _copies(netlink, table, config))], table.own


def _links_for(netlink: Netlink, table: AddressTable, config: AddressConfig) -> list[int] | str:
    if config.interface:
        return why_ipv6_is_refused(config, netlink) or []
    try:
        return sorted(set(map(table.link_for, configured(config))))
    except OSError as error:
        return str(error)
