"""The command that switches the connection log on and off."""

from __future__ import annotations

from nefia.api.connection_log import MAX_RETENTION_MS
from nefia.state.commands.command import Command
from nefia.state.validation import lasts


class SetLogRetention(Command, frozen=True, tag=190):
    """Keep the connection log for this long. 0 switches the log off, and deletes its entries."""

    action = "set_log_retention"
    level = 6

    retention_ms: int

    def check(self) -> None:
        lasts("retention", self.retention_ms, 0, MAX_RETENTION_MS)
