"""Commands for the peers of tunnels (`state.tunnels.peers`).

A command must apply in the same way forever, since old logs are replayed. So new behaviour gets a
subclass, such as `AddTunnelPeerV4`, whose suffix is the feature level that it needs. In all
commands, `service` is the tunnel's name. "The leader's file" is the tunnel's WireGuard file on the
leader, which the state machine cannot read.
"""

from typing import Annotated, Any, Literal

import msgspec

from nefia.api.hub.access import NONE, check_default
from nefia.api.hub.plain_settings import PLAIN_SETTINGS, has_plain_settings
from nefia.base.errors import InvalidArgument
from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.levels import Since, later_fields, trimmed
from nefia.state.records import (
    KINDS,
    AboutTasks,
    AccessPolicy,
    ClaimMapping,
    ClientSettings,
    DisabledKey,
    IssuedFile,
    KeyValue,
    PeerProfile,
    PeerSighting,
    Record,
    TunnelAccess,
    TunnelDefaults,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.tunnels import validation
from nefia.state.validation import at_most, between, lasts, not_empty, printable

_CLIENT_FIELDS = ClientSettings.__struct_fields__


class AddTunnelPeer(Command, frozen=True, tag=30):
    """Add or update a peer. `TunnelPeer` describes the fields that both have."""

    action = "tunnel_add"
    level = 2
    may_differ = frozenset({"networks", "reserved"})

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...] = ()
    """If empty, the peer gets a free address of each IP version in `networks`."""
    sealed_key: bytes = b""
    endpoint: str = ""
    keepalive_seconds: int = 0
    lifetime_ms: int = 0
    """The time until the peer expires, or 0 if it does not."""
    networks: tuple[str, ...] = ()
    """The tunnel's own networks, from the leader's file."""
    reserved: tuple[str, ...] = ()
    """The parts of `networks` that the leader's file uses."""

    def check(self) -> None:
        validation.check_peer(self, self.level)
        validation.check_link(self.sealed_key, self.endpoint, self.keepalive_seconds, self.level)
        lasts("expires", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)
        validation.check_networks("networks", self.networks)
        validation.check_routable(self.networks)
        validation.check_networks("reserved", self.reserved, validation.MAX_RESERVED)


class RemoveTunnelPeer(Command, frozen=True, tag=31):
    """Revoke a key permanently. `name` and `allowed_ips` are used if only a file has the peer."""

    action = "tunnel_remove"
    level = 2
    may_differ = frozenset({"name", "allowed_ips"})

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...] = ()

    def check(self) -> None:
        validation.check_peer(self, self.level)


class RestoreTunnelPeers(Command, frozen=True, tag=32):
    """One part of a restore. It is numbered in the same sequence as `RestorePart`."""

    action = "restore_tunnel_peers"
    level = 2
    may_differ = frozenset({"peers"})

    restore_id: str
    number: int
    peers: tuple[TunnelPeer, ...]

    def check(self) -> None:
        not_empty("restore_id", self.restore_id)
        between("number", self.number, 0, limits.MAX_RESTORED)
        between("peers", len(self.peers), 0, limits.MAX_PAGE_RECORDS)
        for peer in self.peers:
            peer.check(self.level)


class AddTunnelPeerV3(AddTunnelPeer, frozen=True, tag=33):
    """`AddTunnelPeer` with the limits of feature level 3, and with names in any script."""

    level = 3


class RemoveTunnelPeerV3(RemoveTunnelPeer, frozen=True, tag=34):
    """`RemoveTunnelPeer` with the limits of feature level 3. It frees the peer's networks."""

    level = 3


class RestoreTunnelPeersV3(RestoreTunnelPeers, frozen=True, tag=35):
    """`RestoreTunnelPeers` with the limits of feature level 3, and with disabled keys."""

    level = 3
    may_differ = frozenset({"peers", "disabled"})

    disabled: tuple[DisabledKey, ...] = ()

    def check(self) -> None:
        RestoreTunnelPeers.check(self)
        between("disabled", len(self.disabled), 0, limits.MAX_PAGE_RECORDS)
        for key in self.disabled:
            key.check()


class SetKeyDisabled(Command, frozen=True, tag=36):
    """Disable a key in all tunnels, or enable it again."""

    action = "tunnel_disable"
    level = 3

    public_key: str
    is_disabled: bool

    def check(self) -> None:
        validation.check_public_key(self.public_key)


class RecordSightings(Command, frozen=True, tag=37):
    """Record where and when peers were heard. A sighting without an endpoint is a deletion."""

    action = "record_sightings"
    level = 3
    may_differ = frozenset({"sightings"})

    sightings: tuple[PeerSighting, ...]

    def check(self) -> None:
        between("sightings", len(self.sightings), 0, limits.MAX_PAGE_RECORDS)
        for sighting in self.sightings:
            sighting.check()

    @property
    def weight(self) -> int:
        return max(len(self.sightings), 1)


class RecordSightingsV7(RecordSightings, frozen=True, tag=245):
    """`RecordSightings` in which a key's first sighting begins an entry of the connection log."""

    level = 7


