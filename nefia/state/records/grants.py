"""The record of an invitation, a link or a sign-in."""

from __future__ import annotations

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
"""What an invitation's person, the group in force and a replaced key may add to an answer."""


class GrantKind(StrEnum):
    INVITATION = "invitation"
    USED_INVITATION = "used_invitation"
    LINK = "link"
    """Its holder can sign in once, as an administrator."""
    SIGN_IN = "sign_in"


class Grant(TunnelRecord, frozen=True):
    """What the holder of a secret may do in the portal of the tunnel `service`."""

    stored = Stored("grant", type_byte=20, level=4, key=("hash",), restore=Restore.VOID)

    hash: str
    """The SHA-256 of the secret, in hex. With 128 random bits, it needs no salt."""
    kind: GrantKind
    service: str
    name: str
    """The name of the invited peer, or else of the person."""
    created_ms: int = 0
    expires_ms: int = 0
    identity: Identity | None = None
    """The person, after OpenID Connect. Any other sign-in is an administrator's."""
    claims: tuple[str, ...] = ()
    """Those of the person's claim values that the configuration named at the sign-in."""
    public_key: str = ""
    """The key with which an invitation was used."""
    invited_by: str = ""
    owner: str = ""
    """This and the rest are the settings of an invited peer, as in `AddTunnelPeerV4`."""
    group: str = ""
    client: ClientSettings = ClientSettings()
    lifetime_ms: int = 0
    never_expires: bool = False
    invitee: Annotated[Identity | None, Since(5)] = None
    """Whose device an invitation adds, instead of a guest who is named like the peer."""
    sponsor: Annotated[Identity | None, Since(5)] = None
    """The portal's administrator who has made an invitation."""
    may_enrol: Annotated[bool, Since(5)] = False
    """The holder of this link may enrol a passkey."""
    passkey: Annotated[str, Since(5)] = ""
    """The id of the passkey that has made this sign-in."""
    replaces: Annotated[str, Since(6)] = ""
    """The key of the peer to which this invitation gives a new key, instead of adding a peer.
    `invitee` is then that peer's person, if it has one."""
    origin: Annotated[str, Since(6)] = ""
    """The member on which it was made, or "" if that is unknown. What a link, a passkey or a
    sign-in makes has the origin of that. All of it ends when the member is revoked."""

    def check(self) -> None:
        validation.printable("origin", self.origin)
        validation.printable("passkey", self.passkey)
        validation.not_empty("service", self.service)
        tunnel_validation.check_grant(self.hash, self.name, self.claims)
        if self.kind is GrantKind.INVITATION:
            tunnel_validation.check_name(self.name)
        for label in ("created_ms", "expires_ms"):
            between(label, getattr(self, label), 0, limits.MAX_TIME_MS)
        for identity in filter(None, (self.identity, self.invitee, self.sponsor)):
            identity.check()
        for key in filter(None, (self.public_key, self.replaces)):
            tunnel_validation.check_public_key(key)
        validation.printable("invited_by", self.invited_by)
        tunnel_validation.check_owner_and_group(self.owner, self.group)
        self.client.check()
        validation.lasts("expires", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)

    @property
    def id(self) -> str:
        return self.hash[:12]

    @property
    def holder(self) -> Identity:
        return self.identity or self.invitee or Identity.local(self.name)

    @property
    def people(self) -> tuple[Identity, ...]:
        """Those with whom it ends. A receipt has none: it counts only beside another grant."""
        if self.kind is GrantKind.USED_INVITATION and not self.public_key:
            return ()
        holder = self.invitee if self.replaces else self.holder
        return tuple(filter(None, (holder, self.sponsor)))

    @property
    def person(self) -> str | None:
        return self.identity.id if self.identity else None

    @property
    def answer_bytes(self) -> int:
        texts = self.name, self.invited_by, self.owner, self.group, *self.client.texts
        return size_in_answer(*texts) + PERSON_ANSWER_BYTES
