"""The actions on the cluster's record of its backups."""

from typing import Annotated, Self, TypeAlias

from msgspec import Meta

from nefia.api.action import Change, Read, ReadResult
from nefia.api.backup_record import BackupRecord, Lack
from nefia.api.members import Changed
from nefia.api.values import Duration

MAX_AGE_MS = 366 * 24 * 3600_000

Sha256: TypeAlias = Annotated[str, Meta(pattern="^[0-9a-f]{64}$", max_length=64)]


class BackupList(ReadResult):
    backups: list[BackupRecord]
    """The newest 30 backups, and the newest complete backup. The oldest comes first."""
    max_age_ms: int | None
    """The greatest age that the newest complete backup may have without an alert. Null if none is
    set."""


class GetBackups(Read[BackupList]):
    """List the backups on record."""

    action = "backups"


class BackupMade(Change[Changed]):
    """Record that this node has just made a backup. `nefia backup` calls it."""

    action = "backup_made"

    sha256: Sha256
    """The SHA-256 of the file, in hex."""
    lacks: tuple[Lack, ...] = ()
    """The parts that the backup lacks. A complete backup lacks none."""


class BackupCopied(Change[Changed]):
    """Record that a backup which lacks its `copy` has arrived in a safe place."""

    action = "backup_copied"

    sha256: Sha256
    """The SHA-256 of the copy, in hex."""


class BackupMaxAge(Change[Changed]):
    """Set the greatest age that the newest complete backup may have without an alert."""

    action = "backup_max_age"

    max_age: Duration
    """Alert when the newest complete backup is older than this, such as `26h`. It is at most 366
    days, and `0s` switches the alert off."""

    def check(self) -> Self:
        self.max_age.at_most("max_age", MAX_AGE_MS)
        return self