class RecordFiles(Command, frozen=True, tag=130):
    """Record with which settings the files of peers were made."""

    action = "record_files"
    level = 5
    may_differ = frozenset({"files"})

    files: tuple[IssuedFile, ...]

    def check(self) -> None:
        between("files", len(self.files), 0, limits.MAX_PAGE_RECORDS)
        for file in self.files:
            file.check()

    @property
    def weight(self) -> int:
        return max(len(self.files), 1)


@has_plain_settings
class AddTunnelPeerV4(AddTunnelPeer, frozen=True, tag=70):
    """`AddTunnelPeerV3` with a `PeerProfile`. An update also keeps an omitted expiry."""

    level = 4
    may_differ = AddTunnelPeer.may_differ | {
        *("default_lifetime_ms", "reusable", "renames", "copies_nothing", "has_one_holder"),
        *("owner", "group", "client", "unset"),  # See `content`.
    }

    owner: str = ""
    group: str = ""
    client: ClientSettings = ClientSettings()
    unset: tuple[str, ...] = ()
    """What the peer loses: plain settings, `expires`, or fields of `client`."""
    default_lifetime_ms: int = 0
    """The lifetime if the peer is new, unless `lifetime_ms` or `unset` says otherwise."""
    reusable: tuple[str, ...] = ()
    """Addresses of long-removed peers, for an IP version that has no unused one left."""
    renames: Annotated[bool, Since(5)] = False
    """If True, the peer with this key gets `name`. If False, a different name is refused."""
    copies_nothing: Annotated[bool, Since(6)] = False
    """If True, a person's group is never copied to their device (`tunnels.group_sources`), and
    unsetting the device's group is as if it had never been set."""
    renews: Annotated[bool, Since(6)] = False
    """If True, sign-ins renew the peer again. It gets `default_lifetime_ms`, if that is set."""
    has_one_holder: Annotated[bool, Since(12)] = False
    """If True, a person's device gets no group of its own (`tunnels.holders`)."""

    def check(self) -> None:
        AddTunnelPeer.check(self)
        validation.check_owner_and_group(self.owner, self.group)
        self.client.check()
        validation.check_unset(self.unset, (*_CLIENT_FIELDS, *PLAIN_SETTINGS, "expires"))
        lasts("lifetime", self.default_lifetime_ms, 0, limits.MAX_LIFETIME_MS)
        validation.check_networks("reusable", self.reusable)
        validation.check_routable(self.reusable)

    @property
    def changes_group(self) -> bool:
        return bool(self.group) or "group" in self.unset

    @property
    def needed_level(self) -> int:
        """Unsetting a field needs the same feature level as setting it."""
        later = later_fields(type(self))
        return max(
            [super().needed_level, *(later[name][0] for name in self.unset if name in later)]
        )

    def content(self) -> object:
        """Leave out an empty profile, so that a retry matches a first attempt made at level 3."""
        asked = Command.content(self)
        profile = (self.owner, self.group, self.client, self.unset)
        empty_profile = ("", "", ClientSettings(), ())
        if profile == empty_profile:
            return asked
        return asked, trimmed(profile)


class RemoveTunnelPeerV4(RemoveTunnelPeer, frozen=True, tag=71):
    """`RemoveTunnelPeerV3` that records the time, so that the addresses can be reused."""

    level = 4


class RestoreTunnelPeersV4(RestoreTunnelPeersV3, frozen=True, tag=72):
    """`RestoreTunnelPeersV3` with profiles, defaults and access rules."""

    level = 4
    may_differ = RestoreTunnelPeersV3.may_differ | {"profiles", "defaults", "access"}

    profiles: tuple[PeerProfile, ...] = ()
    defaults: tuple[TunnelDefaults, ...] = ()
    access: tuple[TunnelAccess, ...] = ()

    def check(self) -> None:
        RestoreTunnelPeersV3.check(self)
        records: tuple[TunnelRecord, ...] = (*self.profiles, *self.defaults, *self.access)
        between("profiles", len(records), 0, limits.MAX_PAGE_RECORDS)
        for record in records:
            record.check()


class RestoreRecords(Command, frozen=True, tag=75):
    """One part of a restore, with records of any one kind that is of feature level 5 or later."""

    action = "restore_records"
    level = 5
    may_differ = frozenset({"encoded"})

    restore_id: str
    number: int
    kind: str
    encoded: bytes
    """A msgpack list of the records."""

    def check(self) -> None:
        not_empty("restore_id", self.restore_id)
        between("number", self.number, 0, limits.MAX_RESTORED)
        not_empty("kind", self.kind)
        at_most("records", len(self.encoded), limits.MAX_RESTORE_PART_BYTES)
        for record in self.records():
            record.check()

    @classmethod
    def carries(cls, kind: type[Record]) -> bool:
        return kind.stored.level >= cls.level and kind.stored.restore.takes_saved

    def records(self) -> list[TunnelRecord | KeyValue | AboutTasks]:
        """Decode the records. Raises InvalidArgument."""
        kind: Any = KINDS.get(self.kind)
        try:
            items = msgspec.msgpack.decode(self.encoded, type=list[msgspec.Raw])
            if items and not (kind and self.carries(kind)):
                raise InvalidArgument("No such part of a restore has records of this kind.")
            return [msgspec.msgpack.decode(item, type=kind) for item in items]
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise InvalidArgument("These are no records of a snapshot.") from error

    @property
    def needed_level(self) -> int:
        levels = [max(each.stored.level, each.level_of_values()) for each in self.records()]
        return max(levels, default=self.level)


