"""The records of tunnels: their peers, defaults and access rules."""

from base64 import b32encode
from collections import Counter
from enum import StrEnum
from hashlib import sha256
from typing import Annotated

from msgspec.structs import asdict

from nefia.api.hub import access
from nefia.api.hub.plain_settings import has_plain_settings
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.state import limits, validation
from nefia.state.levels import Since
from nefia.state.records.access_policy import (
    AccessPolicy,
    AccessRule,
    Expectation,
    FlatRule,
    Inclusion,
    NamedNetworks,
    flatten,
)
from nefia.state.records.record import (
    Record,
    Restore,
    Stored,
    TunnelRecord,
    Value,
)
from nefia.state.tunnels import validation as tunnel_validation
from nefia.state.validation import between

TUNNEL = ("service",)
PEER = ("service", "public_key")
"""The key fields of a record that exists once for each tunnel, and once for each peer."""


class PeerState(StrEnum):
    ACTIVE = "active"
    DISABLED = "disabled"
    EXPIRED = "expired"
    REMOVED = "removed"


class TunnelPeer(TunnelRecord, frozen=True):
    """A peer of the tunnel `service`.

    It overrides a peer with the same key in the tunnel's file. That is why the record stays after
    the peer has expired or was removed.
    """

    stored = Stored("tunnel_peer", type_byte=9, level=2, key=PEER, restore=Restore.FILL)

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...]
    sealed_key: bytes = b""
    """The encrypted preshared key (`tls.tunnel_keys`); may be empty."""
    endpoint: str = ""
    """Where the hub contacts the peer before it has heard from it; may be empty."""
    keepalive_seconds: int = 0
    expires_ms: int = 0
    """0 means never."""
    is_removed: bool = False
    is_undone: bool = False
    """True if a restore below feature level 12 went back to before the peer was added. The record
    only keeps its addresses from being assigned again, and its profile has its `LastRights`."""

    def check(self, level: int = 3) -> None:
        tunnel_validation.check_peer(self, level)
        tunnel_validation.check_link(self.sealed_key, self.endpoint, self.keepalive_seconds, level)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)

    def level_of_values(self) -> int:
        try:
            self.check(level=2)
        except InvalidArgument, TooLarge:
            return max(3, Record.level_of_values(self))
        return Record.level_of_values(self)

    def state(self, now: int) -> PeerState:
        """Return the peer's state. It is never DISABLED: that is a separate `DisabledKey`
        record.
        """
        if self.is_removed:
            return PeerState.REMOVED
        is_over = self.is_undone or 0 < self.expires_ms <= now
        return PeerState.EXPIRED if is_over else PeerState.ACTIVE


class DisabledKey(TunnelRecord, frozen=True):
    """A key that no tunnel admits, whether its peer is in a file or in the state."""

    stored = Stored(
        "disabled_key", type_byte=10, level=3, key=("public_key",), restore=Restore.FILL
    )

    public_key: str

    def check(self) -> None:
        tunnel_validation.check_public_key(self.public_key)


class PeerSighting(TunnelRecord, frozen=True):
    """Where and when the tunnel `service` last had a handshake with a peer."""

    stored = Stored("peer_sighting", type_byte=11, level=3, key=PEER, restore=Restore.KEEP)

    service: str
    public_key: str
    endpoint: str
    handshake: int
    """Seconds of wall-clock time since 1970, as wg shows it."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        tunnel_validation.check_public_key(self.public_key)
        tunnel_validation.check_link(b"", self.endpoint, 0, level=3)
        between("handshake", self.handshake, 0, limits.MAX_UTC_MS // 1000)


class ClientSettings(Value, frozen=True):
    """What a client's configuration says besides keys and addresses. None means not set here."""

    routes: tuple[str, ...] | None = None
    """The networks that it reaches through the hub, besides the tunnel's own."""
    dns: tuple[str, ...] | None = None
    mtu: int | None = None
    keepalive: int | None = None
    """In seconds; 0 means none."""

    def check(self) -> None:
        tunnel_validation.check_client(self.routes or (), self.dns or (), self.mtu, self.keepalive)

    @property
    def texts(self) -> tuple[str, ...]:
        return *(self.routes or ()), *(self.dns or ())


