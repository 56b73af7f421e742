"""The actions on the peers of tunnels.

A *tunnel* is a WireGuard service, the *hub* is its end on the leader, and a *peer* is one of its
clients. A peer is defined either in the tunnel's wg-quick file or in the replicated state. A peer's
own *file* is the configuration that its device imports.
"""

import re
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Annotated, Literal, Self, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType, field
from msgspec.structs import asdict

from nefia.api.action import Change, Params, Read, ReadResult
from nefia.api.hub.access import DryRun, Rule
from nefia.api.hub.access_answers import Regroupings
from nefia.api.services import Traffic
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Duration, Name, NextCursor, PageLimit
from nefia.base.errors import InvalidArgument
from nefia.base.text import quoted

MAX_IMPORTED_PEERS = 1_000

# The state enforces these too, so they may change only with a new feature level.
MAX_ALLOWED_IPS = 32
MAX_ROUTES = 1_000
MAX_DNS = 32
MIN_MTU = 576
MAX_MTU = 65_535
MAX_OWNER_CHARACTERS = 255

_DOMAIN = re.compile(r"~?(?:[A-Za-z0-9_-]{1,63}\.)*[A-Za-z0-9_-]{1,63}\.?")

TunnelName: TypeAlias = Annotated[
    str, Meta(description="The name of the tunnel. Optional if there is only one.")
]
NameOrKey: TypeAlias = Annotated[Name, Meta(description="The name or the public key of the peer.")]
PeerSetting: TypeAlias = Literal["routes", "dns", "mtu", "keepalive", "owner", "group", "expires"]
DefaultSetting: TypeAlias = Literal[
    "routes", "dns", "mtu", "keepalive", "lifetime", "reuse_addresses_after"
]
Order: TypeAlias = Literal["name", "group", "address", "last_seen", "expires"]
StateName: TypeAlias = Literal["active", "disabled", "expired", "removed", "left_out"]


class NewPeer(Params):
    """The settings of a peer."""

    name: Name
    """1 to 40 letters, digits and `._@-`."""
    public_key: Name
    """The peer's public key, in base64. Never send a private key."""
    allowed_ips: Annotated[tuple[str, ...], Meta(max_length=MAX_ALLOWED_IPS)] = ()
    """Its addresses and the networks behind it. By default it gets the next free addresses."""
    preshared_key: str = ""
    """In base64. It is stored encrypted and never shown."""
    endpoint: str = ""
    """The IP address and port at which the hub reaches it."""
    keepalive: Annotated[int, Meta(ge=0, le=2**16 - 1)] = 0
    """The keepalive interval in seconds. It applies once an endpoint is known."""

    def check(self) -> Self:
        self.allowed_ips = tuple(map(_network, self.allowed_ips))
        return self


def _network(text: str, name: str = "allowed_ips") -> str:
    try:
        return str(ip_network(text))
    except ValueError:
        raise InvalidArgument(
            f'"{name}" must be addresses or networks without host bits, not {quoted(text)}',
            hint='write "10.77.0.7" for one address, "192.168.7.0/24" for a network',
        ) from None


def server_or_domain(word: str) -> str:
    """Return a word of a client's `DNS` in its usual form. Raises ValueError."""
    with suppress(ValueError):
        return str(ip_address(word.replace("%", " ")))  # This refuses a scope, as wg-quick does.
    # wg-quick takes digits and dots for an address.
    if not _DOMAIN.fullmatch(word) or not word.strip("0123456789."):
        raise ValueError(f"{word!r} is neither an IP address nor a domain in ASCII")
    return word


class ClientParams(Params):
    """Settings for a client's configuration. One that is left out keeps its value."""

    routes: Annotated[tuple[str, ...], Meta(max_length=MAX_ROUTES)] | None = None
    """The networks that it reaches through the hub, besides the tunnel's own. `0.0.0.0/0` and
    `::/0` make a full tunnel."""
    dns: Annotated[tuple[str, ...], Meta(max_length=MAX_DNS)] | None = None
    """Its name servers and search domains."""
    mtu: Annotated[int, Meta(ge=MIN_MTU, le=MAX_MTU)] | None = None
    """Its MTU, instead of the hub's."""
    keepalive: Annotated[int, Meta(ge=0, le=2**16 - 1)] | None = None
    """The seconds between its keepalives, instead of 25. With 0, it sends none."""

    def check(self) -> Self:
        self.routes = self.routes and tuple([_network(each, "routes") for each in self.routes])
        try:
            self.dns = self.dns and tuple(map(server_or_domain, self.dns))
        except ValueError as error:
            raise InvalidArgument(f'in "dns", {error}') from None
        return self


