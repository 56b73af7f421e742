"""Lets the portal's administrators see and change the name servers in new files."""

from __future__ import annotations

from nefia.admin.actions.action import performs
from nefia.api.hub import name_servers as api
from nefia.api.hub.tunnels import ClientParams, TunnelSetDefaults
from nefia.hub.actions import name_servers
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.peer_admin import PeerAdmin
from nefia.hub.peers.peer_directory import PeerDirectory


class DefaultDns:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate

    @performs(api.PortalNameServers)
    async def show(self, request: api.PortalNameServers) -> api.NameServers:
        async with self._gate.visit(request, admin=True) as visit:
            warnings = await name_servers.of_tunnel(visit.hubs, visit.grant.service)
            in_files = visit.directory.defaults.client.dns or ()
            return api.NameServers(in_files, warnings, _hub_in(visit.directory))

    @performs(api.PortalSetNameServers)
    async def change(self, request: api.PortalSetNameServers) -> api.NameServers:
        async with self._gate.visit(request, admin=True) as visit:
            service = visit.grant.service
            if request.dns:
                asked = TunnelSetDefaults(service, ClientParams(dns=request.dns).check())
            else:
                asked = TunnelSetDefaults(service, unset=("dns",))
            result = await PeerAdmin(visit.hubs, visit.hubs.context.commit).set_defaults(asked)
            warnings = await name_servers.of_tunnel(visit.hubs, service)
            return api.NameServers(
                result.defaults.client.dns or (), warnings, _hub_in(visit.directory)
            )


def _hub_in(directory: PeerDirectory) -> str | None:
    return directory.dns.address if directory.dns else None
