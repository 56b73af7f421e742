"""The record of an administrator's passkey."""

from typing import Annotated

from nefia.state import limits
from nefia.state.levels import Since
from nefia.state.records.record import Restore, Stored, TunnelRecord
from nefia.state.records.tunnels import Identity
from nefia.state.validation import at_most, between, not_empty, printable

MAX_CREDENTIAL_BYTES = 4096
MAX_SIGN_COUNT = 2**32 - 1


class Passkey(TunnelRecord, frozen=True):
    """A WebAuthn credential that signs `holder` in as an administrator. It holds no secret."""

    stored = Stored("passkey", type_byte=80, level=5, key=("id",), restore=Restore.LOCAL)

    id: str
    """A hash of the credential's id."""
    holder: Identity
    host: str
    """The portal's host name at the enrolment. Browsers use the passkey for no other."""
    credential: bytes
    """WebAuthn's attested credential data: the id and the public key."""
    sign_count: int
    """The authenticator's signature counter. It stays 0 in a passkey that is synced."""
    created_ms: int = 0
    used_ms: int = 0
    origin: Annotated[str, Since(6)] = ""
    """The `Grant.origin` of the link with which the passkey was enrolled."""

    def check(self) -> None:
        printable("origin", self.origin)
        not_empty("id", self.id)
        self.holder.check()
        not_empty("host", self.host, limits.MAX_HOST_BYTES)
        at_most("credential", len(self.credential), MAX_CREDENTIAL_BYTES)
        between("sign_count", self.sign_count, 0, MAX_SIGN_COUNT)
        between("created_ms", self.created_ms, 0, limits.MAX_TIME_MS)
        between("used_ms", self.used_ms, 0, limits.MAX_TIME_MS)
