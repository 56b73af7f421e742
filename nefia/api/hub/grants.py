"""The actions with which an operator makes, lists and revokes invitations and sign-ins.

An *invitation* is a link with which somebody sets up one VPN device in the portal. A *sign-in* is a
browser's time in the portal, and can begin with a one-time link too. The stored record behind each
of these is a *grant*. It has only a hash of the secret, so no link can be shown again.
"""

from typing import Annotated, Literal, Self, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Change, Params, Read, ReadResult
from nefia.api.hub.access import Rule
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.tunnels import (
    Client,
    ClientParams,
    GroupName,
    NameOrKey,
    Owner,
    TunnelName,
    check_change,
)
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Duration, Name, NextCursor, PageLimit
from nefia.base.errors import InvalidArgument

# A link is the portal's `url`, one of these two paths, and a secret.
INVITATION_PATH = "/invite/"
LOGIN_PATH = "/login/"
EVERYONE = "*"

# The state enforces these too, so they may change only with a new feature level.
MAX_VALID_MS = 30 * 24 * 3_600_000
"""The longest life of a link or a sign-in."""
MAX_PERSON_CHARACTERS = 255
"""The length of a person's name, issuer and subject, and of a value of a claim."""

PersonName: TypeAlias = Annotated[Name, Meta(max_length=MAX_PERSON_CHARACTERS)]
Obstacle: TypeAlias = Literal["removed", "disabled", "expired", "reaches_nothing"]
"""What keeps a device from working. The last means that the access rules open nothing to it."""


class Invitation(Struct, kw_only=True):
    """An invitation that was not used yet."""

    name: str
    """The name that the peer will have."""
    owner: str | None
    """Its owner."""
    group: str | None
    """The group that an administrator has set for its person, or in an older release for it."""
    client: Client
    """Its own settings."""
    lifetime_ms: int | None
    """How long it will be admitted: 0 for ever, and null if the tunnel's default applies."""
    expires_at: str
    """When the link stops working."""
    invited_by: str
    """Who has made it."""
    person: str | None = None
    """The id of the person whose device it is for."""
    person_name: str | None = None
    """That person's name."""
    group_in_force: str | None = None
    """The group that the peer would have now, be it its own or its person's."""
    replaces: str | None = None
    """If the link gives an existing peer a new key and file, that peer's present key."""
    id: str | None = None
    """Tells it from an earlier or later link for this name. It is no secret."""
    device: str | None = None
    """The name of the peer that it is for. A link that `replaces` a key has another `name` if the
    peer was renamed since, or if the link of another peer had that name."""


class Invited(Struct):
    """A new invitation."""

    url: str
    """The link. It works once, and cannot be shown again."""
    invitation: Invitation
    """What it allows."""
    replaced: bool
    """An earlier link for this name no longer works."""
    portal_runs: bool
    """The portal is running. Otherwise the link cannot be opened yet."""
    warnings: tuple[str, ...] = ()
    """Why the file that it leads to may not work as expected, and whose link it has ended."""
    excesses: tuple[str, ...] = ()
    """A sentence for each way in which the peer gets more than its person's other devices."""
    may_reach: tuple[Rule, ...] | None = None
    """What the access rules would open to the peer now. Null if the tunnel has none."""
    in_effect: bool = True
    """If false, the key of a `lost` peer is revoked, but the hub has not applied that yet."""
    regroupings: Regroupings = ()
    obstacle: Obstacle | None = None
    """Why the peer would not work if the link were used now."""


class NewInvitation(Params):
    name: Name
    """The name that the peer will have: 1 to 40 letters, digits and `._@-`."""
    valid: Duration | None = None
    """How long the link works: a day by default, and 30 days at most."""
    expires: Duration | None = None
    """How long the peer is admitted, from the use of the link. By default the tunnel's
    `lifetime`, but the default is refused if each other device of the person has its own expiry."""
    owner: Owner = ""
    group: GroupName = ""

    def check(self) -> Self:
        check_change(None, (), valid=self.valid, expires=self.expires)
        if self.valid:
            self.valid.at_most("valid", MAX_VALID_MS)
        return self


