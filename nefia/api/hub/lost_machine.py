"""The actions that lock out the thief of a member's machine.

The thief may have made sign-in links, invitations or VPN peers there, which `MemberAccess` lists.
The thief also has the hub's private key. `nefia tunnel replace-key` sends `TunnelPrepareKey` before
it replaces that key, and `TunnelReseal` afterwards, since the key also encrypts stored secrets.
"""

from typing import Literal, TypeAlias

from msgspec import Struct

from nefia.api.action import Change, Read, ReadResult
from nefia.api.losses import Accept
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Name, NextCursor, PageLimit

AccessKind: TypeAlias = Literal["invitation", "link", "passkey", "peer", "sign_in"]


class MadeAccess(Struct):
    """A way into the portal or a tunnel."""

    kind: AccessKind
    """A `link` signs an administrator in once."""
    name: str
    """The name of the peer, or else of the person."""
    id: str
    """A peer's public key, or else the id by which the portal's commands know it."""
    service: str | None
    """The tunnel. Null for a passkey."""
    origin: str | None
    """The member on which it was made. Null if that was not recorded, as before feature level 6."""


class MadeAccessPage(ReadResult):
    """A page of what a member has made, or may have made."""

    made: list[MadeAccess]
    """Sorted by kind and name."""
    cursor: NextCursor


class MemberAccess(Read[MadeAccessPage]):
    """List the links, sign-ins, invitations, passkeys and peers that were made on a member, or
    through something that was made there, and those of unknown origin."""

    action = "member_access"

    id: Name
    """The id of a present or former member."""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class KeyInUse(Struct, kw_only=True):
    """What depends on a hub's private key."""

    service: str
    """The tunnel."""
    public_key: str | None
    """The hub's public key, or null if it is not known."""
    peers: int
    """The number of peers that are not removed."""
    preshared_keys: int
    """How many of them have a preshared key."""
    refresh_tokens: int
    """The number of OpenID Connect refresh tokens that the key opens, of any client."""
    acme_account: bool
    """True if it opens an ACME account and its certificate's key."""


class TunnelPrepareKey(Change[KeyInUse]):
    """Prepare for a new private key of a hub: note the settings of each peer's file, so that the
    file shows as outdated afterwards. It needs feature level 6. The new key is the loss
    `hub_key`."""

    action = "tunnel_prepare_key"

    service: Name = ""
    """The tunnel. It may be left out if there is only one."""
    dry_run: bool = False
    """Only tell what depends on the key, and what a new one would mean."""
    accept: Accept = ()


class Resealed(Struct):
    """What was encrypted again."""

    preshared_keys: int
    """The number of preshared keys."""
    secrets: int
    """The number of other secrets, such as refresh tokens."""


class TunnelReseal(Change[Resealed]):
    """Re-encrypt the secrets of a hub's former keys with its present private key. It can be
    repeated, and needs feature level 6."""

    action = "tunnel_reseal"
    is_slow = True

    public_key: Name
    """The hub's new public key. If the leader has another, the answer is a `conflict`."""
    service: Name = ""
    """The tunnel. It may be left out if there is only one."""
