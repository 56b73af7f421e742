"""The actions on administrators' passkeys, for the operator and for the portal."""

from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.action import Change, Read, ReadResult
from nefia.api.hub.grants import PersonName, Revoked
from nefia.api.hub.portal import PortalRequest, Secret, WithSecret

# The state enforces these, so they may change only with a new feature level.
MAX_PASSKEYS = 200
MAX_PASSKEYS_PER_PERSON = 10


class Passkey(Struct, kw_only=True):
    """A passkey that signs an administrator in to the portal."""

    id: str
    """Identifies it. It is no secret."""
    name: str
    """Its holder's name."""
    person: str
    """Its holder's id."""
    host: str
    """It works only while the portal has this host name."""
    created_at: str
    """When it was enrolled."""
    used_at: str
    """When it last signed its holder in."""


class Passkeys(ReadResult):
    passkeys: list[Passkey]
    """All passkeys, sorted by name and age."""


class PasskeyList(Read[Passkeys]):
    """List the administrators' passkeys."""

    action = "passkey_list"


class PasskeyRevoke(Change[Revoked]):
    """Revoke passkeys permanently, and end the sign-ins that they have made."""

    action = "passkey_revoke"

    who: PersonName
    """The `id` of one, or a `person` or `name` for all that have it."""


class PortalPasskeys(WithSecret[Passkeys]):
    """List the passkeys. For administrators."""

    action = "portal_passkeys"
    reads_only = True


class PortalRevokePasskey(WithSecret[Revoked]):
    """Revoke passkeys, as `passkey_revoke` does. For administrators."""

    action = "portal_revoke_passkey"

    who: PersonName
    """The `id` of one, or a `person` or `name` for all that have it."""


class Challenge(Struct):
    """What a browser needs to ask its authenticator."""

    options: str
    """WebAuthn's options for creating or getting a credential, as JSON text."""


class PortalChallenge(PortalRequest[Challenge]):
    """Begin a sign-in with a passkey, or with the secret of a link that allows it, an enrolment.
    The challenge is good for 5 minutes, and only at this leader."""

    action = "portal_challenge"
    reads_only = True

    secret: Secret = ""


class PasskeySignIn(Struct):
    """A new sign-in."""

    secret: str
    """Its secret, for the cookie. It cannot be shown again."""


class PortalUsePasskey(PortalRequest[PasskeySignIn]):
    """Sign in with the answer to `portal_challenge`, which works once. With the secret of a link,
    this uses up the link and enrols the passkey."""

    action = "portal_use_passkey"

    answer: Annotated[str, Meta(max_length=16 << 10)]
    """The browser's `PublicKeyCredential`, as JSON text."""
    secret: Secret = ""
