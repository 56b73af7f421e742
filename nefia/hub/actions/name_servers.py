"""Warns if the access rules keep a device from the name server in its WireGuard file.

A guest's file says `DNS = 10.1.0.53`, but no rule opens that address to guests. The device then
connects, and resolves no names.

`of_device`, `of_invitation` and `of_tunnel` return such warnings. They may run after a change has
been committed, so they return nothing if the check itself fails.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from attrs import evolve

from nefia.api.hub.access_answers import Advice
from nefia.api.hub.probes import DroppedNameServers
from nefia.base.errors import NefiaError
from nefia.config.schema.portal import PortalConfig
from nefia.config.tunnel.client_file import ClientFile
from nefia.hub.hubs import Hubs, hub_of
from nefia.hub.peers.reach import MAX_WARNINGS, Reach
from nefia.hub.peers.survey import Survey
from nefia.state.records import Grant


async def reach_of(hubs: Hubs, service: str) -> Reach:
    tunnel, directory = await hubs.find(service)
    hub = await hubs.in_thread(lambda: hub_of(tunnel, directory))
    return Reach(directory, hub, files=hubs.files(tunnel, directory))


async def survey_of(hubs: Hubs, service: str) -> Survey:
    reach = await reach_of(hubs, service)
    tunnel = hubs.tunnel(reach.hub.service)
    return Survey(reach.directory, reach.hub, tunnel.member_ports(), reach.files)


async def of_files(hubs: Hubs, service: str, device: str) -> DroppedNameServers:
    """Check the name servers and the routes of one device, or else of all. Raises NefiaError."""
    survey = await survey_of(hubs, service)
    directory = survey.directory
    reach = Reach(directory, survey.hub, files=survey.files)
    policy = hubs.node.machine.tunnels.access.policy_of(directory.service)

    def find() -> DroppedNameServers:
        peers = [directory.require(device)] if device else directory.peers
        return DroppedNameServers(
            warnings=[*reach.dropped_name_servers(peers)],
            routes=tuple(islice(survey.closed_routes(policy, peers), MAX_WARNINGS)),
        )

    return await hubs.in_thread(find)


async def of_device(
    hubs: Hubs, service: str, device: str, *, only_next: bool = False
) -> tuple[Advice, ...]:
    """With `only_next`, check only the file that the device would get now."""
    if service in hubs.node.machine.tunnels.access.table.records:
        with suppress(NefiaError):
            reach = await reach_of(hubs, service)
            if only_next:
                reach = evolve(reach, files=None)
            return await hubs.in_thread(
                lambda: tuple(reach.name_server_advice([reach.directory.require(device)]))
            )
    return ()


async def of_invitation(hubs: Hubs, invitation: Grant, group: str) -> tuple[str, ...]:
    """`group` is the one that the invited device will have."""
    if invitation.replaces:
        found = await of_device(hubs, invitation.service, invitation.replaces, only_next=True)
        return tuple(map(str, found))
    if invitation.service in hubs.node.machine.tunnels.access.table.records:
        with suppress(NefiaError):
            survey = await survey_of(hubs, invitation.service)
            return await hubs.in_thread(lambda: _of_new_device(survey, invitation, group))
    return ()


def _of_new_device(survey: Survey, invitation: Grant, group: str) -> tuple[str, ...]:
    file = ClientFile.of(survey.hub, invitation.client, group=group)
    dropped = Reach(survey.directory, survey.hub).dropped_for_new_device(group, file)
    routes = invitation.client.routes
    closed = survey.closed_own_routes(survey.directory.policy, group, routes, [invitation.name])
    return *dropped, *closed


async def of_tunnel(hubs: Hubs, service: str) -> tuple[Advice, ...]:
    """Check the files that the devices would get now."""
    if service in hubs.node.machine.tunnels.access.table.records:
        with suppress(NefiaError):
            reach = evolve(await reach_of(hubs, service), files=None)
            return await hubs.in_thread(
                lambda: tuple(islice(reach.name_server_advice(reach.directory.peers), MAX_WARNINGS))
            )
    return ()


def for_portal(portal: PortalConfig, found: Iterable[Advice]) -> tuple[Advice, ...]:
    """A portal that cannot add a missing rule has to show the command."""
    return tuple(Advice(str(it)) if it.rules and not portal.edit_access else it for it in found)
