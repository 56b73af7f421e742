"""The admin actions on the peers of tunnels."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from ipaddress import ip_network
from itertools import islice
from operator import attrgetter
from types import SimpleNamespace
from typing import Any, TypeVar

import structlog
import trio
from attrs import evolve
from msgspec.structs import asdict

from nefia.admin import MAX_IMPORTED_PEERS
from nefia.admin.actions.action import Access, action, actions_of, paging
from nefia.admin.actions.context import Context, read_result
from nefia.admin.parameters import (
    BOOLEAN,
    NAME,
    TEXT,
    Parameter,
    ParameterKind,
    Shape,
    duration,
    shown,
    whole_number,
)
from nefia.admin.protocol import AdminRequest
from nefia.base.caller import caller_key, describe_caller
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound, Overloaded, TooLarge
from nefia.base.text import format_address, format_instant, format_second
from nefia.config.diff import listed
from nefia.config.tunnel.references import competing_routes
from nefia.net.resolver import hosts_of
from nefia.services.tenure import TenureManager
from nefia.services.tunnel.peer_directory import (
    FilePeers,
    KnownPeer,
    PeerDirectory,
    protected_networks,
)
from nefia.services.tunnel.service import Tunnel
from nefia.state.commands import (
    AddTunnelPeer,
    AddTunnelPeerV3,
    RemoveTunnelPeer,
    SetKeyDisabled,
)
from nefia.state.limits import MAX_LIFETIME_MS
from nefia.state.records import PeerState, Refusal, TunnelOutcome
from nefia.state.tables import page_of
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.validation import MAX_16_BITS, MAX_ALLOWED_IPS

TUNNEL = "tunnel"
"""The kind of the events in the history."""
LEFT_OUT = "left_out"
"""Shown as the state of an active peer that the hub cannot serve."""
THREAD_SECONDS = 10.0
MAX_THREADS = 2
IMPORTED_AT_ONCE = 100
"""The most peers in one log entry, which every node applies without a pause."""
NEEDS_UPGRADE = "its name needs feature level 3: upgrade all members first"

_NEVER_HEARD = {"endpoint": None, "latest_handshake": None, "received_bytes": 0, "sent_bytes": 0}

T = TypeVar("T")

_log = structlog.get_logger()


def _networks(name: str, value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or len(value) > MAX_ALLOWED_IPS:
        raise InvalidArgument(f'"{name}" must be a list of at most {MAX_ALLOWED_IPS} networks')
    try:
        return tuple([str(ip_network(TEXT.check(name, each))) for each in value])
    except ValueError:
        raise InvalidArgument(
            f'"{name}" must be addresses or networks without host bits, not {shown(value)}',
            hint='write "10.77.0.7" for one address, "192.168.7.0/24" for a network',
        ) from None


_PEER = (
    Parameter("name", NAME, "1 to 40 letters, digits and `._@-`."),
    Parameter("public_key", NAME, "The peer's public key, in base64. Never send a private key."),
    Parameter(
        "allowed_ips",
        ParameterKind("list of strings", _networks, list[str]),
        "Its addresses and the networks behind it. By default it gets the next free addresses.",
        default=(),
    ),
    Parameter(
        "preshared_key", TEXT, "In base64. It is stored encrypted and never shown.", default=""
    ),
    Parameter("endpoint", TEXT, "The IP address and port at which the hub reaches it.", default=""),
    Parameter(
        "keepalive",
        whole_number(0, MAX_16_BITS),
        "The keepalive interval in seconds. It applies once an endpoint is known.",
        default=0,
    ),
)
_PEER_SHAPE = Shape(_PEER)


def _peers(name: str, value: Any) -> tuple[SimpleNamespace, ...]:
    is_list = isinstance(value, list | tuple) and all(isinstance(each, dict) for each in value)
    if not is_list or len(value) > MAX_IMPORTED_PEERS:
        raise InvalidArgument(f'"{name}" must be a list of at most {MAX_IMPORTED_PEERS} objects')
    return tuple([SimpleNamespace(**_PEER_SHAPE.check(each)) for each in value])


_NAME_OR_KEY = Parameter("name", NAME, "The name or the public key of the peer.")
_SERVICE = Parameter(
    "service", TEXT, "The name of the tunnel. Optional if there is only one.", default=""
)
_CHANGED = (
    '`{"peer": {...}, "changed": bool, "in_effect": bool}`; if `in_effect` is false, the change '
    "is committed, but the hub is down, has not applied it yet, or has the peer `left_out`"
)


class TunnelActions:
    """The handlers of the tunnel actions.

    Each may go through all peers, so hundreds at once would delay heartbeats. One addition, one
    removal and one listing run at a time, and a removal never waits for additions.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._node = context.node
        self._threads = trio.CapacityLimiter(MAX_THREADS)
        self._adding, self._removing, self._listing = trio.Lock(), trio.Lock(), trio.Lock()
        self._directory: PeerDirectory | None = None
        """The last directory. The pages of a list and the parts of an import share its indexes."""

    @action(
        Access.CHANGE,
        *_PEER,
        _SERVICE,
        Parameter(
            "expires",
            duration(MAX_LIFETIME_MS),
            "How long until the peer is no longer admitted.",
            default=None,
            key="expires_ms",
        ),
        result=_CHANGED,
    )
    async def tunnel_add(self, request: AdminRequest) -> dict[str, Any]:
        """Add a peer to a tunnel. Given the name and key of an existing peer, change that peer:
        parameters that are left out keep their values, except for `expires`."""
        params, request_id = request.params, request.request_id
        if params.expires_ms == 0:
            raise InvalidArgument('"expires" must be more than 0', hint="omit it for no expiry")
        async with self._adding:
            tunnel, directory = await self._find_as_leader(params.service)
            asked = self._addition(directory, params, params.expires_ms or 0)
            members = self._member_ips()

            def complete() -> AddTunnelPeer:
                interface = tunnel.config.interface
                protected = protected_networks(interface, members) if asked.allowed_ips else {}
                return directory.addition(asked, params.preshared_key, protected)

            command = await self._in_thread(complete)
            what = "changed" if asked.public_key in directory.records else "added"
            if directory.only_in_file(asked.public_key):
                what = ""  # Version 0.1 imports peer by peer, which would fill the history.
            return await self._change(tunnel, directory, command, request_id, what)

    def _addition(self, directory: PeerDirectory, peer: Any, lifetime_ms: int = 0) -> AddTunnelPeer:
        """Build the command. One that needs feature level 3 gets it, to be refused for that
        cause.
        """
        needs_it = not peer.name.isascii() or (peer.keepalive and not peer.endpoint)
        has_it = self._node.replica.feature_level >= AddTunnelPeerV3.level
        return (AddTunnelPeerV3 if has_it or needs_it else AddTunnelPeer)(
            service=directory.service,
            name=peer.name,
            public_key=peer.public_key,
            allowed_ips=peer.allowed_ips,
            endpoint=peer.endpoint,
            keepalive_seconds=peer.keepalive,
            lifetime_ms=lifetime_ms,
        )

    @action(
        Access.CHANGE,
        Parameter(
            "peers",
            ParameterKind("list of objects", _peers, list[dict[str, Any]]),
            f"At most {MAX_IMPORTED_PEERS}, each with the `name`, `public_key`, `allowed_ips`, "
            "`preshared_key`, `endpoint` and `keepalive` of `tunnel_add`.",
        ),
        _SERVICE,
        Parameter("wait", BOOLEAN, "Wait until the running hub has the peers.", default=True),
        Parameter("dry_run", BOOLEAN, "Give the result, but change nothing.", default=False),
        result='`{"imported": count, "refused": {public key: reason}, "in_effect": bool}`',
    )
    async def tunnel_import(self, request: AdminRequest) -> dict[str, Any]:
        """Add many peers, with one event in the history. Keys that the cluster already has are
        skipped, so a retry is safe."""
        params = request.params
        async with self._adding:
            tunnel, directory = await self._find_as_leader(params.service)
            commands, refused = await self._prepare_import(tunnel, directory, params.peers)
            if params.dry_run:
                by_state = await self._in_thread(lambda: _trial_refusals(commands, directory))
                count = len(commands) - len(by_state)
                return {"imported": count, "refused": refused | by_state, "in_effect": False}
            names: list[str] = []
            try:
                for first in range(0, len(commands), IMPORTED_AT_ONCE):
                    part = commands[first : first + IMPORTED_AT_ONCE]
                    await self._commit_all(part, names, refused)
            except NefiaError as error:
                if names:  # A copy, since other clients may have been given the same error.
                    raise NefiaError.from_json(error.to_json() | {"changed": "unknown"}) from None
                raise
            if names:
                await self._record(
                    f"{len(names)} peers are imported into {directory.service}: {listed(names)}"
                )
            in_effect = await tunnel.sync_peers() if params.wait else False
        return {"imported": len(names), "refused": refused, "in_effect": in_effect}

    async def _prepare_import(
        self, tunnel: Tunnel, directory: PeerDirectory, peers: Sequence[Any]
    ) -> tuple[list[AddTunnelPeer], dict[str, str]]:
        """Return the commands for the new peers, and the leader's reasons for refusing others."""
        members, level = self._member_ips(), self._node.replica.feature_level
        if level < AddTunnelPeerV3.level:
            for peer in peers:  # Below that level, a keepalive needs an endpoint.
                peer.keepalive *= bool(peer.endpoint)
        asked = [(self._addition(directory, peer), peer.preshared_key) for peer in peers]

        def complete() -> tuple[list[AddTunnelPeer], dict[str, str]]:
            protected = protected_networks(tunnel.config.interface, members)
            commands, refused = [], {}
            for command, preshared_key in asked:
                if command.public_key in directory.records:
                    continue
                if command.level > level:
                    refused[command.public_key] = NEEDS_UPGRADE
                    continue
                try:
                    commands.append(directory.addition(command, preshared_key, protected))
                except (Conflict, InvalidArgument, TooLarge) as error:
                    refused[command.public_key] = error.message
            return commands, refused

        return await self._in_thread(complete)

    async def _commit_all(
        self, commands: Sequence[AddTunnelPeer], names: list[str], refused: dict[str, str]
    ) -> None:
        """Commit the commands together, and add each peer to `names` or `refused`, or raise."""
        results = await self._node.replica.change_all(commands, caller_key())
        errors = []
        for command, result in zip(commands, results, strict=True):
            if isinstance(result, NefiaError):
                errors.append(result)
            elif isinstance(result, Refusal):
                refused[command.public_key] = result.message
            else:
                names.append(command.name)
        if errors:
            raise next((error for error in errors if error.changed), errors[0])

    @action(
        Access.CHANGE,
        _NAME_OR_KEY,
        _SERVICE,
        Parameter(
            "force", BOOLEAN, "Revoke even a key that the leader does not know.", default=False
        ),
        result=_CHANGED,
    )
    async def tunnel_remove(self, request: AdminRequest) -> dict[str, Any]:
        """Remove a peer and revoke its key permanently, even if the tunnel's file lists it."""
        params, request_id = request.params, request.request_id
        async with self._removing:
            tunnel, directory = await self._find_as_leader(params.service)
            level = self._node.replica.feature_level
            command = await self._in_thread(
                lambda: directory.removal(params.name, force=params.force, level=level)
            )
            known = directory.records.get(command.public_key)
            if known is not None and known.is_removed:
                # Nothing changes, and the id may belong to an earlier peer of this name.
                request_id = ""
            return await self._change(tunnel, directory, command, request_id, "removed")

    @action(Access.CHANGE, _NAME_OR_KEY, _SERVICE, result=_CHANGED)
    async def tunnel_disable(self, request: AdminRequest) -> dict[str, Any]:
        """Keep a peer out of all tunnels until `tunnel_enable`. It keeps its key and addresses."""
        return await self._set_disabled(request, is_disabled=True)

    @action(Access.CHANGE, _NAME_OR_KEY, _SERVICE, result=_CHANGED)
    async def tunnel_enable(self, request: AdminRequest) -> dict[str, Any]:
        """Admit a disabled peer again."""
        return await self._set_disabled(request, is_disabled=False)

    async def _set_disabled(self, request: AdminRequest, *, is_disabled: bool) -> dict[str, Any]:
        params, request_id = request.params, request.request_id
        async with self._removing:
            tunnel, directory = await self._find_as_leader(params.service)
            peer = await self._in_thread(lambda: directory.find(params.name))
            if peer is None:
                raise NotFound(
                    f"{directory.service} has no such peer", hint="see nefia tunnel list"
                )
            if peer.state is PeerState.REMOVED:
                hint = "add it again, with a new key"
                raise Conflict(f"{peer.name} was removed permanently", hint=hint)
            key = peer.public_key
            await self._context.commit(SetKeyDisabled(key, is_disabled), request_id)
            in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(key)
            after = evolve(directory, registry=tunnel.store.registry())
            changed = (key in directory.registry.disabled) != (key in after.registry.disabled)
            if changed:
                what = "disabled" if is_disabled else "enabled"
                await self._record(f"{peer.name} of {directory.service} is {what}")
            peer = await self._in_thread(lambda: after.find(key)) or peer
            return {"peer": self._view(tunnel, peer), "changed": changed, "in_effect": in_effect}

    @action(
        Access.READ,
        _SERVICE,
        Parameter("removed", BOOLEAN, "Also list removed peers.", default=False),
        *paging("peers"),
        result='`{"peers": [{"name", "public_key", "allowed_ips", "state", "source", '
        '"has_preshared_key", "expires_at", "endpoint", "latest_handshake", "received_bytes", '
        '"sent_bytes"}], "cursor", "hub": {"service", "public_key", "endpoint", "networks", "mtu", '
        '"up"}}`',
    )
    async def tunnel_list(self, request: AdminRequest) -> dict[str, Any]:
        """List a tunnel's peers by name, with their last handshake and their traffic."""
        await self._context.machine(request)
        return read_result(request, await self._page(request.params))

    async def _page(self, params: Any) -> dict[str, Any]:
        async with self._listing:
            tunnel, directory = await self._find(params.service)
            peers, hub = await self._in_thread(lambda: (directory.peers, _hub(tunnel, directory)))
        following = islice(
            peers, bisect_right(peers, params.cursor, key=attrgetter("cursor")), None
        )
        wanted = (p for p in following if params.removed or p.state is not PeerState.REMOVED)
        page, more = page_of(wanted, params.limit)
        return {
            "peers": [self._view(tunnel, each) for each in page],
            "cursor": page[-1].cursor if more else None,
            "hub": hub | {"up": tunnel.is_up},
        }

    async def _change(
        self,
        tunnel: Tunnel,
        directory: PeerDirectory,
        command: AddTunnelPeer | RemoveTunnelPeer,
        request_id: str,
        what: str,
    ) -> dict[str, Any]:
        """Commit and apply a command. `what` is the verb for the history, or "" for no event."""
        before = tunnel.store.registry().peers
        outcome = await self._context.commit(command, request_id)
        assert isinstance(outcome, TunnelOutcome)
        peer, after = outcome.peer, tunnel.store.registry()
        in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(peer.public_key)
        place = peer.service, peer.public_key
        if what and before.get(place) != after.peers.get(place):  # A retry adds no event.
            networks = ", ".join(command.allowed_ips or peer.allowed_ips)
            await self._record(f"{peer.name} of {peer.service} is {what}: {networks}")
        view = self._view(tunnel, evolve(directory, registry=after).of_record(peer))
        return {"peer": view, "changed": outcome.changed, "in_effect": in_effect}

    async def _record(self, detail: str) -> None:
        _log.info("tunnel_changed", what=detail, by=describe_caller("this node"))
        await self._node.history.record(TUNNEL, self._node.replica.raft.node_id, detail)

    async def _find_as_leader(self, name: str) -> tuple[Tunnel, PeerDirectory]:
        await self._node.replica.read()
        return await self._find(name)

    async def _find(self, name: str) -> tuple[Tunnel, PeerDirectory]:
        services, node_id = self._node.services, self._node.replica.raft.node_id
        supervised = services.supervisor.all if isinstance(services, TenureManager) else []
        tunnels = {s.name: s.service for s in supervised if isinstance(s.service, Tunnel)}
        if not tunnels:
            hint = "run nefia tunnel init, or add a wireguard service to nefia.yaml"
            raise NotFound(f"{node_id} has no tunnel", hint=hint)
        if not name and len(tunnels) == 1:
            [name] = tunnels
        if name not in tunnels:
            cause = f"there is no tunnel {name}" if name else "no tunnel was named"
            hint = "name one of them with --service"
            raise InvalidArgument(f"{cause}; the tunnels are {', '.join(tunnels)}", hint=hint)
        tunnel, last = tunnels[name], self._directory
        file = FilePeers(await tunnel.file(), tunnel.overrides)
        if last is not None and last.file.hub is file.hub and last.file.hooks is file.hooks:
            file = last.file
        registry = tunnel.store.registry()
        configs = tunnel.store.configured()
        routes = competing_routes(file.hub, tunnel.config.interface, configs)
        if (
            last is None
            or last.file is not file
            or (last.service, last.registry, last.service_routes) != (name, registry, routes)
        ):
            last = self._directory = PeerDirectory(name, file, registry, routes)
        return tunnel, last

    def _member_ips(self) -> dict[str, str]:
        """Map the members' last addresses to their ids. One without any is unreachable anyway."""
        return {
            ip.partition("%")[0]: member.id
            for member in self._node.replica.raft.log.configuration.members
            for host in hosts_of([member.address])
            for ip in self._node.resolver.known(host)
        }

    async def _in_thread(self, work: Callable[[], T]) -> T:
        with trio.move_on_after(THREAD_SECONDS):
            return await trio.to_thread.run_sync(
                work, abandon_on_cancel=True, limiter=self._threads
            )
        raise Overloaded(
            f"looking up the peers took more than {THREAD_SECONDS:g} s",
            hint="check the machine's load",
        )

    def _view(self, tunnel: Tunnel, peer: KnownPeer) -> dict[str, Any]:
        expires_ms = peer.expires_ms and peer.expires_ms + self._node.wall_offset_ms()
        return {
            "name": peer.name,
            "public_key": peer.public_key,
            "allowed_ips": peer.allowed_ips,
            "state": LEFT_OUT if tunnel.is_left_out(peer.public_key) else peer.state.value,
            "source": peer.source,
            "has_preshared_key": peer.has_preshared_key,
            "expires_at": format_instant(expires_ms) if expires_ms else None,
            **self._heard(tunnel, peer.public_key),
        }

    def _heard(self, tunnel: Tunnel, key: str) -> Mapping[str, Any]:
        """Return the peer's traffic and last handshake, which may be with an earlier hub."""
        status = tunnel.peer_status.get(key) if tunnel.is_up else None
        heard = (
            {k: v for k, v in asdict(status.traffic("")).items() if k != "name"}
            if status
            else _NEVER_HEARD
        )
        sightings = self._node.replica.applier.machine.tunnels.sightings.records
        last = sightings.get((tunnel.config.name, key))
        if heard["latest_handshake"] or last is None:
            return heard
        return heard | {
            "endpoint": last.endpoint,
            "latest_handshake": format_second(last.handshake),
        }


ACTIONS = actions_of(TunnelActions)


def _trial_refusals(commands: Sequence[AddTunnelPeer], directory: PeerDirectory) -> dict[str, str]:
    """Apply the commands to a copy of the state, and return the refusals by public key."""
    copy, now = Tunnels(directory.registry.peers.values()), directory.registry.time_ms
    outcomes = ((each.public_key, copy.add(each, now)) for each in commands)
    return {key: outcome.message for key, outcome in outcomes if isinstance(outcome, Refusal)}


def _hub(tunnel: Tunnel, directory: PeerDirectory) -> dict[str, Any]:
    """Return what a client's configuration needs to know about the hub."""
    source, port = tunnel.config.source, directory.hub.listen_port
    virtual = format_address(source, port) if source and port else None
    return {
        "service": directory.service,
        "public_key": directory.public_key,
        "endpoint": tunnel.config.endpoint or virtual,
        "networks": [*dict.fromkeys(str(each.network) for each in directory.hub.addresses)],
        "mtu": directory.hub.mtu or tunnel.client_mtu,
    }
