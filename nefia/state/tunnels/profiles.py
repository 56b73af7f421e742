"""The owners, groups and client settings of peers, and the defaults of their tunnels.

A peer's *profile* is what nefia knows about it beyond what WireGuard needs. Its *client settings*
go into the device's own file: routes, DNS, MTU and keepalive. All of it needs feature level 4. A
record whose fields all have their default values is not stored.
"""

from collections.abc import Collection

from msgspec.structs import asdict, replace

from nefia.api.hub.plain_settings import plain_settings
from nefia.base.errors import TooLarge
from nefia.state import footprint
from nefia.state.commands import AddTunnelPeerV4, SetTunnelDefaults
from nefia.state.records import (
    ClientSettings,
    Identity,
    LastRights,
    PeerProfile,
    TunnelDefaults,
    TunnelPeer,
)
from nefia.state.tables import KeyedTable
from nefia.state.tunnels.validation import MAX_CLIENT_TEXTS, MAX_DEFAULTS


class Profiles:
    """The profiles and defaults of all tunnels. `Tunnels` keeps them in step with the peers."""

    def __init__(self) -> None:
        self.table = KeyedTable(PeerProfile)
        self.defaults = KeyedTable(TunnelDefaults)
        self.footprint_bytes = 0
        """What the profiles count against the state limit. The defaults are too few to count."""
        self._texts = 0
        """The number of routes and DNS entries in all profiles."""
        self._made_by: dict[tuple[str, Identity | None], set[str]] = {}
        self._undone: dict[Identity, set[tuple[str, str]]] = {}

    def of(self, service: str, public_key: str) -> PeerProfile:
        return self.table.records.get((service, public_key)) or PeerProfile(service, public_key)

    def made_by(self, service: str, identity: Identity | None) -> Collection[str]:
        """Return the keys of a person's own devices, removed ones too, in no order."""
        return self._made_by.get((service, identity), ())

    def undone_of(self, identity: Identity) -> list[tuple[str, str]]:
        """Return the places of the peers that were this person's when a restore undid them."""
        return sorted(self._undone.get(identity, ()))

    def require_room(self, profile: PeerProfile) -> None:
        """Raise TooLarge if `profile` cannot take the place of the present one."""
        former = self.of(profile.service, profile.public_key)
        more = len(profile.client.texts) - len(former.client.texts)
        if more > 0 and self._texts + more > MAX_CLIENT_TEXTS:
            raise TooLarge(
                f"The tunnels' peers may have {MAX_CLIENT_TEXTS} routes and DNS entries of their "
                "own together. Make the common ones defaults of their tunnel."
            )

    def put(self, profile: PeerProfile) -> None:
        place = profile.service, profile.public_key
        if place in self.table.records:
            self._count(self.table.remove(place), -1)
        if profile != PeerProfile(*place):
            self.table.store(profile)
            self._count(profile, 1)

    def _count(self, profile: PeerProfile, sign: int) -> None:
        """Add a profile to the totals and the indexes (`sign` is 1), or take it out (-1)."""
        self._texts += sign * len(profile.client.texts)
        self.footprint_bytes += sign * footprint.of_profile(profile)
        if profile.identity:
            keys = self._made_by.setdefault((profile.service, profile.identity), set())
            if sign > 0:
                keys.add(profile.public_key)
            else:
                keys.remove(profile.public_key)
        if profile.last_rights and profile.last_rights.identity:
            places = self._undone.setdefault(profile.last_rights.identity, set())
            if sign > 0:
                places.add((profile.service, profile.public_key))
            else:
                places.remove((profile.service, profile.public_key))

    def retire(self, service: str, public_key: str, now: int) -> None:
        """Record that a peer has gone. Its owner and group stay, to tell whose it was."""
        profile = self.of(service, public_key)
        self.put(replace(profile, client=ClientSettings(), removed_ms=now, last_rights=None))

    def set_defaults(self, command: SetTunnelDefaults, now: int) -> None:
        """Raises TooLarge."""
        service = command.service
        stored = self.defaults.records
        new = changed_defaults(stored.get(service) or TunnelDefaults(service), command, now)
        if new == TunnelDefaults(service):
            if service in stored:
                self.defaults.remove(service)
        elif service in stored or len(stored) < MAX_DEFAULTS:
            self.defaults.store(new)
        else:
            raise TooLarge(f"{MAX_DEFAULTS} tunnels have defaults already.")


def last_rights_of(peer: TunnelPeer, profile: PeerProfile) -> LastRights:
    return LastRights(
        expires_ms=peer.expires_ms,
        group=profile.group,
        identity=profile.identity,
        admitted_by=profile.admitted_by,
        has_lost_group=profile.has_lost_group,
        is_group_fixed=profile.is_group_fixed,
        is_expiry_fixed=profile.is_expiry_fixed,
    )


def changed_profile(old: PeerProfile, command: AddTunnelPeerV4) -> PeerProfile:
    """Apply an update. An expiry or group that it sets is *fixed*: no sign-in changes it."""
    has_person = old.identity is not None
    unset = command.unset
    sets_expiry = bool(command.lifetime_ms) or "expires" in unset
    has_own_expiry = (old.is_expiry_fixed or sets_expiry) and not command.renews
    has_own_group = old.is_group_fixed or command.changes_group
    if command.copies_nothing and "group" in unset:
        has_own_group = False
    given = {name: value for name, value in plain_settings(command).items() if value}
    blank = plain_settings(PeerProfile(old.service, old.public_key))
    cleared = {name: blank[name] for name in unset if name in blank}
    return replace(
        old,
        is_expiry_fixed=has_person and has_own_expiry,
        is_group_fixed=has_person and has_own_group,
        client=_changed_client(old.client, command),
        **(given | cleared),
    )


def changed_defaults(old: TunnelDefaults, command: SetTunnelDefaults, now: int) -> TunnelDefaults:
    lifetime_ms = 0 if "lifetime" in command.unset else command.lifetime_ms or old.lifetime_ms
    new = TunnelDefaults(old.service, _changed_client(old.client, command), lifetime_ms)
    reuse_after_ms = command.reuse_after_ms or old.reuse_after_ms
    if "reuse_addresses_after" in command.unset or not reuse_after_ms:
        return new
    since_ms = old.reuse_since_ms if old.reuse_after_ms else now
    return replace(new, reuse_after_ms=reuse_after_ms, reuse_since_ms=since_ms)


def _changed_client(
    old: ClientSettings, command: AddTunnelPeerV4 | SetTunnelDefaults
) -> ClientSettings:
    given = {name: value for name, value in asdict(command.client).items() if value is not None}
    values = asdict(old) | given
    return ClientSettings(**{name: values[name] for name in values if name not in command.unset})
