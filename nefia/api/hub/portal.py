"""The actions that the portal's socket serves.

The portal's process is not trusted. Each request carries the secret of a link or a sign-in, by
which the daemon decides what is allowed. Only the leader answers, and only about the portal's
tunnel. A refusal that a visitor can cause has a `Reason` in `details["reason"]`, and a message that
the visitor may see. Other errors are for the log.
"""

import re
from typing import Annotated, Literal, Self, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Access, Done, Params, Request
from nefia.api.history import LastFailover
from nefia.api.hub.access import DryRun, Rule
from nefia.api.hub.access_answers import Advice, Regroupings
from nefia.api.hub.grants import (
    InvitationPage,
    Invited,
    Obstacle,
    PersonName,
    Revoked,
    SignIn,
    SignInPage,
    check_valid,
)
from nefia.api.hub.tunnels import (
    GroupName,
    Handover,
    NameOrKey,
    Order,
    Peer,
    StateName,
    check_change,
)
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Duration, Name, NextCursor
from nefia.base import errors

MAX_CONNECTIONS = 32
"""The most connections to the portal's socket. Each has one request in flight."""
MAX_CLAIM_VALUES = 1_000
MAX_TOKEN_CHARACTERS = 16 << 10
MAX_GROUPS = 1_000
MAX_SHOWN_PEOPLE = 1_000
MAX_DEVICE_NAME_CHARACTERS = 31
NO_PRIVATE_KEY = "<its own>"
"""Stands for the private key in a peer's file."""

Secret: TypeAlias = Annotated[
    str, Meta(max_length=128, description="The secret of the link or the sign-in.")
]
PublicKey: TypeAlias = Annotated[
    Name, Meta(description="A public key that no tunnel knows, in base64. Never a private key.")
]
SmallPageLimit: TypeAlias = Annotated[
    int, Meta(ge=1, le=200, description="The maximum number of records to return.")
]
NewSecret: TypeAlias = Annotated[
    str,
    Meta(
        description="The secret to use: 22 to 128 letters, digits and `_-`, with at least 128 "
        "random bits. A retry with the same one succeeds. By default the daemon makes one."
    ),
]
RetrySecret: TypeAlias = Annotated[
    str,
    Meta(
        description="A random secret of 22 to 128 letters, digits and `_-`. A retry with it and "
        "another public key replaces the peer's key: up to 5 times, within 30 minutes, and only "
        "before a handshake.",
    ),
]
RefreshToken: TypeAlias = Annotated[
    str, Meta(max_length=MAX_TOKEN_CHARACTERS, description="The provider's new refresh token.")
]
_SECRET = re.compile(r"[A-Za-z0-9_-]{22,128}")

Reason: TypeAlias = Literal[
    "signed_out",
    "bad_link",
    "used",
    "no_passkey",
    "bad_passkey",
    "copied_passkey",
    "old_challenge",
    "passkeys_full",
    "not_admitted",
    "not_allowed",
    "no_such_peer",
    "shared_name",
    "bad_name",
    "bad_key",
    "bad_owner",
    "bad_group",
    "name_taken",
    "key_known",
    "no_address",
    "full",
    "limit",
    "too_often",
    "disabled",
    "restricted",
    "other_hands",
    "key_stays",
    "routed",
    "shared",
    "in_file",
    "no_such_person",
    "namesakes",
    "suspended",
    "bound",
    "no_room",
    "person_exists",
    "known_person",
    "alike",
    "has_devices",
    "often_renamed",
    "bad_device_group",
    "name_invited",
    "needs_expiry",
    "needs_group",
    "maintenance_off",
    "other_drained",
    "indispensable",
    "other_code",
    "pinned_data",
    "drained_by_operator",
    "editing_off",
    "bad_policy",
]