LOCAL_ISSUER = "local"
"""No provider has this issuer, since it is no URL."""


class Identity(Value, frozen=True):
    """A person, as an OpenID provider identifies one, or else by name."""

    issuer: str
    subject: str

    @classmethod
    def local(cls, name: str) -> Identity:
        """Return the identity of a guest, or of an administrator without the provider."""
        return cls(LOCAL_ISSUER, name)

    @property
    def is_local(self) -> bool:
        return self.issuer == LOCAL_ISSUER

    def check(self) -> None:
        tunnel_validation.check_person(self.issuer, self.subject)

    @property
    def id(self) -> str:
        """Eight characters for names and lists. No permission depends on them."""
        digest = sha256(f"{self.issuer}\n{self.subject}".encode(errors="replace")).digest()
        return b32encode(digest[:5]).decode().lower()


class LastRights(Value, frozen=True):
    """The rights that a peer had when a restore undid it. The fields are named as in its records.

    They give no access, and make the peer nobody's device. They keep `nefia tunnel import` from
    admitting the key again without them.
    """

    expires_ms: int
    group: str
    identity: Identity | None
    admitted_by: Identity | None
    has_lost_group: bool
    is_group_fixed: bool
    is_expiry_fixed: bool

    def check(self) -> None:
        for identity in filter(None, (self.identity, self.admitted_by)):
            identity.check()
        tunnel_validation.check_owner_and_group("", self.group)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)


@has_plain_settings
class PeerProfile(TunnelRecord, frozen=True):
    """What is known about the `TunnelPeer` with this service and key, beyond what wg needs."""

    stored = Stored("peer_profile", type_byte=14, level=4, key=PEER, restore=Restore.FILL)

    service: str
    public_key: str
    owner: str = ""
    group: str = ""
    client: ClientSettings = ClientSettings()
    """The settings in which the peer does not follow its `TunnelDefaults`."""
    removed_ms: int = 0
    """When the peer was removed or undone. It is 0 if that happened below feature level 4."""
    identity: Identity | None = None
    """The person whose device it is. Their sign-ins at the provider renew it."""
    is_expiry_fixed: bool = False
    """True if an administrator has set the expiry of such a peer, so that no sign-in does."""
    is_group_fixed: bool = False
    """True if an administrator has set the group of such a peer, which then ignores the claims."""
    admitted_by: Annotated[Identity | None, Since(5)] = None
    """Who invited the peer or made its key in the portal, or else first owned or assigned it."""
    has_lost_group: Annotated[bool, Since(6)] = False
    """True if the peer once had a group through its person, and lost it. The tunnel's default for
    peers without a group then never applies to it, since the default may allow more."""
    last_rights: Annotated[LastRights | None, Since(11)] = None
    """Only an undone peer has them, and none that was undone below feature level 11."""

    def check(self) -> None:
        if self.last_rights:
            self.last_rights.check()
        for identity in filter(None, (self.identity, self.admitted_by)):
            identity.check()
        validation.not_empty("service", self.service)
        tunnel_validation.check_public_key(self.public_key)
        tunnel_validation.check_owner_and_group(self.owner, self.group)
        self.client.check()
        between("removed_ms", self.removed_ms, 0, limits.MAX_TIME_MS)


