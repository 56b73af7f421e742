"""The notice about backups that have stopped."""

from nefia.api.backup_record import describe_lacks
from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice
from nefia.api.remarks.worded import Seconds
from nefia.base.text import format_duration


class BackupOverdue(Notice, tag="backup_overdue"):
    """No complete backup has been recorded within the time of `nefia cluster backups --max-age`."""

    headline = "a backup is overdue"
    step = (
        "see `nefia cluster backups`, and the log of the backup's job on the member with the CA "
        "key. Repair the cause, and run the job once"
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    max_age_seconds: Seconds
    """The limit that the operator has set."""
    last_at: Public[str]
    """When the newest complete backup was made. Empty if none is on record."""
    newer_lacks: Public[tuple[str, ...]]
    """What the newest backup lacks, as in `last_backup` of the status."""

    def fact(self) -> str:
        text = f"there has been no complete backup for {format_duration(self.max_age_seconds)}"
        if self.last_at:
            text += f"; the last complete one on record was made at {self.last_at}"
        if self.newer_lacks:
            text += f"; the newest attempt lacks {describe_lacks(self.newer_lacks)}"
        return text