_NAMED = "begins with a letter or digit, and has only letters, digits and ._@-"
REFUSALS: dict[Reason, tuple[type[errors.NefiaError], str]] = {
    "signed_out": (errors.NotSignedIn, "This sign-in has ended."),
    "bad_link": (errors.NotFound, "This link is wrong, has expired or was revoked."),
    "used": (errors.NotFound, "This link was used already."),
    "no_passkey": (errors.NotFound, "The portal has no such passkey. It may have been revoked."),
    "bad_passkey": (errors.Permission, "The passkey's answer was not accepted. Try another."),
    "copied_passkey": (errors.Permission, "This passkey seems to have been copied. Revoke it."),
    "old_challenge": (errors.Conflict, "This took too long, or the server has changed. Try again."),
    "passkeys_full": (errors.TooLarge, "There are too many passkeys. Revoke one first."),
    "not_admitted": (errors.Permission, "This account may not use the VPN."),
    "not_allowed": (errors.Permission, "This sign-in does not allow that."),
    "no_such_peer": (errors.NotFound, "There is no such device."),
    "shared_name": (errors.Conflict, "Several devices have this name. Choose one of them."),
    "bad_name": (errors.InvalidArgument, f"A name is short, {_NAMED}."),
    "bad_key": (errors.InvalidArgument, "A public key is 44 characters of base64."),
    "bad_owner": (errors.InvalidArgument, "An owner is one line of printable characters."),
    "bad_group": (errors.InvalidArgument, f"A group's name is short, {_NAMED}."),
    "name_taken": (errors.Conflict, "A device has this name already."),
    "key_known": (errors.Conflict, "This key is or was in use. Make a new one."),
    "no_address": (errors.Conflict, "The VPN has no free address left."),
    "full": (errors.TooLarge, "The VPN has reached its limit of devices or links."),
    "limit": (errors.Conflict, "You have as many devices as you may. Remove one first."),
    "too_often": (errors.Conflict, "You have replaced too many keys. Try again tomorrow."),
    "disabled": (errors.Permission, "An administrator has disabled a device of yours."),
    "restricted": (errors.Permission, "An administrator has restricted a device of yours."),
    "other_hands": (errors.Conflict, "A new name does not end the former user's file."),
    "key_stays": (errors.Conflict, "A device that leaves a person loses its key."),
    "routed": (errors.Permission, "Networks are routed to this peer. Use the command line."),
    "shared": (errors.Permission, "Another tunnel has this peer too. Use the command line."),
    "in_file": (errors.Conflict, "This peer is in the tunnel's file, which holds no settings."),
    "no_such_person": (errors.NotFound, "There is no such person."),
    "namesakes": (errors.Conflict, "Several people have this name. Give the id of one."),
    "suspended": (errors.Conflict, "This person's access is suspended or has ended."),
    "bound": (
        errors.Conflict,
        "The person's group applies to all their devices. Change the person's group instead.",
    ),
    "no_room": (errors.Conflict, "This person has as many devices as they may. Remove one first."),
    "person_exists": (errors.Conflict, "A person with a group has this name already."),
    "known_person": (errors.Conflict, "A person has this name already. Invite from their page."),
    "alike": (errors.Conflict, "This may be somebody who is known already."),
    "has_devices": (errors.Conflict, "This person has devices. Hand them on, or remove them."),
    "often_renamed": (errors.TooLarge, "This person has had too many names to get another."),
    "bad_device_group": (errors.InvalidArgument, f"A group's name is short, {_NAMED}."),
    "name_invited": (errors.Conflict, "Another person's open invitation has this name."),
    "needs_expiry": (errors.Conflict, "This person's other devices expire. Say when it ends."),
    "needs_group": (errors.Conflict, "This person has no group yet. Give them one first."),
    "maintenance_off": (
        errors.Permission,
        "Maintenance is not enabled here. An operator can set the portal's maintenance: true.",
    ),
    "other_drained": (errors.Conflict, "Another machine is in maintenance. That must end first."),
    "other_code": (
        errors.CannotServe,
        "The other machines have another version of a service's script. An operator must first "
        "make it equal.",
    ),
    "pinned_data": (
        errors.CannotServe,
        "A service has its data only on this machine, and would stop. That is up to an operator.",
    ),
    "indispensable": (
        errors.Conflict,
        "The VPN would stop without this machine, since too few of the others are ready.",
    ),
    "drained_by_operator": (
        errors.Permission,
        "An operator has begun this maintenance, and ends it with nefia cluster resume.",
    ),
    "editing_off": (
        errors.Permission,
        "The rules cannot be changed here. An operator can set the portal's edit_access: true.",
    ),
    "bad_policy": (errors.InvalidArgument, "This does not fit the access rules."),
}


