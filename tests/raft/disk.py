"""An in-memory disk for one Raft node: the log, term and vote that survive a crash."""

from attrs import define, field

from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.log import Log


@define
class Disk:
    """The durable state. `entries` are those after the snapshot `base`."""

    hard_state: HardState = field(factory=HardState)
    base: SnapshotMeta | None = None
    entries: list[Entry] = field(factory=list)

    @property
    def base_index(self) -> int:
        return self.base.index if self.base else 0

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.entries)

    def term_at(self, index: int) -> int | None:
        if index == self.base_index:
            return self.base.term if self.base else 0
        if not self.base_index < index <= self.last_index:
            return None
        return self.entries[index - self.base_index - 1].term

    def apply(self, write: Write) -> None:
        if write.hard_state:
            self.hard_state = write.hard_state
        if write.snapshot:
            self.base = write.snapshot
            self.entries.clear()
        if write.entries:
            first = write.entries[0].index
            assert self.base_index < first <= self.last_index + 1, "a write leaves a gap"
            del self.entries[first - self.base_index - 1 :]
            self.entries += write.entries
        if write.compact:
            assert self.term_at(write.compact.index) == write.compact.term
            del self.entries[: write.compact.index - self.base_index]
            self.base = write.compact

    def whole_log(self) -> Log:
        log = Log(base=self.base)
        log.append(self.entries)
        return log
