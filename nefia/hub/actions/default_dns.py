"""Lets the portal's administrators see and change the name servers in new files."""

from nefia.admin.actions.action import performs
from nefia.api.hub import name_servers as api
from nefia.api.hub.tunnels import ClientParams, TunnelSetDefaults
from nefia.hub.actions import name_servers
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.peer_admin import PeerAdmin
from nefia.hub.actions.visit import Visit


class DefaultDns:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate

    @performs(api.PortalNameServers)
    async def show(self, request: api.PortalNameServers) -> api.NameServers:
        async with self._gate.visit(request, admin=True) as visit:
            return await _shown(visit, visit.directory.defaults.client.dns or ())

    @performs(api.PortalSetNameServers)
    async def change(self, request: api.PortalSetNameServers) -> api.NameServers:
        async with self._gate.visit(request, admin=True) as visit:
            service = visit.grant.service
            if request.dns:
                asked = TunnelSetDefaults(service, ClientParams(dns=request.dns).check())
            else:
                asked = TunnelSetDefaults(service, unset=("dns",))
            result = await PeerAdmin(visit.hubs).set_defaults(asked)
            return await _shown(visit, result.defaults.client.dns or ())


async def _shown(visit: Visit, in_files: tuple[str, ...]) -> api.NameServers:
    advice = await name_servers.of_tunnel(visit.hubs, visit.grant.service)
    own = visit.directory.dns
    return api.NameServers(
        dns=in_files,
        warnings=tuple(map(str, advice)),
        hub=own.address if own else None,
        advice=name_servers.for_portal(visit.portal, advice),
    )