def refusal(reason: Reason) -> errors.NefiaError:
    kind, message = REFUSALS[reason]
    is_of_person = reason in ("suspended", "bound", "no_room", "has_devices")
    return kind(message, reason=reason, hint="see nefia person list" if is_of_person else "")


def check_secret(text: str, name: str = "new_secret") -> None:
    if text and not _SECRET.fullmatch(text):
        raise errors.InvalidArgument(f'"{name}" must be 22 to 128 letters, digits and _-')


class PortalOptions(Params):
    request_id: Annotated[str, Meta(min_length=1, max_length=64)] = ""
    """Identifies a form with its fields. For an hour, a change of people, of a link or of a
    device's settings with the same id and sign-in is not made again."""


class PortalRequest[R](Request[R]):
    access = Access.PORTAL
    options = PortalOptions
    members_may_ask = False


class WithSecret[R](PortalRequest[R]):
    """A request with the secret of a link or a sign-in. An unknown link gets `not_found`, and an
    unknown sign-in `not_signed_in`. An action for administrators refuses others with
    `permission`."""

    secret: Secret


class Handout(Struct, kw_only=True):
    """What a device with a new key needs."""

    name: str
    """The peer's name."""
    public_key: str
    """Its public key."""
    addresses: tuple[str, ...]
    """Its addresses in the tunnel."""
    expires_at: str | None
    """When it is no longer admitted."""
    config: str
    """Its file for wg-quick, with a placeholder for the private key."""
    in_effect: bool
    """If false, the hub is down or has not applied the change yet."""
    obstacle: Obstacle | None = None
    """Why it does not work with this file."""

    def file(self, private_key: str = "") -> str:
        return self.config.replace(NO_PRIVATE_KEY, private_key or NO_PRIVATE_KEY, 1)


# Invitations.


class InvitationStatus(Struct):
    """What the holder of an invitation may know."""

    state: Literal["open", "used", "connected"]
    """`connected` once the device has had a handshake. A used link is known for a day."""
    name: str | None = None
    """While it is open, the name that the peer will have."""
    expires_at: str | None = None
    """While it is open, when the link stops working."""
    replaces: bool = False
    """While it is open, that it gives an existing peer a new key and file."""
    is_lost: bool = False
    """While it is open, that the peer's old file has stopped working, as after a loss."""
    obstacle: Obstacle | None = None
    """Why the peer does not work, or would not."""


class PortalInvitation(WithSecret[InvitationStatus]):
    """Look up an invitation without using it."""

    action = "portal_invitation"
    reads_only = True


class PortalUseInvitation(WithSecret[Handout]):
    """Use an invitation, which adds its peer or replaces its key. A refusal leaves it open. A retry
    with the same key gets the same answer. One with another key gets `not_found`, except as
    `retry_secret` says."""

    action = "portal_use_invitation"

    public_key: PublicKey
    retry_secret: RetrySecret = ""

    def check(self) -> Self:
        check_secret(self.retry_secret, "retry_secret")
        return self


# Signing in and out.


class PortalLink(WithSecret[SignIn]):
    """Look up an administrator's link without using it."""

    action = "portal_link"
    reads_only = True


class Me(SignIn, kw_only=True):
    """The person who is signed in."""

    tunnel: str
    """The portal's tunnel."""
    group: str | None
    """The group that the person's own devices get."""
    device_limit: int
    """How many devices the person may have. It is 0 without OpenID Connect."""
    sign_in_by: str | None = None
    """When the person's access ends unless they sign in. Set if the provider cannot be asked about
    them."""
    are_people_at_risk: bool = False
    """For administrators: `portal_rechecks` lists somebody who is about to lose access."""


class SignedIn(Struct):
    """A new sign-in."""

    secret: str
    """Its secret, for the cookie. It cannot be shown again."""
    valid_seconds: int
    """How long it lasts."""
    me: Me
    """The person."""


class PortalUseLink(WithSecret[SignedIn]):
    """Use an administrator's link, which becomes a sign-in."""

    action = "portal_use_link"

    new_secret: NewSecret = ""

    def check(self) -> Self:
        check_secret(self.new_secret)
        return self