class Client(Struct, frozen=True):
    """Settings for a client's configuration."""

    routes: tuple[str, ...] | None = None
    """The networks that it reaches through the hub, besides the tunnel's own. Null if not set."""
    dns: tuple[str, ...] | None = None
    """Its name servers and search domains. Null if not set."""
    mtu: int | None = None
    """Its MTU. Null if not set."""
    keepalive: int | None = None
    """The seconds between its keepalives, or 0 for none. Null if not set."""


def check_change(
    client: ClientParams | None, unset: tuple[str, ...], **others: str | Duration | None
) -> None:
    """Check the parameters that set and unset the settings of a peer or a tunnel."""
    given = others | (asdict(client.check()) if client else {})
    for name, value in given.items():
        if name in unset and value not in (None, ""):
            raise InvalidArgument(f'"{name}" is both given and in "unset"', hint="omit one of them")
        if isinstance(value, Duration) and not value.ms:
            raise InvalidArgument(f'"{name}" must be more than 0', hint="omit it, or unset it")


Owner: TypeAlias = Annotated[
    str,
    Meta(
        max_length=MAX_OWNER_CHARACTERS,
        description="Whose device it is, such as a name or an email address.",
    ),
]
GroupName: TypeAlias = Annotated[str, Meta(description="Its group, which is named like a peer.")]
Unset: TypeAlias = Annotated[
    tuple[PeerSetting, ...],
    Meta(
        description="Settings to delete. Without `expires`, the peer never expires. For those "
        "of `client`, the tunnel's defaults then apply."
    ),
]


class Peer(Traffic, kw_only=True):
    """A peer of a tunnel, without its secrets."""

    allowed_ips: tuple[str, ...]
    """Its addresses and the networks behind it."""
    state: str
    """`active`, `disabled`, `expired`, `removed`, or `left_out` if the hub cannot serve it."""
    source: str
    """`file` for a peer of the tunnel's file, and `cluster` for one in the replicated state."""
    has_preshared_key: bool
    """Whether it has a preshared key."""
    expires_at: str | None
    """When it is no longer admitted."""
    owner: str | None = None
    """Its owner label, or else the name of its person."""
    group: str | None = None
    """Its group, or `(lost)` if it reaches nothing until it gets one."""
    client: Client = Client()
    """Its own settings, which take the place of the tunnel's defaults."""
    person: str | None = None
    """The id of the person whose device it is. `state`, `group` and `expires_at` follow them."""
    outdated: tuple[str, ...] = ()
    """The lines of its file, such as `Endpoint`, whose settings have changed since it was made."""
    alternates_between: tuple[str, ...] = ()
    """The endpoints between which it has kept changing in the last five minutes. Several devices
    then probably use its file."""
    dns_name: str | None = None
    """Its name in the hub's DNS. Null unless that is on, and the peer is active."""


class Difference(Struct):
    """A setting in which a peer differs from what was asked."""

    setting: str
    """A parameter of `tunnel_add`, or `state` if the peer is disabled or has expired."""
    has: str
    """The peer's value. For `preshared_key` and `expires`, it is only `set` or `none`."""
    asked: str
    """The value that was asked for."""


class Handover(Struct, frozen=True, kw_only=True):
    """What a device takes along when it goes to another person, or to nobody."""

    former_person: str | None
    """The name of the person whom the device leaves. Null if it leaves nobody."""
    is_former_active: bool
    """That person still has access."""
    keeps_key: bool
    """The device's file goes on working, and so does each copy of it. Otherwise the device needs a
    new file."""
    own_group: str | None
    """The group that the device keeps of its own. It keeps none if it changes hands."""
    is_device_inactive: bool = False
    """The device changes hands, and does not work now."""
    may_be_in_use: bool = False
    """The device changes hands, and somebody may have its file."""

    @property
    def needs_choice(self) -> bool:
        """A machine gets a person, who may or may not be the only one with its file."""
        return self.may_be_in_use and self.former_person is None


