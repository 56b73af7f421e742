"""The action that adds many peers at once."""

from collections import defaultdict
from collections.abc import Container, Sequence
from contextlib import suppress

from msgspec.structs import replace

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
from nefia.hub.actions.regrouping import Findings, GroupChange
from nefia.hub.actions.together import commit_with_history
from nefia.hub.hubs import Hubs
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.peer_directory import (
    PeerDirectory,
    command_for,
    protected_networks,
)
from nefia.hub.peers.peer_settings import client_settings
from nefia.hub.service import Tunnel
from nefia.state.commands import (
    AddTunnelPeerV4,
    SetKeyDisabled,
)
from nefia.state.limits import MAX_LIFETIME_MS
from nefia.state.records import LastRights, PeerProfile, Refusal
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.profiles import last_rights_of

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
            asked, refused = await self._prepare_import(tunnel, directory, request.peers)
            trial, commands, by_state = await self._hubs.in_thread(lambda: _try(asked, directory))
            refused |= by_state
            regroupings = (await self._findings(commands, trial)).regroupings
            if request.dry_run:
                return Imported(len(commands), refused, in_effect=False, regroupings=regroupings)
            barred = {each.public_key for each in request.peers if self._is_barred(each)}
            for first in range(0, len(commands), IMPORTED_AT_ONCE):
                try:
                    await self._commit(commands[first : first + IMPORTED_AT_ONCE], barred, trial)
                except NefiaError as error:
                    has_begun = self._node.machine.tunnels.knows(commands[0].public_key)
                    if has_begun or barred:
                        raise error.with_unknown_outcome() from None
                    raise
            if keys := [each.public_key for each in commands]:
                with suppress(NefiaError):  # The change is made, and its answer must not be lost.
                    await self._hubs.record_files(tunnel, directory, *keys, is_new=True)
            in_effect = await tunnel.sync_peers() if request.wait else False
            return Imported(len(commands), refused, in_effect, regroupings)

    async def _findings(self, commands: Sequence[AddTunnelPeerV4], trial: Tunnels) -> Findings:
        places = [(each.service, each.public_key) for each in commands]
        return await GroupChange(self._hubs, devices=places).findings(trial)

    async def _commit(
        self, part: Sequence[AddTunnelPeerV4], barred: Container[str], trial: Tunnels
    ) -> None:
        await self._disable([each.public_key for each in part if each.public_key in barred])
        imported = PeersImported(part[0].service, len(part), listed([each.name for each in part]))
        openings = (await self._findings(part, trial)).openings
        await commit_with_history(self._hubs, part, [imported, *openings])

    async def _prepare_import(
        self, tunnel: Tunnel, directory: PeerDirectory, peers: Sequence[ImportedPeer]
    ) -> tuple[list[AddTunnelPeerV4], dict[str, str]]:
        """Return the commands for the new peers, and the leader's reasons for refusing others."""
        members = self._hubs.member_ips()
        asked = [(self._command(directory, peer), peer.preshared_key) for peer in peers]

        running = self._hubs.tunnels().keys()

        def complete() -> tuple[list[AddTunnelPeerV4], dict[str, str]]:
            protected = protected_networks(tunnel.config.interface, members)
            former = _former_rights(directory.registry, running)
            commands = []
            refused = {}
            for command, preshared_key in asked:
                if command.public_key in directory.records:
                    continue
                try:
                    for rights in former[command.public_key]:
                        _require_no_wider(command, rights)
                    spelled = replace(command, name=directory.spelled(command.name))
                    commands.append(directory.addition(spelled, preshared_key, protected))
                except (Conflict, InvalidArgument, TooLarge) as error:
                    refused[command.public_key] = error.message
            return commands, refused

        return await self._hubs.in_thread(complete)

    def _command(self, directory: PeerDirectory, peer: ImportedPeer) -> AddTunnelPeerV4:
        plain = command_for(directory.service, peer)
        if peer.expires_at:
            plain = replace(plain, lifetime_ms=min(max(self._left_ms(peer), 1), MAX_LIFETIME_MS))
        client = client_settings(peer.client)
        return replace(plain, group=as_stored(peer.group), client=client)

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


def _former_rights(
    registry: PeerRegistry, tunnels: Container[str]
) -> defaultdict[str, list[LastRights]]:
    """Return by key what bound the peers that a restore has dropped, or whose tunnel is gone."""
    former = defaultdict(list)
    for place, peer in registry.peers.items():
        profile = registry.profiles.get(place) or PeerProfile(*place)
        if profile.last_rights:
            former[peer.public_key].append(profile.last_rights)
        elif peer.service not in tunnels and not peer.is_removed:
            former[peer.public_key].append(last_rights_of(peer, profile))
    return former


def _require_no_wider(command: AddTunnelPeerV4, former: LastRights) -> None:
    """An old file knows nothing of a later suspension, group or expiry, and must not lift them."""
    if former.identity:
        lacking = "person"
    elif (former.group or former.has_lost_group) and not command.group:
        lacking = "group"
    elif former.expires_ms and not command.lifetime_ms:
        lacking = "expiry"
    else:
        return
    raise Conflict(
        f"it would lose the {lacking} that it had before a restore, or in a former tunnel. If it "
        "is to come back, add it with nefia tunnel add --public-key"
    )


def _try(
    commands: Sequence[AddTunnelPeerV4], directory: PeerDirectory
) -> tuple[Tunnels, list[AddTunnelPeerV4], dict[str, str]]:
    """Apply the commands to a copy of the state.

    Return the copy, the commands that it has accepted, and its refusals by public key.
    """
    registry = directory.registry
    copy = Tunnels([*registry.peers.values(), *registry.profiles.values()])
    accepted = []
    refusals = {}
    for command in commands:
        outcome = copy.add(command, registry.time_ms)
        if isinstance(outcome, Refusal):
            refusals[command.public_key] = outcome.message
        else:
            accepted.append(command)
    return copy, accepted, refusals