class PortalSignIn(PortalRequest[SignedIn]):
    """Sign in a person whose ID token the portal has verified, and renew the person's devices.
    The configuration decides what the `claims` allow; if nothing, the answer is `permission`."""

    action = "portal_sign_in"

    issuer: PersonName
    """The token's `iss`, which must be the configured issuer."""
    subject: PersonName
    """The token's `sub`."""
    name: str = ""
    """A name to show. It is cleaned and shortened, and identifies nobody."""
    claims: Annotated[tuple[str, ...], Meta(max_length=MAX_CLAIM_VALUES)] = ()
    """The values of the configured claim."""
    admin_claims: Annotated[tuple[str, ...], Meta(max_length=MAX_CLAIM_VALUES)] = ()
    """The values of `admins_claim`, if that is configured."""
    refresh_token: RefreshToken = ""


class PortalMe(WithSecret[Me]):
    """Return the person who is signed in."""

    action = "portal_me"
    reads_only = True


class FormState(Struct):
    is_repeat: bool
    """The change with this `request_id` has been made."""


class PortalForm(WithSecret[FormState]):
    """Tell whether a form was sent before. For administrators. Internal."""

    action = "portal_form"
    reads_only = True


class PortalSignOut(WithSecret[Done]):
    """End this sign-in."""

    action = "portal_sign_out"


# What staff may do with their own devices, and administrators with any peer.


class Device(Struct, kw_only=True):
    """A peer, as the portal shows it."""

    peer: Peer
    """The peer."""
    label: str
    """The name that its owner has given to a self-made peer, or else the peer's name."""
    person: str | None
    """The id of the person whose device it is."""
    connected: bool
    """It has had a handshake with the running hub in the last 3 minutes."""
    renews: bool
    """Its expiry moves whenever its owner signs in."""
    locked: Literal["routed", "shared", "disabled"] | None
    """Why the person who asks cannot change it: networks are routed to it, another tunnel has its
    key too, or (for staff) it is disabled."""
    own_group: str | None = None
    """The group that an administrator gave the device. Empty if 0.4.0 has pinned it to none."""
    own_expires_at: str | None = None
    """Its own expiry, as opposed to one that comes from its person or their sign-ins."""
    signs_in: bool = False
    """Its person signs in at a provider, which need not be the portal's present one."""
    is_lost: bool = False
    """It was reported lost, and has got no new key since."""
    person_name: str | None = None
    """The name of its person."""
    needs_file: bool = False
    """Its key was ended when it changed hands, and it has got no new one since."""
    reaches_nothing: bool = False
    """The access rules open nothing to its group."""
    person_state: str | None = None
    """The `state` of its person, if that is not `active`."""
    is_disabled: bool = False
    """The device itself is disabled, and stays so when its person's access returns."""


class OwnDevices(Struct):
    """The devices that a person has made."""

    devices: list[Device]
    """The devices, sorted by name."""
    cannot_add: Reason | None
    """Why the person cannot add another."""
    is_unmatched: bool = False
    """The person matches no entry of `groups`, and the access rules therefore open nothing."""


class PortalDevices(WithSecret[OwnDevices]):
    """List the person's own devices."""

    action = "portal_devices"
    reads_only = True


class PortalAddDevice(WithSecret[Handout]):
    """Add a device for the person who is signed in. Its peer is named `NAME@PERSON`. A retry gets
    the same answer."""

    action = "portal_add_device"

    name: Annotated[Name, Meta(max_length=MAX_DEVICE_NAME_CHARACTERS)]
    """Up to 31 letters, digits and `._@-`. Spaces become hyphens."""
    public_key: PublicKey
    retry_secret: RetrySecret = ""

    def check(self) -> Self:
        check_secret(self.retry_secret, "retry_secret")
        return self


class OnDevice[R](WithSecret[R]):
    """A request about one peer. For staff, a peer of somebody else is `not_found`. A change of a
    `locked` peer is refused with `permission`. A name that several peers have, be they expired, is
    a `conflict`."""

    name: NameOrKey