class PeerResult(Struct):
    """A peer after a change."""

    peer: Peer
    """The peer as it is now."""
    changed: bool
    """False if it was so already, and after a dry run."""
    in_effect: bool
    """If false, the change is committed, but the hub is down, has not applied it yet, or has the
    peer `left_out`."""
    differences: list[Difference] | UnsetType = UNSET
    """Present if `if_needed` has found the peer. Only the given parameters are compared."""
    may_reach: tuple[Rule, ...] | UnsetType = UNSET
    """Its access rules. Present after it was added, set or enabled, if its tunnel is restricted."""
    inherited_from: tuple[str, ...] | UnsetType = UNSET
    """Present if `allowed_ips` has given it an address of removed peers. It names up to five."""
    warnings: tuple[str, ...] | UnsetType = UNSET
    """Present if the hub's DNS has an upstream that it no longer reaches through this peer, if
    the peer was added to a gateway whose rules open nothing behind it, or if its person's last day
    comes before the expiry that was asked for."""
    regroupings: Regroupings | UnsetType = UNSET
    handover: Handover | UnsetType = UNSET
    """Present after `person_assign`: what the device keeps."""


class TunnelAdd(NewPeer, Change[PeerResult]):
    """Add a peer to a tunnel. Given the name and key of an existing peer, change that peer:
    parameters that are left out keep their values."""

    action = "tunnel_add"

    service: TunnelName = ""
    expires: Duration | None = None
    """How long until the peer is no longer admitted. A new peer gets the tunnel's `lifetime` by
    default."""
    if_needed: bool = False
    """Change nothing if a peer that is not removed has this name or key, and say how it differs."""
    owner: Annotated[str, Meta(max_length=MAX_OWNER_CHARACTERS)] = ""
    """Like `person`, for the guest with exactly this name or address, who is added if need be."""
    group: str = ""
    """The group of a machine. For a person's device it must be that person's group, or becomes the
    group of a guest who has none."""
    client: ClientParams | None = None
    """Its own settings, which take the place of the tunnel's defaults."""
    unset: Unset = ()
    person: Annotated[str, Meta(max_length=MAX_OWNER_CHARACTERS)] = ""
    """Whose device it is: a person's id, or a name or subject that only one person has. Without
    this or `owner`, the peer is a machine, which no person's suspension ends."""
    is_namesake: bool = False
    """The new guest `owner` is somebody else than the known people whose names are alike."""

    def check(self) -> Self:
        if self.person and self.owner:
            raise InvalidArgument('"person" and "owner" exclude each other', hint="omit one")
        if self.expires is not None and not self.expires.ms:
            raise InvalidArgument('"expires" must be more than 0', hint="omit it for no expiry")
        check_change(
            self.client, self.unset, owner=self.owner, group=self.group, expires=self.expires
        )
        return super().check()


class ImportedPeer(NewPeer):
    """A peer of another hub, with its restrictions. It is never admitted without them."""

    expires_at: Annotated[int, Meta(ge=0, le=2**38)] = 0
    """When it expires, in Unix seconds, or 0 for never. If that is past, it is also disabled. A
    time beyond ten years counts as ten years."""
    disabled: bool = False
    """Keep it out until `tunnel_enable`."""
    group: GroupName = ""
    client: ClientParams | None = None
    """Its own settings, which take the place of the tunnel's defaults."""

    def check(self) -> Self:
        check_change(self.client, ())
        return super().check()


class Imported(Struct):
    imported: int
    """The number of peers that were added."""
    refused: dict[str, str]
    """The reason for each public key that was not."""
    in_effect: bool
    """True once the running hub has the peers."""
    regroupings: Regroupings = ()


