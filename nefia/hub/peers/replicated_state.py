"""A tunnel's access to the replicated state.

The tunnel's service reads its peers here. It also records *sightings*: each peer's last endpoint
and handshake, by which the next leader reaches the peers after a failover.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_network
from typing import Protocol

from attrs import frozen

from nefia.base.text import parse_address
from nefia.config import ServiceConfig
from nefia.hub.link.endpoints import EndpointStore
from nefia.hub.peers.admission import PeerRegistry
from nefia.node.replication.replica import Replica
from nefia.state.commands import RecordSightingsV7, Remember
from nefia.state.records import PeerSighting, TunnelDns, unless_refused


class TunnelStore(EndpointStore, Protocol):
    """All that a `Tunnel` needs from the replicated state."""

    @property
    def configured(self) -> Callable[[], Iterable[ServiceConfig]]: ...

    def registry(self) -> PeerRegistry:
        """Return the peers of all tunnels, as this node has applied them."""

    async def applied(self) -> None:
        """Wait until this node applies more log entries."""

    def leads_in(self, term: int) -> bool:
        """Tell whether this node still leads in `term`, and the service is still started."""

    def usage(self) -> list[tuple[int, int, str]]:
        """See `Tunnels.usage`."""


@frozen
class ReplicaTunnelStore:
    """The `TunnelStore` of one service on a real replica."""

    replica: Replica
    service: str
    configured: Callable[[], Iterable[ServiceConfig]]
    """Returns this node's services as they are configured now."""
    is_started: Callable[[], bool] = lambda: True
    """See `Supervisor.is_started`. A lapse can end the service although its term goes on."""

    def remembered(self) -> Mapping[str, str]:
        return self.replica.applier.machine.service_lease.remembered(self.service)

    async def remember(self, key: str, value: str) -> None:
        unless_refused(await self.replica.change(Remember(self.service, key, value)))

    def sightings(self) -> Mapping[str, PeerSighting]:
        records = self.replica.applier.machine.tunnels.sightings.records
        return {each.public_key: each for each in records.values() if each.service == self.service}

    def orphaned_sightings(self) -> list[PeerSighting]:
        names = {each.name for each in self.configured()}
        records = self.replica.applier.machine.tunnels.sightings.records
        return [each for each in records.values() if each.service not in names]

    async def record(self, sightings: Sequence[PeerSighting]) -> None:
        unless_refused(await self.replica.change(RecordSightingsV7(tuple(sightings))))

    def usage(self) -> list[tuple[int, int, str]]:
        return self.replica.applier.machine.tunnels.usage(self.replica.feature_level)

    def registry(self) -> PeerRegistry:
        return registry_of(self.replica)

    async def applied(self) -> None:
        await self.replica.applier.applied.wait()

    def leads_in(self, term: int) -> bool:
        raft = self.replica.raft
        may_lead = raft.leader is not None or raft.lapse is not None
        return may_lead and raft.term == term and self.is_started()


def registry_of(replica: Replica) -> PeerRegistry:
    machine = replica.applier.machine
    members = {}
    for member in replica.raft.log.configuration.members:
        if network := _host_network(member.address):
            members[network] = member.id
    tunnels = machine.tunnels
    now = machine.time_ms
    return PeerRegistry(
        peers=tunnels.table.records,
        time_ms=now,
        next_expiry_ms=tunnels.next_expiry_ms(now),
        members=members,
        disabled=tunnels.disabled.records,
        profiles=tunnels.profiles.table.records,
        defaults=tunnels.profiles.defaults.records,
        access=tunnels.access.table.records,
        people=tunnels.people.records,
        dns=tunnels.of(TunnelDns).records,
        unused_names=tunnels.access.unused_names.records,
    )


@lru_cache
def _host_network(address: str) -> str:
    """Return a member's IP address as a network, or "" for a host name.

    It is cached, since a hub asks for the registry at each poll, request and change of the state.
    """
    with suppress(ValueError):
        return str(ip_network(parse_address(address)[0].partition("%")[0]))
    return ""
