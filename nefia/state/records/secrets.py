"""The secrets that the leader gets from outside, and that its successor needs."""

from nefia.state.records.record import Restore, Stored, TunnelRecord
from nefia.state.validation import between, not_empty

MAX_SEALED_BYTES = 65 * 1024


class SealedSecret(TunnelRecord, frozen=True):
    """A value that `hub.vault` has encrypted, such as a refresh token."""

    stored = Stored("sealed_secret", type_byte=40, level=5, key=("name",), restore=Restore.FILL)

    name: str
    sealed: bytes

    def check(self) -> None:
        not_empty("name", self.name)
        between("the size of a secret", len(self.sealed), 0, MAX_SEALED_BYTES)
