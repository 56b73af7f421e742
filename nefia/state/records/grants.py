"""The record of a *grant*: a secret that the portal accepts, and what its holder may do.

An administrator invites a guest, for example. The guest gets a URL with a secret, and the cluster
stores a grant with the hash of that secret. Whoever shows the secret may add one device.
`GrantKind` lists the other cases. All kinds share one record, and leave empty the fields that they
do not need.
"""

from enum import StrEnum
from typing import Annotated

from nefia.state import limits, validation
from nefia.state.levels import Since
from nefia.state.records.record import (
    Restore,
    Stored,
    TunnelRecord,
    size_in_answer,
)
from nefia.state.records.tunnels import ClientSettings, Identity
from nefia.state.tunnels import validation as tunnel_validation
from nefia.state.validation import between

PERSON_ANSWER_BYTES = 1_536
"""Room in the API's answer for an invitation's person, the group in force and a replaced key."""


class GrantKind(StrEnum):
    INVITATION = "invitation"
    """Its holder can add one peer. With `Grant.replaces`, they can give one peer a new key."""
    USED_INVITATION = "used_invitation"
    """Its holder can ask whether the device has connected, and repeat a request whose answer was
    lost. Receipts are stored under this kind too (`Grant.is_receipt`)."""
    LINK = "link"
    """Its holder can sign in once, as an administrator."""
    SIGN_IN = "sign_in"
    """A browser's session, which comes from a link, a passkey or OpenID Connect."""


class Grant(TunnelRecord, frozen=True):
    """What the holder of a secret may do in the portal of the tunnel `service`."""

    stored = Stored("grant", type_byte=20, level=4, key=("hash",), restore=Restore.LOCAL)

    hash: str
    """The SHA-256 of the secret, in hex. With 128 random bits, it needs no salt."""
    kind: GrantKind
    service: str
    name: str
    """In an invitation, the name of the peer. In a link or a sign-in, the name of the person."""
    created_ms: int = 0
    expires_ms: int = 0
    identity: Identity | None = None
    """The person who has signed in by OpenID Connect. A sign-in by a link or a passkey has None
    here, and is always an administrator's."""
    claims: tuple[str, ...] = ()
    """What the provider has said about that person, such as their groups. Only the values that
    the portal's configuration names are stored."""
    public_key: str = ""
    """In a used invitation, the key that the device has got."""
    invited_by: str = ""
    """Who has made an invitation, in words such as "uid 1000 on node-2"."""
    owner: str = ""
    """`owner` to `never_expires` are the settings of an invited peer, as in `AddTunnelPeerV4`."""
    group: str = ""
    client: ClientSettings = ClientSettings()
    lifetime_ms: int = 0
    never_expires: bool = False
    invitee: Annotated[Identity | None, Since(5)] = None
    """The person whose device an invitation adds. With None, the new device belongs to a guest
    who has the same name as the peer."""
    sponsor: Annotated[Identity | None, Since(5)] = None
    """The portal's administrator who has made an invitation. None if an operator has made it,
    and below feature level 5."""
    may_enrol: Annotated[bool, Since(5)] = False
    """The holder of this link may enrol a passkey."""
    passkey: Annotated[str, Since(5)] = ""
    """The id of the passkey that has made this sign-in."""
    replaces: Annotated[str, Since(6)] = ""
    """The key of the peer to which this invitation gives a new key, instead of adding a peer.
    `invitee` is then that peer's person, if it has one."""
    origin: Annotated[str, Since(6)] = ""
    """The member on whose authority the grant was made, or "" if that is unknown.

    Somebody makes a link on node-2, signs in with the link, and invites a guest. The link, the
    sign-in and the invitation all have the origin node-2, and all end if node-2 is revoked. A
    passkey passes on the origin of its link in the same way.
    """

    def check(self) -> None:
        validation.printable("origin", self.origin)
        validation.printable("passkey", self.passkey)
        validation.not_empty("service", self.service)
        tunnel_validation.check_grant(self.hash, self.name, self.claims)
        if self.kind is GrantKind.INVITATION:
            tunnel_validation.check_name(self.name)
        between("created_ms", self.created_ms, 0, limits.MAX_TIME_MS)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)
        for identity in (self.identity, self.invitee, self.sponsor):
            if identity is not None:
                identity.check()
        for key in (self.public_key, self.replaces):
            if key:
                tunnel_validation.check_public_key(key)
        validation.printable("invited_by", self.invited_by)
        tunnel_validation.check_owner_and_group(self.owner, self.group)
        self.client.check()
        validation.lasts("expires", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)

    @property
    def id(self) -> str:
        """The short name under which the grant is listed and revoked."""
        return self.hash[:12]

    @property
    def holder(self) -> Identity:
        """The person for whom the secret is meant."""
        if self.identity is not None:
            return self.identity
        if self.invitee is not None:
            return self.invitee
        # A guest, or an administrator with a link or a passkey, is known only by name.
        return Identity.local(self.name)

    @property
    def is_receipt(self) -> bool:
        """Whether this only records which browser has asked for a key (`hub.actions.receipts`)."""
        return self.kind is GrantKind.USED_INVITATION and not self.public_key

    @property
    def people(self) -> tuple[Identity, ...]:
        """The people whose suspension or removal cancels this grant: its holder and its sponsor."""
        if self.is_receipt:  # A receipt is useless without another grant, which has the people.
            return ()
        people = []
        if not self.replaces:
            people.append(self.holder)
        elif self.invitee is not None:  # The peer whose key is replaced may belong to nobody.
            people.append(self.invitee)
        if self.sponsor is not None:
            people.append(self.sponsor)
        return tuple(people)

    @property
    def person(self) -> str | None:
        """The id of the person who has signed in by OpenID Connect, or None for other grants."""
        return self.identity.id if self.identity else None

    @property
    def answer_bytes(self) -> int:
        """The room that the grant may take on a page of the API's lists."""
        texts = self.name, self.invited_by, self.owner, self.group, *self.client.texts
        return size_in_answer(*texts) + PERSON_ANSWER_BYTES
