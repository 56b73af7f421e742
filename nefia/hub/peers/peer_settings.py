"""Turns requests about a peer's settings, or a tunnel's defaults, into commands for the log.

The settings are a peer's owner, group and expiry, and the *client* settings that go into its
WireGuard file, such as routes and name servers.
"""

from collections.abc import Iterable

from msgspec.structs import asdict, replace

from nefia.api.hub.plain_settings import plain_settings
from nefia.api.hub.portal import refusal
from nefia.api.hub.tunnels import (
    Client,
    ClientParams,
    Defaults,
    Hub,
    TunnelAdd,
    TunnelRename,
    TunnelSet,
    TunnelSetDefaults,
)
from nefia.api.values import Duration
from nefia.base.errors import Conflict
from nefia.config import ServiceConfig
from nefia.config.schema.portal import DEFAULT_LIFETIME_HOURS, PortalConfig
from nefia.config.tunnel.client_file import ClientFile
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.peers.address_reuse import reusable_addresses
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory, command_for
from nefia.state.commands import AddTunnelPeerV4, SetTunnelDefaults
from nefia.state.limits import MAX_LIFETIME_MS
from nefia.state.records import ClientSettings, PeerProfile, PeerState, TunnelDefaults
from nefia.state.tunnels import rule
from nefia.state.tunnels.profiles import changed_defaults, changed_profile


def require_in_cluster(directory: PeerDirectory, name: str) -> KnownPeer:
    """Return a peer that can have settings. Raises NotFound and Conflict."""
    peer = directory.require(name)
    if directory.only_in_file(peer.public_key):
        raise Conflict(
            f"{peer.name} is only in the tunnel's file, which cannot hold these settings",
            hint="run nefia tunnel import with that file first",
            reason="in_file",
        )
    return peer


def renewal_ms(directory: PeerDirectory, key: str, services: Iterable[ServiceConfig]) -> int:
    """Return the lifetime with which a device begins to follow its person's sign-ins again.

    It is 0 for a device that does so already. Raises Conflict.
    """
    place = directory.service, key
    peer = directory.records[key]
    profile = directory.registry.profiles.get(place) or PeerProfile(*place)
    # The issuer need not be the portal's present one, since a rollback may bring it back.
    if profile.identity is None or profile.identity.is_local:
        raise Conflict(
            f"{peer.name} does not belong to somebody who signs in at the portal's provider",
            hint="give it an expiry with --expires",
        )
    if rule.is_routed(peer):
        raise Conflict(
            f"networks are routed to {peer.name}, so no sign-in would renew it",
            hint="give it an expiry with --expires, or none with --expires never",
        )
    if peer.expires_ms and not profile.is_expiry_fixed:
        return 0
    portals = (each for each in services if isinstance(each, PortalConfig))
    openid = next((it.openid for it in portals if it.tunnel in ("", directory.service)), None)
    return round(openid.lifetime * 1000) if openid else DEFAULT_LIFETIME_HOURS * 3600 * 1000


def as_addition(directory: PeerDirectory, request: TunnelSet) -> TunnelAdd:
    """Return the request that makes this change. Raises NotFound and Conflict."""
    peer = require_in_cluster(directory, request.name)
    return TunnelAdd(
        name=peer.name,
        public_key=peer.public_key,
        allowed_ips=request.allowed_ips,
        expires=request.expires,
        **plain_settings(request),
        client=request.client,
        unset=request.unset,
    )


def renaming(directory: PeerDirectory, asked: TunnelRename, *, is_retry: bool) -> AddTunnelPeerV4:
    """Build the command that renames a peer. Raises NotFound, InvalidArgument and Conflict."""
    peer = require_in_cluster(directory, asked.new_name if is_retry else asked.name)
    name = directory.spelled(asked.new_name)
    # An expired peer keeps its name too, or it could not be renewed.
    taken = (each.name for each in directory.peers if each.state is not PeerState.REMOVED)
    if name != peer.name and name in taken:
        raise refusal("name_taken")
    command = AddTunnelPeerV4(directory.service, name, peer.public_key, renames=True)
    command.check()
    return command


def with_stored_names(directory: PeerDirectory, request: TunnelAdd) -> TunnelAdd:
    """Return the request with its names in the form in which they are stored. Raises Conflict."""
    former = directory.records.get(request.public_key)
    is_same = former is not None and composed(former.name) == composed(request.name)
    name = former.name if former and is_same else directory.spelled(request.name)
    return replace(
        request, name=name, owner=composed(request.owner), group=as_stored(request.group)
    )


def addition_command(
    directory: PeerDirectory, hub: Hub, request: TunnelAdd, now: int
) -> AddTunnelPeerV4:
    """Build the command for `PeerDirectory.addition`, at the cluster time `now`.

    Raises InvalidArgument.
    """
    lifetime_ms = duration_ms("expires", request.expires)
    key = request.public_key
    is_new = key not in directory.records and key not in directory.file.by_key
    command = replace(
        command_for(directory.service, request),
        **plain_settings(request),
        lifetime_ms=lifetime_ms,
        client=client_settings(request.client),
        unset=tuple(sorted(set(request.unset))),
        default_lifetime_ms=directory.defaults.lifetime_ms if is_new else 0,
        reusable=reusable_addresses(directory, now) if is_new and not request.allowed_ips else (),
    )
    command.check()
    place = directory.service, key
    before = directory.registry.profiles.get(place) or PeerProfile(*place)
    if key in directory.records:
        # Also for a peer of nobody, since an assignment may be committed before this command.
        command = replace(command, copies_nothing=True)
    if (client := changed_profile(before, command).client) != before.client:
        ClientFile.of(hub, client).check()
    return command


def defaults_command(
    directory: PeerDirectory, hub: Hub, request: TunnelSetDefaults
) -> SetTunnelDefaults:
    """Build the command that changes a tunnel's defaults. Raises InvalidArgument."""
    command = SetTunnelDefaults(
        service=directory.service,
        client=client_settings(request.client),
        lifetime_ms=duration_ms("lifetime", request.lifetime),
        reuse_after_ms=duration_ms("reuse_addresses_after", request.reuse_addresses_after),
        unset=tuple(sorted(set(request.unset))),
    )
    after = changed_defaults(directory.defaults, command, directory.registry.time_ms)
    ClientFile.of(replace(hub, defaults=Defaults()), after.client).check()
    return command


def shown_defaults(defaults: TunnelDefaults) -> Defaults:
    return Defaults(
        client=Client(**asdict(defaults.client)),
        lifetime_ms=defaults.lifetime_ms or None,
        reuse_addresses_after_ms=defaults.reuse_after_ms or None,
    )


def client_settings(client: ClientParams | None) -> ClientSettings:
    return ClientSettings(**asdict(client)) if client else ClientSettings()


def duration_ms(name: str, duration: Duration | None) -> int:
    if duration is None:
        return 0
    duration.at_most(name, MAX_LIFETIME_MS)
    return duration.ms