class RotateTunnelKey(Command, frozen=True, tag=73):
    """Revoke `old_key` permanently, and give all that its peer has to `public_key`."""

    action = "tunnel_rotate"
    level = 4
    may_differ = frozenset({"old_key", "sealed_key", "in_file"})

    service: str
    public_key: str
    old_key: str
    sealed_key: bytes = b""
    """The preshared key, sealed for `public_key`."""
    in_file: TunnelPeer | None = None
    """The peer with `old_key`, if only the leader's file has it."""

    def check(self) -> None:
        not_empty("service", self.service)
        validation.check_public_key(self.public_key)
        validation.check_public_key(self.old_key)
        validation.check_link(self.sealed_key, "", 0, self.level)
        if self.in_file is not None:
            self.in_file.check()


class SetTunnelDefaults(Command, frozen=True, tag=74):
    """Change a tunnel's `TunnelDefaults`. What is neither given nor in `unset` is kept."""

    action = "tunnel_defaults"
    level = 4

    service: str
    client: ClientSettings = ClientSettings()
    lifetime_ms: int = 0
    reuse_after_ms: int = 0
    unset: tuple[str, ...] = ()
    """`lifetime`, `reuse_addresses_after`, or fields of `client`."""

    def check(self) -> None:
        TunnelDefaults(self.service, self.client, self.lifetime_ms, self.reuse_after_ms).check()
        validation.check_unset(self.unset, (*_CLIENT_FIELDS, "lifetime", "reuse_addresses_after"))


class AllowAccess(Command, frozen=True, tag=80):
    """Restrict a tunnel, and add a rule for each of `targets` and `ports`, if there are targets."""

    action = "tunnel_access_allow"
    level = 4

    service: str
    group: str = ""
    targets: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()
    """If empty, the rules are for all protocols."""
    default: str = ""
    """If empty, the tunnel keeps its default."""

    def check(self) -> None:
        not_empty("service", self.service)
        check_default(self.default or NONE)
        if self.group or self.targets or self.ports:
            validation.check_rules(self.group, self.targets, self.ports)


class RevokeAccess(Command, frozen=True, tag=81):
    """Remove a group's rules. Empty `targets` or `ports` match any."""

    action = "tunnel_access_revoke"
    level = 4

    service: str
    group: str
    targets: tuple[str, ...] = ()
    ports: tuple[str, ...] = ()

    def check(self) -> None:
        not_empty("service", self.service)
        validation.check_rules(self.group, self.targets, self.ports)


class EndAccess(Command, frozen=True, tag=82):
    """Delete a tunnel's `TunnelAccess`, which opens everything to its peers."""

    action = "tunnel_access_off"
    level = 4

    service: str

    def check(self) -> None:
        not_empty("service", self.service)


class SetAccess(Command, frozen=True, tag=83):
    """Replace a tunnel's policy. From feature level 8 on, it makes each change of the rules."""

    action = "tunnel_access_set"
    level = 8
    may_differ = frozenset({"policy", "replaces", "source", "file_id", "saved_at", "closes"})

    service: str
    policy: AccessPolicy
    replaces: str
    """The digest of the policy against which the leader has judged the change."""
    asked: str = ""
    """A digest of the request, which tells a retry from another request with the same id."""
    by: str = ""
    """The hash of the sign-in, if an administrator asks in the portal."""
    source: Annotated[Literal["", "file", "edit"], Since(11)] = ""
    """Whether `policy` is a whole file, or an edit of the one before. See `PolicyBase`."""
    file_id: Annotated[str, Since(11)] = ""
    saved_at: Annotated[int, Since(11)] = 0
    closes: Annotated[bool, Since(11)] = False
    """The change takes a guarded address from some group."""

    def check(self) -> None:
        not_empty("service", self.service)
        printable("file_id", self.file_id)
        between("saved_at", self.saved_at, 0, 2**40)
        for digest in filter(None, (self.replaces, self.asked, self.by)):
            not_empty("a digest", digest)
        self.policy.check()

    @property
    def weight(self) -> int:
        return limits.MAX_PAGE_RECORDS


class RecordClaimMapping(Command, frozen=True, tag=104):
    """Store the `ClaimMapping`, as only leaders of 0.10.0 do. It changes no device."""

    action = "record_claim_mapping"
    level = 11

    mapping: ClaimMapping

    def check(self) -> None:
        self.mapping.check()
