"""The records that say when the provider's approval runs out."""

from nefia.state import limits
from nefia.state.records.record import Restore, Stored, TunnelRecord
from nefia.state.records.tunnels import TUNNEL, Identity
from nefia.state.validation import between, lasts, not_empty


class UncheckedPerson(TunnelRecord, frozen=True):
    """Somebody who has to sign in again. The leader derives the deadline from its configuration.

    The record is apart from the person's token, which a new key of the tunnel makes unreadable.
    """

    stored = Stored(
        "unchecked_person",
        type_byte=110,
        level=6,
        key=("identity.issuer", "identity.subject"),
        restore=Restore.KEEP,
    )

    identity: Identity
    since_ms: int
    """When the leader found that the provider cannot be asked, or the person's last sign-in."""
    has_signed_in: bool = False
    """`since_ms` is a sign-in that gave no token, so no earlier token is worth waiting for."""

    def check(self) -> None:
        self.identity.check()
        between("since_ms", self.since_ms, 0, limits.MAX_TIME_MS)


class DeviceLifetime(TunnelRecord, frozen=True):
    """The portal's `lifetime` as a leader saw it last.

    If the configuration has 7 days and this record has 30, the leader shortens the devices'
    expiries.
    """

    stored = Stored("device_lifetime", type_byte=111, level=8, key=TUNNEL, restore=Restore.FILL)

    service: str
    lifetime_ms: int

    def check(self) -> None:
        not_empty("service", self.service)
        lasts("lifetime", self.lifetime_ms, 1, limits.MAX_LIFETIME_MS)