class TunnelDefaults(TunnelRecord, frozen=True):
    """What applies to the peers of the tunnel `service`, unless they have their own settings."""

    stored = Stored("tunnel_defaults", type_byte=15, level=4, key=TUNNEL, restore=Restore.FILL)

    service: str
    client: ClientSettings = ClientSettings()
    lifetime_ms: int = 0
    """How long a new peer is admitted; 0 means forever."""
    reuse_after_ms: int = 0
    """How long after its removal a peer's address may be assigned again; 0 means never."""
    reuse_since_ms: int = 0
    """When reuse was switched on. A removal of unknown time counts from then."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        self.client.check()
        validation.lasts("lifetime", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)
        validation.lasts("reuse_addresses_after", self.reuse_after_ms, 0, limits.MAX_LIFETIME_MS)
        between("reuse_since_ms", self.reuse_since_ms, 0, limits.MAX_TIME_MS)


class TunnelAccess(TunnelRecord, frozen=True):
    """The peers of the tunnel `service` may reach nothing but what this record allows."""

    stored = Stored("tunnel_access", type_byte=16, level=4, key=TUNNEL, restore=Restore.FILL)

    service: str
    default: str = access.NONE
    """What peers without a group may reach: `any`, `none` or `group:NAME`."""
    rules: tuple[AccessRule, ...] = ()
    """The rules as they were written. `rules_of` says what applies to a peer."""
    names: Annotated[tuple[NamedNetworks, ...], Since(8)] = ()
    inclusions: Annotated[tuple[Inclusion, ...], Since(8)] = ()
    expectations: Annotated[tuple[Expectation, ...], Since(8)] = ()

    @classmethod
    def of(cls, service: str, policy: AccessPolicy) -> TunnelAccess | None:
        """Return None for a policy whose rules are off."""
        return cls(service, **asdict(policy)) if policy.is_restricted else None

    @property
    def policy(self) -> AccessPolicy:
        return AccessPolicy(
            self.default, self.rules, self.names, self.inclusions, self.expectations
        )

    def check(self) -> None:
        validation.not_empty("service", self.service)
        access.check_default(self.default)
        # Entries of older feature levels store these two refusals, so their words must stay.
        if len(self.rules) > access.MAX_RULES:
            raise TooLarge(f"A tunnel may have {access.MAX_RULES} access rules.")
        for count in Counter([rule.group for rule in self.rules]).values():
            tunnel_validation.check_group_size(count)
        self.policy.check()

    @property
    def groups(self) -> set[str]:
        """The groups that have rules, of their own or of a group that they include."""
        return flatten(self.policy).by_group.keys() - {""}

    def rules_of(self, group: str) -> tuple[FlatRule, ...]:
        """Return the rules for a peer of this group, or for one without a group."""
        return flatten(self.policy).rules_of(group)

    def shown_for(self, group: str) -> tuple[access.Rule, ...]:
        return flatten(self.policy).shown_for(group)

    def may_reach(self, group: str) -> tuple[access.Rule, ...]:
        return self.policy.may_reach(group)


class UnusedNames(TunnelRecord, frozen=True):
    """The named networks of a tunnel whose access rules are off.

    They cannot be in a `TunnelAccess`, because the existence of that record restricts the tunnel.
    """

    stored = Stored("unused_names", type_byte=17, level=8, key=TUNNEL, restore=Restore.FILL)

    service: str
    names: tuple[NamedNetworks, ...]

    @property
    def policy(self) -> AccessPolicy:
        return AccessPolicy(names=self.names)

    def check(self) -> None:
        validation.not_empty("service", self.service)
        self.policy.check()


class PolicyBase(TunnelRecord, frozen=True):
    """The access policy that a file has last given the tunnel `service`.

    Whatever differs from it now was changed in another way, so the file has not seen it.
    """

    stored = Stored("policy_base", type_byte=19, level=11, key=TUNNEL, restore=Restore.KEEP)

    service: str
    policy: AccessPolicy
    file_id: str | None = None
    """The id in that file, or "" if it has none. None if no file is known to have been applied:
    `policy` is then the one that the first recorded change has found."""
    saved_at: int = 0
    """When the file that first had `policy` was saved, in Unix seconds. 0 if that is unknown."""
    before_closing: AccessPolicy | None = None
    """The policy before the last change of any kind that took a guarded address from a group."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        validation.printable("file_id", self.file_id or "")
        if self.before_closing:
            self.before_closing.check()
        self.policy.check()


class ClaimMapping(TunnelRecord, frozen=True):
    """The tunnels whose portal gives groups by the provider's claims, as a leader saw them last.

    A leader of 0.10.0 stores it, even if there is no such tunnel, and the first entry at feature
    level 12 deletes it. In between, the rules of `migrations.lost_defaults` apply.
    """

    stored = Stored("claim_mapping", type_byte=21, level=11, key=(), restore=Restore.KEEP)

    services: tuple[str, ...]

    def check(self) -> None:
        between("services", len(self.services), 0, tunnel_validation.MAX_RESTRICTED_TUNNELS)
        for service in self.services:
            validation.not_empty("service", service)
