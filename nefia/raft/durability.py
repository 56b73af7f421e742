"""Tracks which state is on disk, and holds back the messages that depend on a pending write.

In the paper, a server updates stable storage before it answers an RPC (figure 2). That rule lives
here alone. The persistent state has a version that counts its changes. Each message depends on the
version at which its content last changed, and is sent only when that version is durable.
"""

from nefia.raft.effects import Write
from nefia.raft.entries import HardState, SnapshotMeta
from nefia.raft.log import Log
from nefia.raft.messages import Message

MAX_WITHHELD_MESSAGES = 4096
"""The limit while a disk stalls. The oldest messages are dropped, as a network might do too."""


class Durability:
    """The write pipeline of one `Raft`.

    One write is in flight at a time, and the changes made meanwhile form the next.
    """

    def __init__(self, durable_index: int) -> None:
        self.durable_index = durable_index
        """The log on disk equals the log in memory up to this index."""
        self.in_flight_since: float | None = None
        """When the pending write began, or None if there is none."""
        self.last_write_seconds = 0.0
        self._version = 0
        """Counts the changes of the persistent state. No other version exceeds it."""
        self._durable_version = 0
        """The newest version that is on disk."""
        self._hard_state_version = 0
        """The version of the last change of the hard state that messages wait for."""
        self._log_version = 0
        """The version at which the log last changed."""
        self._withheld: list[tuple[int, Message]] = []
        """The messages held back, each with the version that it waits for."""
        self._out_version = 0
        """The version that the pending write makes durable, which is also its `sequence`."""
        self._out_last_index = 0
        """The last entry that the pending write makes durable. Truncating the log lowers it."""
        # The content of the next write.
        self._hard_state_changed = False
        self._log_changed_from: int | None = None
        self._snapshot: SnapshotMeta | None = None
        self._compact: SnapshotMeta | None = None

    @property
    def hard_state_is_durable(self) -> bool:
        return self._hard_state_version <= self._durable_version

    def hard_state_changed(self, *, holds_messages: bool = True) -> None:
        self._version += 1
        if holds_messages:
            self._hard_state_version = self._version
        self._hard_state_changed = True

    def log_changed(self, first: int) -> None:
        """Note that the log was extended or replaced from entry `first` on."""
        self._version += 1
        self._log_version = self._version
        self.durable_index = min(self.durable_index, first - 1)
        self._out_last_index = min(self._out_last_index, first - 1)
        unwritten = self._log_changed_from
        self._log_changed_from = first if unwritten is None else min(unwritten, first)

    def log_replaced(self, snapshot: SnapshotMeta) -> None:
        """Note that a snapshot replaced the whole log."""
        self._version += 1
        self._log_version = self._version
        self.durable_index = self._out_last_index = 0
        self._log_changed_from = None
        self._compact = None
        self._snapshot = snapshot

    def compacted(self, base: SnapshotMeta) -> None:
        self._version += 1
        self._compact = base

    def send(self, message: Message, rests_on_entry: int = 0) -> list[Message]:
        """Return `[message]` if it may be sent now. Otherwise hold it back and return `[]`.

        Every message depends on the hard state. A message that acknowledges an entry also depends
        on that entry.
        """
        needed = self._hard_state_version
        if rests_on_entry > self.durable_index:
            needed = max(needed, self._log_version)
        if needed <= self._durable_version:
            return [message]
        self._withheld.append((needed, message))
        del self._withheld[:-MAX_WITHHELD_MESSAGES]
        return []

    def next_write(self, now: float, hard_state: HardState, log: Log) -> Write | None:
        """Return the next write, or None if nothing has changed or a write is pending."""
        if self.in_flight_since is not None or self._version == self._durable_version:
            return None
        first = self._log_changed_from
        write = Write(
            sequence=self._version,
            hard_state=hard_state if self._hard_state_changed else None,
            entries=() if first is None else log.from_index(first),
            snapshot=self._snapshot,
            compact=self._compact,
        )
        self.in_flight_since = now
        self._out_version = self._version
        self._out_last_index = log.last_index
        self._hard_state_changed = False
        self._log_changed_from = None
        self._snapshot = None
        self._compact = None
        return write

    def persisted(self, sequence: int, term: int) -> list[Message]:
        """Complete the pending write and return the messages of `term` that waited for it."""
        assert self.in_flight_since is not None
        assert sequence == self._out_version
        self.in_flight_since = None
        self._durable_version = self._out_version
        self.durable_index = max(self.durable_index, self._out_last_index)
        if not self._withheld:
            return []
        due = [message for needed, message in self._withheld if needed <= self._durable_version]
        self._withheld = [item for item in self._withheld if item[0] > self._durable_version]
        return [message for message in due if message.term == term]