class TunnelImport(Change[Imported]):
    """Add many peers, with one event in the history. Keys that the cluster already has are
    skipped, so a retry is safe."""

    action = "tunnel_import"

    peers: Annotated[tuple[ImportedPeer, ...], Meta(max_length=MAX_IMPORTED_PEERS)]
    """The peers to add."""
    service: TunnelName = ""
    wait: bool = True
    """Wait until the running hub has the peers."""
    dry_run: bool = False
    """Give the result, but change nothing."""

    def check(self) -> Self:
        self.peers = tuple([each.check() for each in self.peers])
        return self


class OnPeer(Change[PeerResult]):
    name: NameOrKey
    service: TunnelName = ""


class TunnelSet(OnPeer):
    """Change settings of a peer. Those that are left out keep their values."""

    action = "tunnel_set"

    allowed_ips: Annotated[tuple[str, ...], Meta(max_length=MAX_ALLOWED_IPS)] = ()
    """Its addresses and the networks behind it, instead of all that it has."""
    expires: Duration | None = None
    """How long from now until the peer is no longer admitted."""
    owner: Owner = ""
    group: GroupName = ""
    client: ClientParams | None = None
    """Its own settings, which take the place of the tunnel's defaults."""
    unset: Unset = ()
    file_updated: bool = False
    """The device's file has the present settings, so it is no longer `outdated`."""
    renews: bool = False
    """For the device of a person who signs in at the provider: delete the expiry, or the `never`,
    that an administrator has set. The device then gets the portal's `lifetime`, which each sign-in
    renews."""
    dry_run: DryRun = False
    keep_key: bool = False
    """With `owner`, which gives the peer to the guest with exactly that subject and adds a new one:
    as in `person_assign`."""
    end_key: bool = False
    """With `owner`: as in `person_assign`."""
    is_namesake: bool = False
    """The new guest `owner` is somebody else than the known people whose names are alike."""

    @property
    def has_settings(self) -> bool:
        own = (
            self.allowed_ips,
            self.expires,
            self.client,
            self.unset,
            self.file_updated,
            self.renews,
        )
        return any(own) or bool(self.owner or self.group)

    def check(self) -> Self:
        if self.end_key and not self.owner:
            raise InvalidArgument('"end_key" needs "owner"', hint="use nefia tunnel rotate")
        if self.renews and (self.expires or "expires" in self.unset):
            raise InvalidArgument('"renews" and "expires" exclude each other')
        self.allowed_ips = tuple(map(_network, self.allowed_ips))
        check_change(
            self.client, self.unset, owner=self.owner, group=self.group, expires=self.expires
        )
        return self


class TunnelRename(OnPeer, kw_only=True):
    """Give a peer another name. It stays connected, and its file stays valid."""

    action = "tunnel_rename"

    new_name: Name
    """1 to 40 letters, digits and `._@-`."""
    keep_key: bool = False
    """It has no effect, since a peer's name says nothing about who has its key."""


class TunnelRotate(OnPeer, kw_only=True):
    """Give a peer a new key, and revoke its old one permanently, even if the tunnel's file lists
    it. The peer keeps its name, addresses, settings and expiry, and a disabled one stays so."""

    action = "tunnel_rotate"

    public_key: Name
    """The new public key, in base64. Never send a private key."""
    preshared_key: str = ""
    """A new preshared key, in base64. By default the peer keeps the one that it has."""


class TunnelRemove(OnPeer):
    """Remove a peer and revoke its key permanently, even if the tunnel's file lists it."""

    action = "tunnel_remove"

    force: bool = False
    """Revoke even a key that the leader does not know."""
    dry_run: bool = False
    """Change nothing, but name the peer whose key would be revoked."""


class TunnelDisable(OnPeer):
    """Keep a peer out of all tunnels until `tunnel_enable`. It keeps its key and addresses."""

    action = "tunnel_disable"


class TunnelEnable(OnPeer):
    """Admit a disabled peer again."""

    action = "tunnel_enable"


class Defaults(Struct, kw_only=True):
    """What applies to a tunnel's peers, unless they have their own settings."""

    client: Client = Client()
    """The settings for their configurations."""
    lifetime_ms: int | None = None
    """How long a new peer is admitted. Null means forever."""
    reuse_addresses_after_ms: int | None = None
    """How long after its removal a peer's address may be assigned again. Null means never."""