class DeviceFile(Struct):
    """A peer with its configuration."""

    device: Device
    """The peer."""
    config: str
    """Its file for wg-quick, with placeholders for its private and preshared keys."""
    may_reach: tuple[Rule, ...] | None = None
    """What the access rules open to it. Null if the tunnel has none, so that all is open."""
    warnings: tuple[str, ...] = ()
    """Each name server of its file that the access rules drop, with the rule that would open it."""
    link_expires_at: str | None = None
    """When the open link for its new file expires. Null if there is none."""
    traffic_since: str | None = None
    """When the hub started on this node, and began to count traffic. Null if it is down."""
    advice: tuple[Advice, ...] = ()
    """The `warnings`, each with its remedy apart if the portal can carry that out."""
    obstacle: Obstacle | None = None
    """Why it does not work."""
    cannot_remove: Reason | None = None
    """Why the member of staff who asks cannot remove it."""
    cannot_add_again: Reason | None = None
    """Why they could add no other device after its removal."""


class PortalShow(OnDevice[DeviceFile]):
    """Return a peer and its configuration, without secret keys."""

    action = "portal_show"
    reads_only = True

    follows_key: bool = False
    """`name` is a key that was replaced. Return the peer that has got the next key."""


class PortalRotate(OnDevice[Handout]):
    """Give a peer a new key, and revoke its old one. If it has a preshared key, the file has a new
    one. A retry gets the same answer."""

    action = "portal_rotate"

    public_key: PublicKey
    retry_secret: RetrySecret = ""

    def check(self) -> Self:
        check_secret(self.retry_secret, "retry_secret")
        return self


class Changed(Struct):
    """A peer after a change."""

    device: Device
    """The peer as it is now."""
    in_effect: bool
    """If false, the change is committed, but the hub is down or has not applied it yet."""
    warnings: tuple[str, ...] = ()
    """As after `tunnel_set`."""
    regroupings: Regroupings = ()
    handover: Handover | None = None
    """After `portal_assign`, what the device keeps."""
    may_reach: tuple[Rule, ...] | None = None
    """After `portal_set` and `portal_assign`, what the access rules open to the device. Null if
    the tunnel has none."""


class PortalRemove(OnDevice[Changed]):
    """Remove a peer and revoke its key permanently."""

    action = "portal_remove"


# What only administrators may do.


class Overview(Struct, kw_only=True):
    """The hub and its cluster."""

    tunnel: str
    """The portal's tunnel."""
    node_id: str
    """The node on which the hub runs."""
    up: bool
    """Whether the tunnel runs."""
    endpoint: str | None
    """The `host:port` at which clients reach it."""
    failure_tolerance: int
    """How many more voters may fail."""
    last_failover: LastFailover | None
    """The newest failover or switchover in the history."""
    peers: int
    """The number of peers that are not removed."""
    connected: int
    """How many of them are connected."""
    disabled: int
    """How many are disabled."""
    expired: int
    """How many have expired."""
    invitations: int
    """The number of open invitations."""
    warnings: tuple[str, ...] = ()
    """Why a file with the tunnel's defaults may not work as expected."""
    traffic_since: str | None = None
    """When the hub started on this node, and began to count traffic. Null if it is down."""
    service_tolerance: int = 0
    """How many machines may fail while the hub goes on."""
    voters: int = 0
    """The number of voters."""
    down: tuple[str, ...] = ()
    """The voters that do not answer the leader."""
    problems: tuple[str, ...] = ()
    """What fails the leader's `status --check`, without anything that a program has printed."""
    unplanned_problems: tuple[str, ...] = ()
    """Those of all members, except that a drained voter is down, and that no standby is ready."""
    drained: tuple[str, ...] = ()
    """The members that are in maintenance."""
    is_demo: bool = False
    """The tunnel is that of `nefia dev`, which never runs."""


class PortalOverview(WithSecret[Overview]):
    """Say where the hub runs, and count its peers. For administrators."""

    action = "portal_overview"
    reads_only = True


class DevicePage(Struct):
    """Some of the tunnel's peers."""

    devices: list[Device]
    """The peers, the connected ones first."""
    cursor: NextCursor
    reach: dict[str, list[str]] = {}
    """The first lines of what each of their groups may reach. The devices without a group are
    under the empty name."""


class PortalList(WithSecret[DevicePage]):
    """List the peers that pass all given filters, as `tunnel_list` does. For administrators."""

    action = "portal_list"
    reads_only = True

    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""
    search: Annotated[str, Meta(max_length=255)] = ""
    """As for `tunnel_list`."""
    group: str = ""
    """Only the peers in this group."""
    state: StateName | None = None
    """Only the peers in this state."""
    connected: bool = False
    """Only the connected peers."""
    never_used: bool = False
    """Only the peers whose key has never had a handshake with this cluster."""
    order: Order | None = None
    """Sort by this, lowest first, instead of listing the connected peers first."""
    outdated: bool = False
    """Only the peers whose files have `outdated` lines."""


