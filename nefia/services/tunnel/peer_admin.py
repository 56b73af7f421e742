"""Adds, changes, removes and lists the peers of tunnels, for the admin API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from typing import Literal, TypeAlias

import trio
from attrs import evolve
from msgspec import UNSET
from msgspec.structs import replace

from nefia.api.history import (
    PeerChanged,
    PeerRotated,
    PeersImported,
    PeerSwitched,
    TunnelDefaultsChanged,
)
from nefia.api.tunnels import (
    DefaultsResult,
    Hub,
    Imported,
    NewPeer,
    OnPeer,
    PeerFile,
    PeerPage,
    PeerResult,
    TunnelAdd,
    TunnelImport,
    TunnelList,
    TunnelRemove,
    TunnelRotate,
    TunnelSet,
    TunnelSetDefaults,
    TunnelShow,
)
from nefia.base.caller import caller_key
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    TooLarge,
)
from nefia.base.text import listed
from nefia.config.tunnel.client_file import ClientFile, require_reachable
from nefia.net.resolver import hosts_of
from nefia.node.node import Node
from nefia.services.tunnel import peer_settings
from nefia.services.tunnel.hubs import Hubs, connected_keys, hub_of
from nefia.services.tunnel.known_peer import KnownPeer
from nefia.services.tunnel.peer_directory import (
    PeerDirectory,
    command_for,
    protected_networks,
)
from nefia.services.tunnel.peer_search import HubState
from nefia.services.tunnel.service import Tunnel
from nefia.state.commands import (
    AddTunnelPeer,
    AddTunnelPeerV3,
    Command,
    RemoveTunnelPeer,
    RotateTunnelKey,
    SetKeyDisabled,
)
from nefia.state.records import Outcome, Refusal, TunnelOutcome
from nefia.state.tunnels.peers import Tunnels

IMPORTED_AT_ONCE = 100
"""The most peers in one log entry, which every node applies without a pause."""
NEEDS_UPGRADE = "its name needs feature level 3: upgrade all members first"

Commit: TypeAlias = Callable[[Command, str], Awaitable[Outcome]]
Verb: TypeAlias = Literal["added", "changed", "removed"]


class PeerAdmin:
    """Performs the requests about peers. `commit` takes a command and a request id.

    Each may go through all peers, so hundreds at once would delay heartbeats. One addition, one
    removal and one listing run at a time, and a removal or a rotation never waits for additions.
    """

    def __init__(self, node: Node, hubs: Hubs, commit: Commit) -> None:
        self._node, self._hubs, self._commit = node, hubs, commit
        self._adding, self._removing, self._listing = trio.Lock(), trio.Lock(), trio.Lock()

    def through(self, commit: Commit) -> PeerAdmin:
        """Return one that commits in another way, and takes turns with this one."""
        other = copy(self)
        other._commit = commit
        return other

    async def add(self, request: TunnelAdd) -> PeerResult:
        async with self._adding:
            tunnel, directory = await self._find_as_leader(request.service)
            if peer_settings.needs_level(request):
                self._hubs.require_level()
            asked = await self._hubs.in_thread(
                lambda: peer_settings.with_stored_names(directory, request)
            )
            if request.if_needed and (found := await self._existing(tunnel, directory, asked)):
                return found
            return await self._add(tunnel, directory, asked, request.request_id)

    async def set(self, request: TunnelSet) -> PeerResult:
        async with self._adding:
            tunnel, directory = await self._find_as_leader(request.service)
            self._hubs.require_level()
            asked = await self._hubs.in_thread(
                lambda: peer_settings.with_stored_names(
                    directory, peer_settings.as_addition(directory, request)
                )
            )
            return await self._add(tunnel, directory, asked, request.request_id)

    async def _add(
        self, tunnel: Tunnel, directory: PeerDirectory, asked: TunnelAdd, request_id: str
    ) -> PeerResult:
        level, members, now = self._node.replica.feature_level, self._member_ips(), self._hubs.now()

        def complete() -> AddTunnelPeer:
            hub, interface = hub_of(tunnel, directory, level), tunnel.config.interface
            command = peer_settings.addition_command(directory, hub, asked, level, now)
            protected = protected_networks(interface, members) if asked.allowed_ips else {}
            return directory.addition(command, asked.preshared_key, protected)

        command = await self._hubs.in_thread(complete)
        what: Verb | None = "changed" if asked.public_key in directory.records else "added"
        if directory.only_in_file(asked.public_key):
            what = None  # Version 0.1 imports peer by peer, which would fill the history.
        return await self._change(tunnel, directory, command, request_id, what)

    async def rotate(self, request: TunnelRotate) -> PeerResult:
        async with self._removing:
            tunnel, directory = await self._find_as_leader(request.service)
            self._hubs.require_level()
            key, members = request.public_key, self._member_ips()

            def complete() -> RotateTunnelKey:
                protected = protected_networks(tunnel.config.interface, members)
                return directory.rotation(request.name, key, request.preshared_key, protected)

            if self._node.machine.remembers(request.request_id):
                # The old key is gone. This gets the first answer, and could change nothing itself.
                command = RotateTunnelKey(directory.service, key, old_key=key)
            else:
                command = await self._hubs.in_thread(complete)
            return await self._change(tunnel, directory, command, request.request_id, "changed")

    async def set_defaults(self, request: TunnelSetDefaults) -> DefaultsResult:
        async with self._adding:
            tunnel, directory = await self._find_as_leader(request.service)
            self._hubs.require_level()
            hub = await self._hubs.in_thread(lambda: hub_of(tunnel, directory, peer_settings.LEVEL))
            command = peer_settings.defaults_command(directory, hub, request)
            await self._commit(command, request.request_id)
            after = evolve(directory, registry=tunnel.store.registry()).defaults
            if changed := after != directory.defaults:
                await self._hubs.record(TunnelDefaultsChanged(directory.service))
            return DefaultsResult(directory.service, peer_settings.shown_defaults(after), changed)

    async def _existing(
        self, tunnel: Tunnel, directory: PeerDirectory, request: TunnelAdd
    ) -> PeerResult | None:
        """Return the answer for a peer that has the name or the key already, if there is one."""
        # A retry gets the first answer, since only the client that added the peer has its keys.
        if self._node.machine.remembers(request.request_id):
            return None
        peer = await self._hubs.in_thread(lambda: directory.existing(request))
        if peer is None:
            return None
        in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(peer.public_key)
        return PeerResult(
            self._hubs.view(tunnel, peer), False, in_effect, peer.differences(request)
        )

    async def add_many(self, request: TunnelImport) -> Imported:
        async with self._adding:
            tunnel, directory = await self._find_as_leader(request.service)
            commands, refused = await self._prepare_import(tunnel, directory, request.peers)
            if request.dry_run:
                by_state = await self._hubs.in_thread(lambda: _trial_refusals(commands, directory))
                return Imported(len(commands) - len(by_state), refused | by_state, in_effect=False)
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
                await self._hubs.record(PeersImported(directory.service, len(names), listed(names)))
            in_effect = await tunnel.sync_peers() if request.wait else False
        return Imported(len(names), refused, in_effect)

    async def _prepare_import(
        self, tunnel: Tunnel, directory: PeerDirectory, peers: Sequence[NewPeer]
    ) -> tuple[list[AddTunnelPeer], dict[str, str]]:
        """Return the commands for the new peers, and the leader's reasons for refusing others."""
        members, level = self._member_ips(), self._node.replica.feature_level
        if level < AddTunnelPeerV3.level:
            for peer in peers:  # Below that level, a keepalive needs an endpoint.
                peer.keepalive *= bool(peer.endpoint)
        asked = [
            (command_for(directory.service, peer, level), peer.preshared_key) for peer in peers
        ]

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
                    spelled = replace(command, name=directory.spelled(command.name))
                    commands.append(directory.addition(spelled, preshared_key, protected))
                except (Conflict, InvalidArgument, TooLarge) as error:
                    refused[command.public_key] = error.message
            return commands, refused

        return await self._hubs.in_thread(complete)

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

    async def remove(self, request: TunnelRemove) -> PeerResult:
        request_id = request.request_id
        async with self._removing:
            tunnel, directory = await self._find_as_leader(request.service)
            level = self._node.replica.feature_level
            command = await self._hubs.in_thread(
                lambda: directory.removal(request.name, force=request.force, level=level)
            )
            known = directory.records.get(command.public_key)
            if known is not None and known.is_removed:
                # Nothing changes, and the id may belong to an earlier peer of this name.
                request_id = ""
            return await self._change(tunnel, directory, command, request_id, "removed")

    async def set_disabled(self, request: OnPeer, *, is_disabled: bool) -> PeerResult:
        async with self._removing:
            tunnel, directory = await self._find_as_leader(request.service)
            peer = await self._hubs.in_thread(lambda: directory.require(request.name))
            key = peer.public_key
            await self._commit(SetKeyDisabled(key, is_disabled), request.request_id)
            in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(key)
            after = evolve(directory, registry=tunnel.store.registry())
            changed = (key in directory.registry.disabled) != (key in after.registry.disabled)
            if changed:
                what: Literal["disabled", "enabled"] = "disabled" if is_disabled else "enabled"
                await self._hubs.record(PeerSwitched(directory.service, peer.name, what))
            found = await self._hubs.in_thread(lambda: after.find(key))
            return PeerResult(self._hubs.view(tunnel, found or peer), changed, in_effect)

    async def page(self, request: TunnelList) -> PeerPage:
        level = self._node.replica.feature_level
        async with self._listing:
            tunnel, directory = await self._hubs.find(request.service)
            now = self._hubs.now()

            def look_up() -> tuple[Sequence[KnownPeer], str | None, Hub]:
                state = HubState(now, connected_keys(tunnel), tunnel.is_left_out)
                return *directory.search.page(request, state), hub_of(tunnel, directory, level)

            page, cursor, hub = await self._hubs.in_thread(look_up)
        return PeerPage([self._hubs.view(tunnel, each) for each in page], cursor, hub)

    async def show(self, request: TunnelShow) -> PeerFile:
        level = self._node.replica.feature_level
        async with self._listing:
            tunnel, directory = await self._hubs.find(request.service)
            found, hub = await self._hubs.in_thread(
                lambda: (directory.require(request.name), hub_of(tunnel, directory, level))
            )
        require_reachable(hub)
        peer = self._hubs.view(tunnel, found)
        text = ClientFile.of(hub, peer.client).text(peer)
        return PeerFile(peer, hub, text, directory.registry.may_reach(hub.service, found.group))

    async def _change(
        self,
        tunnel: Tunnel,
        directory: PeerDirectory,
        command: AddTunnelPeer | RemoveTunnelPeer | RotateTunnelKey,
        request_id: str,
        what: Verb | None,
    ) -> PeerResult:
        """Commit and apply a command. `what` is the verb for the history, if it gets an event."""
        before = tunnel.store.registry()
        outcome = await self._commit(command, request_id)
        assert isinstance(outcome, TunnelOutcome)
        peer, after = outcome.peer, tunnel.store.registry()
        in_effect = await tunnel.sync_peers() and not tunnel.is_left_out(peer.public_key)
        place = peer.service, peer.public_key
        was, now = ((each.peers.get(place), each.profiles.get(place)) for each in (before, after))
        if what and was != now:  # A retry adds no event.
            if isinstance(command, RotateTunnelKey):
                await self._hubs.record(PeerRotated(peer.service, peer.name))
            else:
                networks = command.allowed_ips or peer.allowed_ips
                await self._hubs.record(PeerChanged(peer.service, peer.name, what, networks))
        view = self._hubs.view(tunnel, evolve(directory, registry=after).of_record(peer))
        rules = UNSET if peer.is_removed else after.may_reach(peer.service, view.group or "")
        return PeerResult(view, outcome.changed, in_effect, may_reach=rules)

    async def _find_as_leader(self, name: str) -> tuple[Tunnel, PeerDirectory]:
        await self._node.replica.read()
        return await self._hubs.find(name)

    def _member_ips(self) -> dict[str, str]:
        """Map the members' last addresses to their ids. One without any is unreachable anyway."""
        return {
            ip.partition("%")[0]: member.id
            for member in self._node.configuration.members
            for host in hosts_of([member.address])
            for ip in self._node.resolver.known(host)
        }


def _trial_refusals(commands: Sequence[AddTunnelPeer], directory: PeerDirectory) -> dict[str, str]:
    """Apply the commands to a copy of the state, and return the refusals by public key."""
    copy, now = Tunnels(directory.registry.peers.values()), directory.registry.time_ms
    outcomes = ((each.public_key, copy.add(each, now)) for each in commands)
    return {key: outcome.message for key, outcome in outcomes if isinstance(outcome, Refusal)}