class DefaultsResult(Struct):
    """A tunnel's defaults after a change."""

    service: str
    """The name of the tunnel."""
    defaults: Defaults
    """The defaults as they are now."""
    changed: bool
    """False if they were so already."""


class TunnelSetDefaults(Change[DefaultsResult]):
    """Change a tunnel's defaults. Those that are left out keep their values. `tunnel_list` shows
    them."""

    action = "tunnel_defaults"

    service: TunnelName = ""
    client: ClientParams | None = None
    """The settings for the configurations of peers that have none of their own."""
    lifetime: Duration | None = None
    """How long a peer that is added from now on is admitted. Imported peers do not expire."""
    reuse_addresses_after: Duration | None = None
    """If no unused address is left, assign that of a peer that was removed this long ago."""
    unset: tuple[DefaultSetting, ...] = ()
    """Defaults to delete."""

    def check(self) -> Self:
        reuse = self.reuse_addresses_after
        check_change(self.client, self.unset, lifetime=self.lifetime, reuse_addresses_after=reuse)
        return self


class Hub(Struct, kw_only=True):
    """What a client's configuration needs to know about the hub."""

    service: str
    """The name of the tunnel."""
    public_key: str | None
    """Null while its private key is not known."""
    endpoint: str | None
    """The `host:port` at which clients reach it, if that is configured."""
    networks: list[str]
    """The tunnel's own networks."""
    defaults: Defaults = field(default_factory=Defaults)
    """The tunnel's defaults."""
    mtu: int | None = None
    """The MTU for clients, if it is not the usual one."""
    up: bool = False
    """Whether the tunnel runs on the node that has answered."""
    gateway: bool | None = None
    """Whether its `gateway` setting or its hooks let peers reach other networks."""
    sources: tuple[str, ...] = ()
    """The virtual IPs from which it sends."""
    portal_host: str | None = None
    """The host in the URL of its portal, if it has one."""
    group_dns: dict[str, tuple[str, ...]] = {}
    """What replaces the default `dns` for each group that does without the hub's name server."""


class PeerPage(ReadResult):
    peers: list[Peer]
    """The peers, sorted by name."""
    cursor: NextCursor
    hub: Hub
    """The tunnel that they belong to."""


class TunnelList(Read[PeerPage]):
    """List a tunnel's peers by name, with their last handshake and their traffic. A peer must
    pass all filters that are given."""

    action = "tunnel_list"

    service: TunnelName = ""
    removed: bool = False
    """Also list removed peers."""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""
    search: str = ""
    """Only peers with each of these words in their name, their person's names or subject, their
    owner, group or networks, whatever the case and the accents, or with this public key. An address
    also finds the router that has it, and `lost` the peers that were reported lost."""
    owner: str = ""
    """Only the peers of this owner."""
    group: str = ""
    """Only the peers in this group."""
    state: StateName | None = None
    """Only the peers in this state."""
    expires_within: Duration | None = None
    """Only the peers that have not expired yet, but will within this time."""
    connected: bool = False
    """Only the peers that have had a handshake with the running hub in the last 3 minutes."""
    connected_first: bool = False
    """List those peers before the others. One that comes or goes between two pages may be on both,
    or on neither."""
    never_used: bool = False
    """Only the peers whose key has never had a handshake with this cluster."""
    order: Order | None = None
    """Sort by this alone, lowest first."""
    outdated: bool = False
    """Only the peers whose files have outdated settings."""


class PeerFile(ReadResult):
    peer: Peer
    """The peer."""
    hub: Hub
    """The tunnel that it belongs to."""
    config: str
    """Its file for wg-quick, with placeholders for its private and preshared keys."""
    may_reach: tuple[Rule, ...] | UnsetType = UNSET
    """Its access rules. Present if its tunnel is restricted."""


class TunnelShow(Read[PeerFile]):
    """Return a peer and its configuration, without secret keys."""

    action = "tunnel_show"

    name: NameOrKey
    service: TunnelName = ""