class TunnelInvite(NewInvitation, Change[Invited]):
    """Make a link with which one person adds one peer in the portal. It replaces an open
    invitation of this name. So does a retry, even with a `request_id`, since no link is stored."""

    action = "tunnel_invite"

    service: TunnelName = ""
    client: ClientParams | None = None
    """The peer's own settings, which take the place of the tunnel's defaults."""
    unset: tuple[Literal["expires"], ...] = ()
    """With `expires`, the peer never expires, even if the tunnel has a `lifetime`."""
    person: Annotated[str, Meta(max_length=MAX_PERSON_CHARACTERS)] = ""
    """Whose device it will be: a person's id, or a name or subject that only one person has.
    Instead, `owner` can name a guest by their exact name or address, also a new one. One of the two
    is required."""
    is_namesake: bool = False
    """The new guest `owner` is somebody else than the known people whose names are alike."""

    def check(self) -> Self:
        if bool(self.person) == bool(self.owner):
            raise InvalidArgument(
                'an invitation needs either "person" or "owner", to say whose device it is',
                hint="add --person WHO, or for a guest --owner and their name or address; add a "
                "machine with nefia tunnel add",
            )
        check_change(self.client, self.unset, expires=self.expires)
        return super().check()


def check_valid(valid: Duration | None) -> None:
    check_change(None, (), valid=valid)
    if valid:
        valid.at_most("valid", MAX_VALID_MS)


class TunnelReissue(Change[Invited]):
    """Make a link with which a peer's owner replaces its key and file in the portal. It ends when
    the peer gets another key, another person or another link. A peer with routed networks, or one
    that another tunnel has too, is a `conflict`. A retry makes another link."""

    action = "tunnel_reissue"

    name: NameOrKey
    service: TunnelName = ""
    valid: Duration | None = None
    """How long the link works: a day by default, and 30 days at most."""
    lost: bool = False
    """Revoke the peer's key now. Otherwise it works until the link is used."""

    def check(self) -> Self:
        check_valid(self.valid)
        return self


class InvitationPage(ReadResult):
    invitations: list[Invitation]
    """The open invitations, sorted by name."""
    cursor: NextCursor


class TunnelInvitations(Read[InvitationPage]):
    """List a tunnel's open invitations."""

    action = "tunnel_invitations"

    service: TunnelName = ""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class Revoked(Struct):
    """The result of revoking links or sign-ins."""

    revoked: int
    """How many have ended."""


class TunnelUninvite(Change[Revoked]):
    """Revoke an open invitation."""

    action = "tunnel_uninvite"

    name: Name
    """The name in the invitation."""
    service: TunnelName = ""


class SignIn(Struct, kw_only=True):
    """A sign-in to the portal, or an unused link that makes one."""

    id: str
    """Identifies it. It is no secret."""
    kind: Literal["unused_link", "link", "openid", "passkey"]
    """How the person has signed in, if at all."""
    name: str
    """The person's name, which need not be unique."""
    person: str | None
    """With OpenID Connect, an id made of the issuer and the subject."""
    is_admin: bool
    """Whether the person administers the peers."""
    created_at: str
    """When it was made."""
    expires_at: str
    """When it ends."""
    may_enrol: bool = False
    """It is an unused link that can enrol a passkey."""
    passkey: str | None = None
    """The id of the passkey that has made it."""


class LoginLink(Struct):
    """A link that signs an administrator in."""

    url: str
    """The link. It works once, and cannot be shown again."""
    sign_in: SignIn
    """How it is listed."""
    portal_runs: bool
    """The portal is running. Otherwise the link cannot be opened yet."""


class SignInLink(Change[LoginLink]):
    """Make a link that signs an administrator in to the portal once. A retry makes another, even
    with a `request_id`, since no link is stored."""

    action = "sign_in_link"

    name: PersonName = "administrator"
    """The name under which the history records the person's changes, or a guest's id."""
    valid: Duration | None = None
    """How long the link works: 15 minutes by default, and 30 days at most."""
    passkey: bool = False
    """The link can also enrol a passkey, for later sign-ins. The portal's `url` must have a host
    name."""

    def check(self) -> Self:
        check_valid(self.valid)
        return self


class SignInPage(ReadResult):
    sign_ins: list[SignIn]
    """The sign-ins and unused links, sorted by name."""
    cursor: NextCursor


class SignInList(Read[SignInPage]):
    """List the portal's sign-ins, and the links that would make one."""

    action = "sign_in_list"

    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class SignInRevoke(Change[Revoked]):
    """End sign-ins, and revoke the links that would make one. No device is affected."""

    action = "sign_in_revoke"

    who: Name
    """The `id` of one, a `person` or `name` for all that have it, or `*` for all."""
