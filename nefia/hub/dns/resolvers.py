"""Gives each tunnel of a node its `DnsService` while DNS is on, and checks that it could run."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeAlias

import msgspec
import trio

from nefia.api.hub.dns import service_name
from nefia.api.remarks import Remark
from nefia.api.remarks.dns import (
    DnsCannotRun,
    DnsDropped,
    DnsFirewallUnknown,
    DnsHidesSubdomains,
    DnsPortClosed,
)
from nefia.base.clock import NodeClock, sleep, tick
from nefia.base.errors import ServiceFailed
from nefia.base.text import listed
from nefia.config.schema.service_base import MAX_WEIGHT
from nefia.config.schema.services import ServiceConfig
from nefia.config.tunnel.references import tunnel_names
from nefia.hub import port_check
from nefia.hub.dns import dnsmasq, firewall, port, upstreams
from nefia.hub.dns.closed_groups import ClosedGroups
from nefia.hub.dns.firewall.path import Passage, Query
from nefia.hub.dns.memory import DnsMemory
from nefia.hub.dns.service import DnsService
from nefia.hub.hubs import tunnels_of
from nefia.net.call import Call
from nefia.node.node import Node
from nefia.services.checks.eligibility import Condition
from nefia.services.interface import GuardedService, ServiceState
from nefia.services.supervised import Supervised
from nefia.services.tenure import TenureManager
from nefia.state.records import TunnelDns

STATE_POLL_SECONDS = 0.2
"""The pause between reads of the replicated state, which may change a thousand times a second."""
FIREWALL_SECONDS = 20.0
LISTING_SECONDS = 5.0

OfFirewall: TypeAlias = DnsDropped | DnsPortClosed | DnsFirewallUnknown


class Readiness(msgspec.Struct, frozen=True):
    """How a name server with certain settings would do on one node."""

    obstacle: str
    """Why it would not start, or ""."""
    failed_upstreams: dict[str, str]
    """What each upstream does that does not resolve its names, by its address."""
    closed_port: DnsPortClosed | None = None
    grades: dict[str, int] = {}
    """The `Grade` of each upstream for outside names, by its address."""
    notices: tuple[str, ...] = ()


CHECK_DNS = Call(240, TunnelDns, Readiness, max_bytes=16_384, witness_may_ask=False)


class Resolvers:
    """Start `run` and `watch_firewalls` in a nursery."""

    def __init__(
        self, node: Node, clock: NodeClock, guarded: Callable[[ServiceConfig], GuardedService]
    ) -> None:
        self._node = node
        self._clock = clock
        self._guarded = guarded
        self._until_reload = trio.CancelScope()
        self._obstacles: dict[str, str] = {}
        """For each tunnel, why its name server would not start here, or ""."""
        self._dns_is_on = trio.Event()
        self._trials: dict[str, port.Trials] = {}
        self._findings: list[OfFirewall | DnsHidesSubdomains] = []
        node.calls.serve(CHECK_DNS, self._answer)

    async def _answer(self, peer: str, dns: TunnelDns) -> Readiness:
        dns.check()
        return await readiness(self._node, dns)

    def note_reload(self) -> None:
        self._until_reload.cancel()

    async def run(self) -> None:
        """Add and remove the name servers as the replicated state and nefia.yaml change."""
        while True:
            with trio.CancelScope() as self._until_reload:
                while tunnels_of(self._node):
                    self._follow_state()
                    await self._node.replica.applier.applied.wait()
                    await sleep(self._clock, STATE_POLL_SECONDS)
                await trio.sleep_forever()

    async def watch_firewalls(self) -> None:
        """Look at the firewall and dnsmasq's version while any tunnel has DNS, or else sleep."""
        while True:
            await self._dns_is_on.wait()
            await tick(self._clock, FIREWALL_SECONDS)
            settings = [dns for name in tunnels_of(self._node) if (dns := self._settings(name))]
            if not settings:
                self._dns_is_on = trio.Event()
            of_firewall = [await _firewall_finding(self._node, each) for each in settings]
            hidden = [await hidden_subdomains(self._node, each) for each in settings]
            self._findings = [each for each in (*of_firewall, *hidden) if each]

    def remarks(self) -> Iterator[Remark]:
        tunnels = tunnels_of(self._node)
        running = {name for name, tunnel in tunnels.items() if tunnel.is_up}
        for each in self._findings:
            if each.service in running or not isinstance(each, DnsDropped):
                yield each
        for name in tunnels:
            if why := self._obstacles.get(name):
                yield DnsCannotRun(name, why)

    def _follow_state(self) -> None:
        services = self._node.services
        assert isinstance(services, TenureManager)
        for name, tunnel in tunnels_of(self._node).items():
            dns = self._settings(name)
            if dns:
                self._dns_is_on.set()
            present = resolver_of(self._node, name)
            if dns and not present:
                memory = DnsMemory(self._node.replica, name)
                closed = ClosedGroups(self._node, tunnel, memory)
                restart = partial(services.supervisor.restart, service_name(name))
                service = DnsService(
                    tunnel, dns, memory, closed, self._guarded, restart, self._clock
                )
                stopped = self._node.member_health.placement.stopped
                services.supervisor.add_companion(service, name, stopped)
            elif present and not dns:
                services.supervisor.remove_companion(present)
                if present.state is ServiceState.STOPPED:  # A lost lease has left the files.
                    dnsmasq.remove(dnsmasq.DIRECTORY / tunnel.config.interface)

    def _settings(self, tunnel: str) -> TunnelDns | None:
        return self._node.replica.applier.machine.tunnels.of(TunnelDns).records.get(tunnel)

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterator[Condition]:
        """Yield a check for each tunnel's name server.

        A failure only lowers the node's priority, since a hub without DNS is better than no hub.
        """
        for name in tunnel_names(services):
            yield Condition(
                check="dns",
                service=service_name(name),
                ask=partial(self._why_cannot_run, name),
                interval=port_check.INTERVAL_SECONDS,
                failures=port_check.FAILURES,
                successes=port_check.SUCCESSES,
                weight=-MAX_WEIGHT,
            )

    async def _why_cannot_run(self, tunnel: str) -> str:
        await trio.lowlevel.checkpoint()
        dns = self._settings(tunnel)
        trials = self._trials.setdefault(tunnel, port.Trials(self._clock))
        self._obstacles[tunnel] = await _obstacle(self._node, dns, trials) if dns else ""
        return self._obstacles[tunnel]