class Marks(Struct):
    """What tells people from their namesakes."""

    marks: dict[str, str]
    """By id, the email address or else the id of each person whose name another has too."""


class PortalNamesakes(WithSecret[Marks]):
    """Say which of these people share their name. For administrators. Internal."""

    action = "portal_namesakes"
    reads_only = True

    people: Annotated[tuple[PersonName, ...], Meta(max_length=MAX_SHOWN_PEOPLE)]
    """Their ids."""


class Groups(Struct):
    """The groups to offer."""

    groups: list[str]
    """Those that access rules, peers or the portal's configuration name: the first 1000."""
    with_access: list[str] | None = None
    """Those whose peers may reach anything at all, where `""` stands for no group. Null if the
    tunnel has no access rules."""


class PortalGroups(WithSecret[Groups]):
    """List the groups that exist. For administrators."""

    action = "portal_groups"
    reads_only = True


class PortalAdd(WithSecret[Handout]):
    """Add a machine at the next free addresses. A retry gets the same answer. For
    administrators."""

    action = "portal_add"

    name: Name
    """1 to 40 letters, digits and `._@-`."""
    public_key: PublicKey
    expires: Duration | None = None
    """How long it is admitted. By default the tunnel's `lifetime`."""
    group: GroupName = ""
    retry_secret: RetrySecret = ""

    def check(self) -> Self:
        check_secret(self.retry_secret, "retry_secret")
        check_change(None, (), expires=self.expires)
        return self


class PortalSet(OnDevice[Changed]):
    """Change settings of a peer. Those that are left out keep their values. For administrators."""

    action = "portal_set"

    expires: Duration | None = None
    """How long from now it is admitted."""
    group: GroupName = ""
    unset: tuple[Literal["owner", "group", "expires"], ...] = ()
    """Settings to delete. Without `expires`, the peer never expires."""
    renews: bool = False
    """As in `tunnel_set`."""
    dry_run: DryRun = False

    def check(self) -> Self:
        check_change(None, self.unset, group=self.group, expires=self.expires)
        return self


class PortalRename(OnDevice[Changed]):
    """Rename a peer. A self-made one keeps its `@PERSON`. For administrators."""

    action = "portal_rename"

    new_name: Name
    """1 to 40 letters, digits and `._@-`."""
    keep_key: bool = False
    """It has no effect."""


class PortalDisable(OnDevice[Changed]):
    """Keep a peer out until `portal_enable`. For administrators. It is the only change that they
    may make to a peer with routed networks, which then needs `tunnel_enable`."""

    action = "portal_disable"


class PortalEnable(OnDevice[Changed]):
    """Admit a disabled peer again. For administrators."""

    action = "portal_enable"


class PortalReissue(OnDevice[Invited]):
    """Like `tunnel_reissue`. For administrators. Internal."""

    action = "portal_reissue"

    valid: Duration | None = None
    """How long the link works."""
    lost: bool = False
    """Revoke the peer's key now."""
    new_secret: NewSecret = ""

    def check(self) -> Self:
        check_secret(self.new_secret)
        check_valid(self.valid)
        return self


class PortalInvitations(WithSecret[InvitationPage]):
    """List the open invitations. For administrators."""

    action = "portal_invitations"
    reads_only = True

    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class PortalUninvite(WithSecret[Revoked]):
    """Revoke an open invitation. For administrators."""

    action = "portal_uninvite"

    name: Name
    """The name in the invitation."""
    id: str = ""
    """The invitation's `id`. If another has taken its place, nothing is revoked."""


class PortalSignIns(WithSecret[SignInPage]):
    """List the sign-ins and unused links. For administrators."""

    action = "portal_sign_ins"
    reads_only = True

    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class PortalEndSignIns(WithSecret[Revoked]):
    """End sign-ins, and revoke the links that would make one. For administrators."""

    action = "portal_end_sign_ins"

    who: Name
    """The `id` of one, or a `person` or `name` for all that have it."""
