"""The action that adds many peers at once."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import (
    PeersImported,
)
from nefia.api.tunnels import (
    Imported,
    NewPeer,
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
from nefia.hub.hubs import Hubs
from nefia.hub.peers.peer_directory import (
    PeerDirectory,
    command_for,
    protected_networks,
)
from nefia.hub.service import Tunnel
from nefia.state.commands import (
    AddTunnelPeer,
    AddTunnelPeerV3,
)
from nefia.state.records import Refusal
from nefia.state.tunnels.peers import Tunnels

IMPORTED_AT_ONCE = 100
"""The most peers in one log entry, which every node applies without a pause."""
NEEDS_UPGRADE = "its name needs feature level 3: upgrade all members first"


class PeerImport:
    def __init__(self, hubs: Hubs) -> None:
        self._node, self._hubs = hubs.node, hubs

    @performs(TunnelImport)
    async def add_many(self, request: TunnelImport) -> Imported:
        async with self._hubs.adding:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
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
        members, level = self._hubs.member_ips(), self._node.replica.feature_level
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


def _trial_refusals(commands: Sequence[AddTunnelPeer], directory: PeerDirectory) -> dict[str, str]:
    """Apply the commands to a copy of the state, and return the refusals by public key."""
    copy, now = Tunnels(directory.registry.peers.values()), directory.registry.time_ms
    outcomes = ((each.public_key, copy.add(each, now)) for each in commands)
    return {key: outcome.message for key, outcome in outcomes if isinstance(outcome, Refusal)}
