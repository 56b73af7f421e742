"""The action that adds many peers at once."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import asdict, replace

from nefia.admin.actions.action import performs
from nefia.api.history import (
    PeersImported,
)
from nefia.api.hub.tunnels import (
    Imported,
    ImportedPeer,
    TunnelImport,
)
from nefia.base.caller import caller_key
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    TooLarge,
)
from nefia.base.text import listed
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.actions.regrouping import GroupChange
from nefia.hub.hubs import Hubs
from nefia.hub.peers.peer_directory import (
    PeerDirectory,
    command_for,
    protected_networks,
)
from nefia.hub.peers.peer_settings import client_settings
from nefia.hub.service import Tunnel
from nefia.state.commands import (
    AddTunnelPeer,
    AddTunnelPeerV4,
    SetKeyDisabled,
)
from nefia.state.limits import MAX_LIFETIME_MS
from nefia.state.records import Refusal
from nefia.state.tunnels.peers import Tunnels

IMPORTED_AT_ONCE = 100
"""The most peers in one log entry, which every node applies without a pause."""


class PeerImport:
    def __init__(self, hubs: Hubs) -> None:
        self._node = hubs.node
        self._hubs = hubs

    @performs(TunnelImport)
    async def add_many(self, request: TunnelImport) -> Imported:
        async with self._hubs.adding:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            commands, refused = await self._prepare_import(tunnel, directory, request.peers)
            places = [(each.service, each.public_key) for each in commands]
            change = GroupChange(self._hubs, devices=places)
            if request.dry_run:
                trial, by_state = await self._hubs.in_thread(lambda: _try(commands, directory))
                count = len(commands) - len(by_state)
                effects = await change.effects(trial)
                return Imported(count, refused | by_state, in_effect=False, regroupings=effects)
            names: list[str] = []
            barred = {each.public_key for each in request.peers if self._is_barred(each)}
            try:
                for first in range(0, len(commands), IMPORTED_AT_ONCE):
                    part = commands[first : first + IMPORTED_AT_ONCE]
                    await self._disable([c.public_key for c in part if c.public_key in barred])
                    await self._commit_all(part, names, refused)
            except NefiaError as error:
                if names or barred:
                    await change.announce()
                    raise error.with_unknown_outcome() from None
                raise
            if names:
                await self._hubs.record(PeersImported(directory.service, len(names), listed(names)))
                keys = [each.public_key for each in commands]
                with suppress(NefiaError):  # The change is made, and its answer must not be lost.
                    await self._hubs.record_files(tunnel, directory, *keys, is_new=True)
            in_effect = await tunnel.sync_peers() if request.wait else False
            return Imported(len(names), refused, in_effect, await change.announce())

    async def _prepare_import(
        self, tunnel: Tunnel, directory: PeerDirectory, peers: Sequence[ImportedPeer]
    ) -> tuple[list[AddTunnelPeer], dict[str, str]]:
        """Return the commands for the new peers, and the leader's reasons for refusing others."""
        members = self._hubs.member_ips()
        asked = [(self._command(directory, peer), peer.preshared_key) for peer in peers]

        def complete() -> tuple[list[AddTunnelPeer], dict[str, str]]:
            protected = protected_networks(tunnel.config.interface, members)
            commands = []
            refused = {}
            for command, preshared_key in asked:
                if command.public_key in directory.records:
                    continue
                try:
                    spelled = replace(command, name=directory.spelled(command.name))
                    commands.append(directory.addition(spelled, preshared_key, protected))
                except (Conflict, InvalidArgument, TooLarge) as error:
                    refused[command.public_key] = error.message
            return commands, refused

        return await self._hubs.in_thread(complete)

    def _command(self, directory: PeerDirectory, peer: ImportedPeer) -> AddTunnelPeer:
        plain = command_for(directory.service, peer)
        if not (peer.expires_at or peer.disabled or peer.group or peer.client):
            return plain
        if peer.expires_at:
            plain = replace(plain, lifetime_ms=min(max(self._left_ms(peer), 1), MAX_LIFETIME_MS))
        client = client_settings(peer.client)
        return AddTunnelPeerV4(**asdict(plain), group=as_stored(peer.group), client=client)

    def _left_ms(self, peer: ImportedPeer) -> int:
        return peer.expires_at * 1000 - self._hubs.now() - self._node.wall_offset_ms()

    def _is_barred(self, peer: ImportedPeer) -> bool:
        """Tell whether the peer's key must be disabled.

        That includes a peer that has expired already. A new record lives for at least 1 ms, so the
        hub would otherwise admit the peer for a moment.
        """
        return peer.disabled or (peer.expires_at > 0 and self._left_ms(peer) <= 0)

    async def _disable(self, keys: Sequence[str]) -> None:
        """Disable the keys before they are added, so that a failure in between admits nobody."""
        if not keys:
            return
        commands = [SetKeyDisabled(key, is_disabled=True) for key in keys]
        for result in await self._node.replica.change_all(commands, caller_key()):
            if isinstance(result, NefiaError):
                raise result
            if isinstance(result, Refusal):
                raise TooLarge(result.message)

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


def _try(
    commands: Sequence[AddTunnelPeer], directory: PeerDirectory
) -> tuple[Tunnels, dict[str, str]]:
    """Apply the commands to a copy of the state. Return it, and the refusals by public key."""
    copy = Tunnels(directory.registry.peers.values())
    now = directory.registry.time_ms
    outcomes = ((each.public_key, copy.add(each, now)) for each in commands)
    refusals = {key: outcome.message for key, outcome in outcomes if isinstance(outcome, Refusal)}
    return copy, refusals
