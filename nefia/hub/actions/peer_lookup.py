"""The actions that list and show peers."""

from collections.abc import Sequence

import trio

from nefia.admin.actions.action import performs
from nefia.api.hub.tunnels import (
    Hub,
    PeerFile,
    PeerPage,
    TunnelList,
    TunnelShow,
)
from nefia.config.tunnel.client_file import ClientFile, require_reachable
from nefia.hub.hubs import Hubs, connected_keys, hub_of
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_search import HubState


class PeerLookup:
    def __init__(self, hubs: Hubs) -> None:
        self._node = hubs.node
        self._hubs = hubs
        self._listing = trio.Lock()
        """Each request may go through all peers, so hundreds at once would delay heartbeats."""

    @performs(TunnelList)
    async def page(self, request: TunnelList) -> PeerPage:
        await self._hubs.context.machine(request)
        async with self._listing:
            tunnel, directory = await self._hubs.find(request.service)
            now = self._hubs.now()
            sightings = self._node.machine.tunnels.sightings.records
            files = self._hubs.files(tunnel, directory)
            heard = tunnel.peer_status if tunnel.is_up else {}

            def last_handshake(key: str) -> int:
                live = heard.get(key)
                if live and live.latest_handshake:
                    return live.latest_handshake
                stored = sightings.get((directory.service, key))  # Perhaps by an earlier leader.
                return stored.handshake if stored else 0

            def look_up() -> tuple[Sequence[KnownPeer], str | None, Hub]:
                state = HubState(
                    now, connected_keys(tunnel), tunnel.is_left_out, last_handshake, files.outdated
                )
                return *directory.search.page(request, state), hub_of(tunnel, directory)

            page, cursor, hub = await self._hubs.in_thread(look_up)
        return PeerPage([self._hubs.view(tunnel, each) for each in page], cursor, hub)

    @performs(TunnelShow)
    async def show(self, request: TunnelShow) -> PeerFile:
        await self._hubs.context.machine(request)
        async with self._listing:
            tunnel, directory = await self._hubs.find(request.service)
            found, hub = await self._hubs.in_thread(
                lambda: (directory.require(request.name), hub_of(tunnel, directory))
            )
        require_reachable(hub)
        peer = self._hubs.view(tunnel, found)
        text = ClientFile.of(hub, peer.client, group=peer.group).text(peer)
        return PeerFile(peer, hub, text, directory.registry.may_reach(hub.service, found.group))
