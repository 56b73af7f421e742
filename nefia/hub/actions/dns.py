"""The actions that switch a hub's name server on and off, change it and show it.

Switching it on takes two commits. The first stores the server's settings. The second makes the hub
the name server in *new files*, the WireGuard configurations that devices get from now on. Switching
it off goes in the reverse order, so that no new file names a hub that does not answer. While the
server is on but new files do not name it, each result has a warning.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TypeAlias

import trio
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import TunnelDnsChanged
from nefia.api.hub import dns as api
from nefia.api.hub import losses
from nefia.api.hub.tunnels import ClientParams, TunnelSetDefaults
from nefia.api.losses import require_accepted
from nefia.api.remarks.dns import DnsDenied
from nefia.base.clock import sleep
from nefia.base.errors import Conflict, NefiaError
from nefia.base.text import ip_of, listed
from nefia.config.tunnel.client_routes import LOCAL_NETWORKS, is_within
from nefia.hub import former_values
from nefia.hub.access import published_names
from nefia.hub.actions.name_servers import reach_of
from nefia.hub.actions.peer_admin import PeerAdmin
from nefia.hub.dns import settings
from nefia.hub.dns.memory import DnsMemory
from nefia.hub.dns.resolvers import CHECK_DNS, Readiness, hidden_subdomains, readiness, resolver_of
from nefia.hub.dns.service import DnsService
from nefia.hub.dns.upstreams import Grade, is_domain_known, upstreams_of
from nefia.hub.hubs import Hubs
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.reach import Reach
from nefia.services.interface import ServiceState
from nefia.state.commands import SetTunnelDns
from nefia.state.records import PeerState, TunnelDns

CHECK_SECONDS = 15.0
APPLY_SECONDS = 5.0
POLL_SECONDS = 0.05

Reports: TypeAlias = dict[str, Readiness | None]
"""By node. One that does not answer has None."""


class DnsActions:
    def __init__(self, hubs: Hubs) -> None:
        self._hubs = hubs
        self._node = hubs.node
        self._changing = trio.Lock()

    @performs(api.DnsShow)
    async def show(self, request: api.DnsShow) -> api.HubDns:
        await self._hubs.context.machine(request)
        return await self._view(request.service)

    @performs(api.DnsOn)
    async def switch_on(self, request: api.DnsOn) -> api.DnsResult:
        async with self._changing:
            await self._node.replica.read()
            reach = await reach_of(self._hubs, request.service)
            directory = reach.directory
            new = settings.switched_on(directory, reach.hub, request)
            found = await self._ask_nodes(new)
            warnings = await self._hubs.in_thread(
                lambda: self._judge_nodes(directory, new, found, force=request.force)
            )
            warnings += settings.unknown_forwards(directory.dns, request)
            warnings += await self._hubs.in_thread(
                lambda: settings.unknown_groups(directory, request)
            )
            if request.domain:
                warnings += await self._check_domain(directory, new, force=request.force)
            if directory.dns is None:
                await DnsMemory(self._node.replica, new.service).store_excused(())
            if request.without is not None:
                await self._hubs.record_files(self._hubs.tunnel(new.service), directory)
            changed = await self._store(directory, new, request.request_id)
            await self._await_effect(new.service, new)
            await self._remember_grades(
                new, found, afresh=request.force and bool(request.upstreams)
            )
            given = request.upstreams, request.forwards, request.domain, request.without is not None
            is_bare = not any(given)
            if directory.dns is None or (is_bare and not _hub_in_new_files(directory)):
                in_files = directory.defaults.client.dns or ()
                domains = [each for each in in_files if not ip_of(each)]
                changed |= await self._set_default(new.service, [new.address, *domains])
            return api.DnsResult(await self._view(new.service, warnings), changed)

    @performs(api.DnsName)
    async def name(self, request: api.DnsName) -> api.DnsResult:
        async with self._changing, self._hubs.adding, self._hubs.changing_policy:
            _, directory = await self._hubs.find_as_leader(request.service)
            new = await self._hubs.in_thread(lambda: settings.with_server(directory, request))
            changed = await self._store(directory, new, request.request_id)
        await self._await_effect(new.service, new)
        view = await self._view(new.service)
        if hidden := await hidden_subdomains(self._node, new):
            view.warnings = (*view.warnings, str(hidden))
        return api.DnsResult(view, changed)

    @performs(api.DnsOff)
    async def switch_off(self, request: api.DnsOff) -> api.DnsResult:
        async with self._changing:
            _, directory = await self._hubs.find_as_leader(request.service)
            old = directory.dns
            if old:
                lost = losses.of_dns_off(await self._view(directory.service))
                require_accepted(lost, request.accept)
            in_files = directory.defaults.client.dns or ()
            if old and (own := _hub_in_new_files(directory)):
                servers = [each for each in old.upstreams if not is_within(each, LOCAL_NETWORKS)]
                kept = [each for each in in_files if each not in (*own, old.domain)]
                await self._set_default(old.service, [*dict.fromkeys([*servers, *kept])])
            changed = await self._store(directory, None, request.request_id)
            await self._await_effect(directory.service, None)
            with suppress(NefiaError):  # It is off, and that answer must not be lost.
                await DnsMemory(self._node.replica, directory.service).store_best_grades({})
            return api.DnsResult(await self._view(directory.service), changed)

    def _judge_nodes(
        self, before: PeerDirectory, new: TunnelDns, found: Reports, *, force: bool
    ) -> list[str]:
        """Return warnings, or raise Conflict. A fault that exists already prevents no change."""
        old = before.dns
        added = {it.address for it in upstreams_of(new) if not old or it not in upstreams_of(old)}
        obstacles = [
            f"on {node}, {it.obstacle}" for node, it in found.items() if it and it.obstacle
        ]
        if obstacles and not old:
            hint = "correct that, and run this again"
            raise Conflict(f"the hub cannot answer DNS: {'; and '.join(obstacles)}", hint=hint)
        warnings = [f"The hub cannot answer DNS: {each}." for each in obstacles]
        for node, each in found.items():
            if each is None:
                warnings.append(f"{node} does not answer, and was not checked.")
                continue
            is_leader = node == self._node.node_id
            for address, why in each.failed_upstreams.items():
                takes_queries = each.grades.get(address) == Grade.ANSWERS
                if is_leader and address in added and not takes_queries and not force:
                    hint = "check the address, and that it accepts queries from all nodes"
                    raise Conflict(f"{address} {why}", hint=f"{hint}; --force takes it anyway")
                # A standby has no tunnel, and so cannot reach what is behind a device.
                if is_leader or not settings.is_behind_device(before, address):
                    warnings.append(f"From {node}, the upstream {address} {why}.")
            if each.closed_port:
                warnings.append(str(each.closed_port))
            warnings += each.notices
        return warnings

    async def _remember_grades(self, dns: TunnelDns, found: Reports, *, afresh: bool) -> None:
        """With `afresh`, an upstream need no longer do what it has done before."""
        memory = DnsMemory(self._node.replica, dns.service)
        own = found[self._node.node_id]
        assert own is not None
        before = {} if afresh else memory.best_grades
        best = {ip: max(grade, before.get(ip, Grade.SILENT)) for ip, grade in own.grades.items()}
        with suppress(NefiaError):  # The name server's own watch stores them too.
            await memory.store_best_grades(best)

    async def _check_domain(
        self, before: PeerDirectory, new: TunnelDns, *, force: bool
    ) -> list[str]:
        """Return warnings about a new domain, or raise Conflict if it is in use."""
        former = before.dns.domain if before.dns else api.DEFAULT_DOMAIN
        if new.domain == former:
            return []
        if not force and await is_domain_known(self._node.history.clock, new):
            raise Conflict(
                f"an upstream knows {new.domain}, and the hub would hide all names in it",
                hint=f"choose an unused one, such as {_unused(new)}; --force takes it anyway",
            )
        warnings = [f"Names in {new.domain} are no longer forwarded."]
        if former in (before.defaults.client.dns or ()):
            warnings.append(f"Files still search {former}. See nefia tunnel defaults --dns.")
        return warnings

    async def _ask_nodes(self, dns: TunnelDns) -> Reports:
        """Ask all members but the witnesses."""
        node = self._node
        found: Reports = {}
        silent = node.takeover.cannot_vote()

        async def ask(member: str) -> None:
            found[member] = None
            if member not in silent:
                with suppress(NefiaError):
                    asked = replace(dns, servers=(), without=())
                    found[member] = await node.calls.ask(member, CHECK_DNS, asked, CHECK_SECONDS)

        async with trio.open_nursery() as nursery:
            for member in node.configuration.ids:
                if member != node.node_id and not node.takeover.is_witness(member):
                    nursery.start_soon(ask, member)
            found[node.node_id] = await readiness(node, dns)
        return dict(sorted(found.items()))

    async def _store(self, before: PeerDirectory, new: TunnelDns | None, request_id: str) -> bool:
        """Commit the settings, and return whether they are new."""
        if new == before.dns:
            return False
        service = before.service
        await self._hubs.context.commit(SetTunnelDns(service, new), request_id)
        if not new:
            change = "switched off"
        elif before.dns:
            change = "changed"
        else:
            change = "switched on"
        for said in former_values.of_dns(before.dns, new):
            await self._hubs.record(TunnelDnsChanged(service, change, said))
        return True

    async def _await_effect(self, service: str, new: TunnelDns | None) -> None:
        clock = self._node.history.clock
        with clock.deadline_scope(clock.now() + APPLY_SECONDS):
            while self._in_force(service) != new:
                await sleep(clock, POLL_SECONDS)

    def _in_force(self, tunnel: str) -> TunnelDns | None:
        resolver = resolver_of(self._node, tunnel)
        if resolver is None or resolver.state is not ServiceState.RUNNING:
            return None
        assert isinstance(resolver.service, DnsService)
        return resolver.service.dns

    async def _set_default(self, service: str, dns: Sequence[str]) -> bool:
        request = TunnelSetDefaults(service, ClientParams(dns=tuple(dns)))
        try:
            result = await PeerAdmin(self._hubs).set_defaults(request)
        except NefiaError as error:
            raise error.with_unknown_outcome() from None
        return result.changed

    async def _view(self, service: str, warnings: Sequence[str] = ()) -> api.HubDns:
        reach = await reach_of(self._hubs, service)
        view = await self._hubs.in_thread(lambda: _stored_view(reach))
        if view.dns and self._node.leads:
            resolver = resolver_of(self._node, view.service)
            if resolver is None:
                view.error = "it has not been started yet"
            elif resolver.state is not ServiceState.RUNNING:
                view.error = resolver.error or f"{resolver.name} is {resolver.state.value}"
            elif not warnings:
                remarks = resolver.service.status().remarks
                # `closed_groups` is newer than the watch's last look at the rules.
                of_upstreams = (each for each in remarks if each.code != DnsDenied.code())
                warnings = [each.message for each in of_upstreams if each.level == "warning"]
        view.warnings = (*warnings, *view.warnings)
        return view


def _unused(dns: TunnelDns) -> str:
    return api.DEFAULT_DOMAIN if dns.domain.startswith("devices.") else f"devices.{dns.domain}"


def _stored_view(reach: Reach) -> api.HubDns:
    directory = reach.directory
    dns = directory.dns
    own = {str(each.ip) for each in directory.hub.addresses}
    devices = [each for each in directory.peers if each.state is not PeerState.REMOVED]
    named = [*map(reach.name_servers_in_use, devices)]
    return api.HubDns(
        service=directory.service,
        dns=settings.shown(published_names.resolved(dns, directory.policy)) if dns else None,
        new_files=directory.defaults.client.dns or (),
        devices=len(devices),
        files=sum(not own.isdisjoint(each or ()) for each in named),
        unknown_files=named.count(None),
        closed_groups=tuple(reach.groups_without_hub_dns()),
        warnings=tuple(_pitfalls(directory, dns)) if dns else (),
    )


def _hub_in_new_files(directory: PeerDirectory) -> set[str]:
    """Return those of the hub's addresses that new files name."""
    own = {str(each.ip) for each in directory.hub.addresses}
    return own.intersection(directory.defaults.client.dns or ())


def _pitfalls(directory: PeerDirectory, dns: TunnelDns) -> Iterator[str]:
    yield from map(str, published_names.warnings(dns, directory.policy))
    yield from settings.expiring_upstreams(directory, dns)
    in_files = [each.lower().rstrip(".") for each in directory.defaults.client.dns or ()]
    if not _hub_in_new_files(directory):
        yield "New files do not name the hub. To change that, run: nefia tunnel dns on"
    if dns.domain in in_files:
        yield (
            f"{dns.domain} is a search domain, so whoever names a device can capture a short name "
            "such as payroll. nefia tunnel defaults --dns sets the search domains."
        )
    names = directory.dns_names
    if shared := [it for it in directory.held_names() if names and names.is_contested(it)]:
        yield (
            f"These devices would share a name, so they are named after their addresses: "
            f"{listed(sorted(shared))}. nefia tunnel rename changes that."
        )
    with_own = (each for each in directory.census.active if each.client.dns)
    if others := [each.name for each in with_own if dns.address not in (each.client.dns or ())]:
        yield (
            f"These devices have name servers of their own, also in new files: {listed(others)}. "
            "To change that, run: nefia tunnel set DEVICE --unset dns"
        )
