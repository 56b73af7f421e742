"""The record of a person."""

from typing import Annotated

from nefia.state import limits
from nefia.state.levels import Since
from nefia.state.records.record import Restore, Stored, TunnelRecord
from nefia.state.records.tunnels import Identity
from nefia.state.tunnels import validation as tunnel_validation
from nefia.state.validation import between

MAX_FORMER_NAMES = 20


class Person(TunnelRecord, frozen=True):
    """What was decided about the owner of devices and grants (`state.tunnels.rule`).

    Administrators and the provider write different fields, so neither undoes the other.
    """

    stored = Stored(
        "person", type_byte=30, level=5, key=("issuer", "subject"), restore=Restore.FILL
    )

    issuer: str
    subject: str
    name: str = ""
    """It is empty only while the person has no stored record."""
    group: str = ""
    """An administrator sets `group`, `expires_ms`, `device_limit` and `is_suspended`."""
    expires_ms: int = 0
    device_limit: int | None = None
    is_suspended: bool = False
    is_refused: bool = False
    """`is_refused` and `claimed_group` follow from the provider's last answer about the person."""
    claimed_group: str | None = None
    """None until the provider has vouched for the person. "" means no group."""
    is_unmapped: Annotated[bool, Since(6)] = False
    """`claimed_group` is empty only because the portal mapped no claims to groups at the time."""
    has_moved: Annotated[bool, Since(6)] = False
    """The person has another identity now. This record stays suspended, and is not listed."""
    former_names: Annotated[tuple[str, ...], Since(11)] = ()
    """The names that the person has had, newest last (`state.tunnels.names`)."""
    is_deleted: Annotated[bool, Since(11)] = False
    """The person is not listed. Unless it is suspended, the record has nothing left of them."""
    is_unpinned: Annotated[bool, Since(12)] = False
    """No administrator has chosen `name`, although there are former names."""

    def check(self) -> None:
        tunnel_validation.check_person(self.issuer, self.subject, self.name)
        between("former_names", len(self.former_names), 0, MAX_FORMER_NAMES)
        tunnel_validation.check_person(*self.former_names)
        for group in (self.group, self.claimed_group or ""):
            tunnel_validation.check_owner_and_group("", group)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)
        between("device_limit", self.device_limit or 0, 0, tunnel_validation.MAX_DEVICES)

    @property
    def identity(self) -> Identity:
        return Identity(self.issuer, self.subject)

    @property
    def all_names(self) -> set[str]:
        """The subject, and each name that the person has or had."""
        return {self.subject, self.name, *self.former_names}

    @property
    def is_pinned(self) -> bool:
        """Whether an administrator has chosen the name, so that the provider does not change it."""
        return bool(self.former_names) and not self.is_unpinned

    @property
    def is_forgotten(self) -> bool:
        """Whether this was an active guest, whose deletion has freed the name."""
        return self.is_deleted and not self.is_suspended

    @property
    def id(self) -> str:
        return self.identity.id
