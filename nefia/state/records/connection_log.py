"""The records of the connection log, which says who was connected to a hub, and when."""

from nefia.api.hub.connection_log import MAX_RETENTION_MS
from nefia.state import limits, validation
from nefia.state.records.record import Restore, Stored, TunnelRecord
from nefia.state.records.tunnels import Identity, PeerSighting
from nefia.state.tunnels import validation as tunnel_validation
from nefia.state.validation import between


class LogRetention(TunnelRecord, frozen=True):
    """How long the connection log keeps an entry. Without this record, the log is off."""

    stored = Stored("log_retention", type_byte=130, level=6, key=(), restore=Restore.KEEP)

    retention_ms: int

    def check(self) -> None:
        validation.lasts("retention", self.retention_ms, 1, MAX_RETENTION_MS)


class LoggedConnection(TunnelRecord, frozen=True):
    """A stretch of time in which one device was connected from one public address."""

    stored = Stored(
        "logged_connection",
        type_byte=131,
        level=6,
        key=("service", "public_key", "number"),
        restore=Restore.KEEP,
    )

    service: str
    public_key: str
    """The device's newest key. A new key takes over the entries of the old key."""
    number: int
    """Counts the entries of one device."""
    endpoint: str
    first_handshake: int
    last_handshake: int
    """Both are seconds of wall-clock time since 1970, as in `PeerSighting`."""
    began_ms: int
    seen_ms: int
    """The cluster times at which the first and the last handshake were recorded. Retention and the
    daily limit use these times, so that a leader with a wrong wall clock cannot delete entries."""
    name: str = ""
    """The device's name. Like its addresses and its person below, it is as it was at the time. All
    are empty for a peer that only the tunnel's WireGuard file lists."""
    addresses: tuple[str, ...] = ()
    identity: Identity | None = None
    person_name: str = ""
    is_merged: bool = False
    """The device has begun too many entries in a day, so this entry also covers later ones."""

    def check(self) -> None:
        for handshake in (self.first_handshake, self.last_handshake):
            PeerSighting(self.service, self.public_key, self.endpoint, handshake).check()
        for label in ("number", "began_ms", "seen_ms"):
            between(label, getattr(self, label), 0, limits.MAX_TIME_MS)
        if self.name:
            tunnel_validation.check_name(self.name)
        tunnel_validation.check_networks("addresses", self.addresses)
        if self.identity:
            tunnel_validation.check_person(
                self.identity.issuer, self.identity.subject, self.person_name
            )