def resolver_of(node: Node, tunnel: str) -> Supervised | None:
    services = node.services
    supervised = services.supervisor.all if isinstance(services, TenureManager) else []
    return next((each for each in supervised if each.name == service_name(tunnel)), None)


async def readiness(node: Node, dns: TunnelDns) -> Readiness:
    found = await upstreams.examine(node.history.clock, upstreams.upstreams_of(dns))
    of_firewall = await _firewall_finding(node, dns)
    closed_port = None
    if isinstance(of_firewall, DnsDropped | DnsPortClosed):
        closed_port = DnsPortClosed(dns.service, node.node_id, of_firewall.interface)
    return Readiness(
        obstacle=await _obstacle(node, dns, port.Trials(node.history.clock)),
        failed_upstreams={each.address: it.why for each, it in found.items() if it.why},
        closed_port=closed_port,
        grades={each.address: it.grade for each, it in found.items() if not each.domain},
        notices=(str(of_firewall),) if isinstance(of_firewall, DnsFirewallUnknown) else (),
    )


async def _obstacle(node: Node, dns: TunnelDns, trials: port.Trials) -> str:
    if why := await trio.to_thread.run_sync(dnsmasq.why_not_installed, abandon_on_cancel=True):
        return why
    if _has_port(node, dns) or port_check.members_share_a_machine(node):
        return ""
    # Nothing is awaited between the look at the service and a probe, so no start can meet one.
    if why := port.why_taken(dns.address):
        return why
    tunnel = tunnels_of(node).get(dns.service)
    if tunnel and not tunnel.is_up and await trials.would_be_taken(dns.address):
        return "" if _has_port(node, dns) else port.TAKES_NEW_ADDRESSES
    return ""


def _has_port(node: Node, dns: TunnelDns) -> bool:
    own = resolver_of(node, dns.service)
    return own is not None and own.state not in (ServiceState.STOPPED, ServiceState.WAITING)


async def _firewall_finding(node: Node, dns: TunnelDns) -> OfFirewall | None:
    tunnel = tunnels_of(node).get(dns.service)
    if tunnel is None:
        return None
    try:
        addresses = (await tunnel.file()).addresses
    except ServiceFailed:  # The tunnel has a warning of its own.
        return None
    own = next((each for each in addresses if str(each.ip) == dns.address), None)
    if own is None:
        return None
    interface = tunnel.config.interface
    was_up = tunnel.is_up
    udp = tcp = Passage.UNKNOWN
    clock = node.history.clock
    with clock.deadline_scope(clock.now() + LISTING_SECONDS):
        queries = [Query(interface, each, own.network, own.ip) for each in ("udp", "tcp")]
        udp, tcp = await firewall.passages(queries)
    # On a standby, a hook of the tunnel may still open the port.
    if udp is Passage.CLOSED and was_up and tunnel.is_up:
        return DnsDropped(dns.service, node.node_id, interface)
    if Passage.CLOSED in (udp, tcp):
        return DnsPortClosed(dns.service, node.node_id, interface)
    if udp is Passage.UNKNOWN:
        return DnsFirewallUnknown(dns.service, node.node_id, interface)
    return None


async def hidden_subdomains(node: Node, dns: TunnelDns) -> DnsHidesSubdomains | None:
    names = dnsmasq.foreign_names(dns)
    with suppress(OSError):  # That is an obstacle.
        version = await trio.to_thread.run_sync(dnsmasq.installed_version, abandon_on_cancel=True)
        if names and version < dnsmasq.WITH_WILDCARDS:
            return DnsHidesSubdomains(dns.service, node.node_id, listed(names))
    return None
