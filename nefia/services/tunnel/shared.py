"""The replicated state, as a tunnel needs it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import Protocol

from attrs import frozen

from nefia.base.text import parse_address
from nefia.node.replica import Replica
from nefia.services.tunnel.admission import Register
from nefia.services.tunnel.endpoints import EndpointMemory
from nefia.state.commands import Remember
from nefia.state.records import Refusal


class SharedState(EndpointMemory, Protocol):
    def register(self) -> Register:
        """As it is applied here now."""

    async def applied(self) -> None:
        """Return when more is."""

    def leads_in(self, term: int) -> bool: ...


@frozen
class OfReplica:
    """Implements `SharedState`."""

    replica: Replica
    service: str

    def remembered(self) -> Mapping[str, str]:
        return self.replica.applier.machine.succession.remembered(self.service)

    async def remember(self, key: str, value: str) -> None:
        outcome = await self.replica.change(Remember(self.service, key, value))
        if isinstance(outcome, Refusal):
            raise outcome.to_error()

    def register(self) -> Register:
        machine, members = self.replica.applier.machine, {}
        for member in self.replica.raft.log.configuration.members:
            with suppress(ValueError):  # a host name
                host = parse_address(member.address)[0].partition("%")[0]
                members[str(ip_network(host))] = member.id
        tunnels, now = machine.tunnels, machine.time_ms
        return Register(tunnels.table.records, now, tunnels.next_expiry_ms(now), members)

    async def applied(self) -> None:
        await self.replica.applier.applied.wait()

    def leads_in(self, term: int) -> bool:
        return self.replica.raft.leader is not None and self.replica.raft.term == term
