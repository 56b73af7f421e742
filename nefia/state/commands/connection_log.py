"""The commands that switch the connection log on and off, and erase a part of it.

The log says which device was connected to the VPN, and when (`state.tunnels.connection_log`).
"""

from nefia.api.hub.connection_log import MAX_RETENTION_MS
from nefia.state.commands.command import Command
from nefia.state.records import Identity
from nefia.state.validation import lasts


class SetLogRetention(Command, frozen=True, tag=190):
    """Keep the connection log for this long. 0 switches the log off, and deletes its entries."""

    action = "set_log_retention"
    level = 6

    retention_ms: int

    def check(self) -> None:
        lasts("retention", self.retention_ms, 0, MAX_RETENTION_MS)


class SetLogRetentionV7(SetLogRetention, frozen=True, tag=243):
    """`SetLogRetention` from feature level 7 on.

    Expired entries are deleted in batches. A longer retention is refused until the last of them is
    gone, because it would make them visible again.
    """

    level = 7


class EraseConnections(Command, frozen=True, tag=244):
    """Deletes some of a person's entries. It is repeated until none are left."""

    action = "erase_connections"
    level = 7

    identity: Identity

    def check(self) -> None:
        self.identity.check()
