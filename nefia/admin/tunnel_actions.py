"""What the actions on the peers of tunnels do (SPEC 9, "The hub's peers")."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar

import structlog
import trio

from nefia.base.asking import client_who_asks, who_asks
from nefia.base.errors import InvalidArgument, NotFound, Overloaded
from nefia.base.text import format_address, format_instant
from nefia.node.node import Node
from nefia.services.leadership import Leadership
from nefia.services.tunnel.directory import KnownPeer, PeerDirectory, networks_around
from nefia.services.tunnel.hub import Tunnel
from nefia.state.commands import AddTunnelPeer, RemoveTunnelPeer
from nefia.state.records import PeerState, Refusal, TunnelOutcome
from nefia.state.tables import page_of

TUNNEL = "tunnel"
"""The kind of the events in the history."""
LEFT_OUT = "left_out"
"""Shown as the state of an active peer that the hub cannot serve."""
THREAD_SECONDS = 10.0
MAX_THREADS = 2

_UNHEARD = {"endpoint": None, "latest_handshake": None, "received_bytes": 0, "sent_bytes": 0}

T = TypeVar("T")

_log = structlog.get_logger()


class TunnelActions:
    """`params` are those of `tunnel_table`. All raise NefiaError.

    Each looks at all peers: hundreds at once would hold up heartbeats. So there is one of each
    kind at a time, and no removal waits for additions.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._threads = trio.CapacityLimiter(MAX_THREADS)
        self._adding, self._removing, self._listing = trio.Lock(), trio.Lock(), trio.Lock()

    async def add(self, params: Any, request_id: str) -> dict[str, Any]:
        if params.expires_ms == 0:
            raise InvalidArgument('"expires" must be more than 0', hint="leave it out for no end")
        async with self._adding:
            await self._node.replica.read()
            tunnel, directory = await self._find(params.service)
            members = self._node.replica.raft.log.configuration.members
            asked = AddTunnelPeer(
                service=directory.service,
                name=params.name,
                public_key=params.public_key,
                allowed_ips=params.allowed_ips,
                endpoint=params.endpoint,
                keepalive_seconds=params.keepalive,
                lifetime_ms=params.expires_ms or 0,
            )

            def complete() -> AddTunnelPeer:
                interface = tunnel.config.interface
                around = networks_around(interface, members) if asked.allowed_ips else {}
                return directory.addition(asked, params.preshared_key, around)

            what = "changed" if asked.public_key in directory.records else "added"
            if directory.only_in_file(asked.public_key):
                what = ""  # an import lets nobody in, and would be all that the history holds
            return await self._change(tunnel, await self._aside(complete), request_id, what)

    async def remove(self, params: Any, request_id: str) -> dict[str, Any]:
        async with self._removing:
            await self._node.replica.read()
            tunnel, directory = await self._find(params.service)
            command = await self._aside(lambda: directory.removal(params.name, force=params.force))
            known = directory.records.get(command.public_key)
            if known is not None and known.is_removed:
                request_id = ""  # it changes nothing, and may be of another that had this name
            return await self._change(tunnel, command, request_id, "removed")

    async def page(self, params: Any) -> dict[str, Any]:
        async with self._listing:
            tunnel, directory = await self._find(params.service)
            peers = await self._aside(lambda: sorted(directory.peers(), key=attrgetter("cursor")))
            hub = await self._aside(lambda: _hub(tunnel, directory))
        wanted = (each for each in peers if params.removed or each.state is not PeerState.REMOVED)
        page, more = page_of((each for each in wanted if each.cursor > params.cursor), params.limit)
        return {
            "peers": [self._view(tunnel, each) for each in page],
            "cursor": page[-1].cursor if more else None,
            "hub": hub | {"up": tunnel.is_up},
        }

    async def _change(
        self, tunnel: Tunnel, command: AddTunnelPeer | RemoveTunnelPeer, request_id: str, what: str
    ) -> dict[str, Any]:
        """`what` the history says that the peer is; "" for nothing."""
        replica, before = self._node.replica, tunnel.shared.register().peers
        outcome = await replica.change(command, request_id, client_who_asks())
        if isinstance(outcome, Refusal):
            raise outcome.to_error()
        assert isinstance(outcome, TunnelOutcome)
        peer, after = outcome.peer, tunnel.shared.register()
        in_effect = await tunnel.align() and not tunnel.leaves_out(peer.public_key)
        place = peer.service, peer.public_key
        if what and before.get(place) != after.peers.get(place):  # not of a repetition
            detail = f"{peer.name} of {peer.service} is {what}: {', '.join(peer.allowed_ips)}"
            _log.info("tunnel_changed", what=detail, by=who_asks("this node"))
            await self._node.chronicle.record(TUNNEL, replica.raft.node_id, detail)
        view = self._view(tunnel, KnownPeer.of_record(peer, after.time_ms))
        return {"peer": view, "changed": outcome.changed, "in_effect": in_effect}

    async def _find(self, name: str) -> tuple[Tunnel, PeerDirectory]:
        services, node_id = self._node.services, self._node.replica.raft.node_id
        supervised = services.supervisor.all if isinstance(services, Leadership) else []
        tunnels = {s.name: s.service for s in supervised if isinstance(s.service, Tunnel)}
        if not tunnels:
            hint = "list a service of the kind wireguard in nefia.yaml"
            raise NotFound(f"{node_id} has no tunnel", hint=hint)
        if not name and len(tunnels) == 1:
            [name] = tunnels
        if name not in tunnels:
            hint = "name one of them, with --service"
            raise InvalidArgument(f"the tunnels are {', '.join(tunnels)}", hint=hint)
        tunnel = tunnels[name]
        hub, register = await tunnel.file(), tunnel.shared.register()
        return tunnel, PeerDirectory(name, hub, register.of(name, hub), register.time_ms)

    async def _aside(self, work: Callable[[], T]) -> T:
        with trio.move_on_after(THREAD_SECONDS):
            return await trio.to_thread.run_sync(
                work, abandon_on_cancel=True, limiter=self._threads
            )
        raise Overloaded("this machine is too busy, or the members' names are not found in time")

    def _view(self, tunnel: Tunnel, peer: KnownPeer) -> dict[str, Any]:
        figures = tunnel.figures.get(peer.public_key) if tunnel.is_up else None
        expires_ms = peer.expires_ms and peer.expires_ms + self._node.wall_offset_ms()
        return {
            "name": peer.name,
            "public_key": peer.public_key,
            "allowed_ips": peer.allowed_ips,
            "state": LEFT_OUT if tunnel.leaves_out(peer.public_key) else peer.state.value,
            "source": peer.source,
            "has_preshared_key": peer.has_preshared_key,
            "expires_at": format_instant(expires_ms) if expires_ms else None,
            **(figures.to_json() if figures else _UNHEARD),
        }


def _hub(tunnel: Tunnel, directory: PeerDirectory) -> dict[str, Any]:
    """What a client has to know of it."""
    source, port = tunnel.config.source, directory.hub.listen_port
    floating = format_address(source, port) if source and port else None
    return {
        "service": directory.service,
        "public_key": directory.public_key,
        "endpoint": tunnel.config.endpoint or floating,
        "networks": [*dict.fromkeys(str(each.network) for each in directory.hub.addresses)],
    }
