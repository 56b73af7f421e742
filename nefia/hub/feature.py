"""What the hub adds to a daemon: the owners of its actions, and its services."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import dropwhile

import trio

from nefia.admin.actions.context import Context
from nefia.api.remarks import Remark
from nefia.base.clock import sleep
from nefia.base.container import is_container
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.config.tunnel.nat_source import missing_nat_source
from nefia.config.tunnel.references import tunnel_names
from nefia.hub import forwarding_check, port_check
from nefia.hub.access.enforcer import Enforcers
from nefia.hub.access.kernel_check import KernelCheck
from nefia.hub.access.member_ports import MemberPorts, member_ports
from nefia.hub.actions.acme import AcmeActions
from nefia.hub.actions.assigning import Assigning
from nefia.hub.actions.audit import Audit
from nefia.hub.actions.connection_log import ConnectionLogActions
from nefia.hub.actions.default_dns import DefaultDns
from nefia.hub.actions.dns import DnsActions
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.grants import GrantActions
from nefia.hub.actions.group_admin import GroupAdmin
from nefia.hub.actions.help_desk import HelpDesk
from nefia.hub.actions.inviting import Inviting
from nefia.hub.actions.lost_machine import LostMachine
from nefia.hub.actions.machines import MachineActions
from nefia.hub.actions.passkeys import PasskeyActions
from nefia.hub.actions.peer_admin import PeerAdmin
from nefia.hub.actions.peer_import import PeerImport
from nefia.hub.actions.peer_lookup import PeerLookup
from nefia.hub.actions.person_admin import PersonAdmin
from nefia.hub.actions.portal import PortalActions
from nefia.hub.actions.probing import Probing
from nefia.hub.actions.provider_change import ProviderChange
from nefia.hub.actions.recheck_admin import RecheckAdmin
from nefia.hub.actions.rechecks import Rechecks
from nefia.hub.actions.reissuing import Reissuing
from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.address_check import AddressCheck
from nefia.hub.answers.watches import Watches
from nefia.hub.connections.replication import Replication
from nefia.hub.diverted_ports import DivertedPorts
from nefia.hub.dns.resolvers import Resolvers
from nefia.hub.gateway import notices
from nefia.hub.gateway.exposure import Exposure
from nefia.hub.gateway.keeper import Gateways
from nefia.hub.gateway.uplinks import Uplinks
from nefia.hub.hubs import Hubs, tunnels_of
from nefia.hub.link.foreign_links import ForeignLinks
from nefia.hub.peers.replicated_state import ReplicaTunnelStore
from nefia.hub.people.timekeeper import keep_dates
from nefia.hub.service import Tunnel
from nefia.hub.standby import WORKING_KEYS, send_working_keys, stay_prepared, take_working_keys
from nefia.hub.tunnel_changes import TunnelChanges
from nefia.services.checks.eligibility import Condition
from nefia.services.factory import Site
from nefia.services.kinds import Parts
from nefia.services.tenure import TenureManager
from nefia.state.cluster.conditions import open_conditions

RECALL_PAUSES_SECONDS = (0.1, 1.0)
"""The pauses before each packet that calls a tunnel's peers back. The first lets the returning
member fence its own tunnel."""


def owners(context: Context) -> list[object]:
    hubs = Hubs(context)
    grants, lookup = GrantActions(hubs), PeerLookup(hubs)
    gate = Gate(hubs, grants)
    rechecks = Rechecks(gate)
    context.node.leader_tasks.append(partial(keep_dates, hubs))
    return [
        PeerAdmin(hubs),
        PeerImport(hubs),
        Probing(hubs),
        lookup,
        rules := RuleAdmin(hubs),
        Audit(gate, rules),
        ConnectionLogActions(gate),
        DefaultDns(gate),
        DnsActions(hubs),
        grants,
        people := PersonAdmin(gate),
        Inviting(gate, people),
        GroupAdmin(gate, people),
        Reissuing(gate),
        Assigning(gate),
        PortalActions(gate, rechecks),
        rechecks,
        RecheckAdmin(gate, rechecks),
        ProviderChange(gate, rechecks),
        PasskeyActions(gate),
        AcmeActions(gate),
        LostMachine(hubs, grants),
        HelpDesk(gate, lookup),
        MachineActions(gate),
    ]


class HubServices:
    """Makes a node's tunnels, and keeps their gateways and access rules, which outlive a reload."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._foreign_links = foreign = ForeignLinks()
        self._gateways = Gateways(site.clock, foreign_links=foreign)
        self._enforcers = Enforcers(site.clock, site.nursery, self._member_ports, foreign)
        self._kernel_check = KernelCheck(self._enforcers, site.clock)
        self._address_check = AddressCheck(site.node, site.clock)
        self._watches = Watches(
            site.node.node_id,
            site.clock,
            partial(tunnels_of, site.node),
            self._member_ports,
            lambda: open_conditions(site.node.machine.history_after(0)),
        )
        self._replication = Replication(site.node, site.clock, site.nursery)
        self._exposure = Exposure(site.clock)
        self._recall_wanted = trio.Event()
        site.node.returning_members.observers.append(self._reclaim_peers)
        self._uplinks: dict[str, Uplinks] = {}
        self._diverted = DivertedPorts(site.node, site.clock)
        self._resolvers = Resolvers(site.node, site.clock, site.guarded)
        site.node.calls.serve(WORKING_KEYS, partial(take_working_keys, site.node, site.clock))
        site.node.conditions.add_source(self._remarks)
        self._changes = TunnelChanges(site.node.replica)
        site.node.change_checks.append(self._changes.check)
        site.nursery.start_soon(self._close_uplinks)
        site.nursery.start_soon(self._gateways.run)
        site.nursery.start_soon(self._replication.run)
        site.nursery.start_soon(self._recall_peers)
        site.nursery.start_soon(self._resolvers.run)
        site.nursery.start_soon(self._resolvers.watch_firewalls)
        if site.has_guard:
            site.nursery.start_soon(self._enforcers.adopt_leftovers)
            site.nursery.start_soon(self._watches.adopt_leftovers)
            site.nursery.start_soon(stay_prepared, site.node, site.clock)
        if site.has_guard or is_container():
            site.nursery.start_soon(self._exposure.run)
            site.nursery.start_soon(self._diverted.run)
        site.nursery.start_soon(self._watches.run)

    def _member_ports(self) -> MemberPorts:
        return member_ports(self._site.raft_addresses(), self._site.node.resolver)

    def make(self, config: ServiceConfig, parts: Parts) -> Tunnel | None:
        if not isinstance(config, WireguardConfig):
            return None
        replica, gateways = parts.node.replica, self._gateways
        if config.gateway and is_container():
            gateways.adopt(config.interface)
        store = ReplicaTunnelStore(replica, config.name, parts.configured, parts.is_started)
        enforcer = self._enforcers.of(config.interface)
        return Tunnel(
            parts.guarded(),
            store,
            parts.clock,
            gateways=gateways,
            enforcer=enforcer,
            connections=self._replication.of(config.name),
            await_later_services=partial(self._await_services_after, config.name),
            send_working_keys=partial(send_working_keys, parts.node, config.name),
            on_file_followed=partial(parts.node.drift_monitor.apply_files, str(config.config)),
        )

    async def _await_services_after(self, name: str) -> None:
        """Return once the vital services after this one are ready."""
        services = self._site.node.services
        if isinstance(services, TenureManager):
            later = [*dropwhile(lambda each: each.name != name, services.supervisor.vital)][1:]
            for each in later:
                await services.supervisor.until_passed(each)

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        self._replication.configure(services)
        self._exposure.configure(services)
        self._diverted.services = services
        self._resolvers.note_reload()
        self._site.nursery.start_soon(self._changes.note_loaded, services)

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterator[Condition]:
        names = tunnel_names(services)
        for gone in self._uplinks.keys() - names:
            self._uplinks.pop(gone).close()
        for name in names:
            new = Uplinks(name, self._site.node.replica, self._site.clock)
            yield self._uplinks.setdefault(name, new).condition(services)
        yield from self._foreign_links.conditions(services)
        yield from port_check.conditions(self._site.node, services, self._diverted)
        yield from forwarding_check.conditions(services)
        if self._site.has_guard:
            yield from self._kernel_check.conditions(services)
            yield from self._address_check.conditions(services)
        yield from self._resolvers.conditions(services)

    async def _close_uplinks(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            for each in self._uplinks.values():
                each.close()

    def _remarks(self) -> Iterator[Remark]:
        yield from self._enforcers.remarks()
        yield from self._replication.remarks()
        yield from self._watches.remarks()
        yield from self._exposure.notices
        yield from self._resolvers.remarks()
        yield from port_check.warnings(self._site.node, self._diverted)
        for name, tunnel in tunnels_of(self._site.node).items():
            config, services = tunnel.config, [*tunnel.store.configured()]
            yield from missing_nat_source(config, services)
            if self._site.node.may_lead and not tunnel.is_up:
                yield from (each for each in self._exposure.blocked if each.service == name)
            if tunnel.is_up and config.keeps_connections:
                survey = self._gateways.survey_of(config.interface)
                exits = self._uplinks[name].exits if name in self._uplinks else set()
                routed = {each for each in exits if each.version in tunnel.ip_versions}
                own_sources = self._replication.of(name).own_sources
                yield from notices.of_running(config, services, survey, routed, own_sources)

    def _reclaim_peers(self) -> None:
        """Take back the peers that a returning member may have captured as a stale leader."""
        if self._running():
            self._recall_wanted.set()

    def _running(self) -> list[Tunnel]:
        return [each for each in tunnels_of(self._site.node).values() if each.is_up]

    async def _recall_peers(self) -> None:
        while True:
            await self._recall_wanted.wait()
            self._recall_wanted = trio.Event()
            for seconds in RECALL_PAUSES_SECONDS:
                await sleep(self._site.clock, seconds)
                for tunnel in self._running():
                    await tunnel.recall_peers()
