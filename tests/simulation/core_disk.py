"""One node's disk in the core simulator, with the corruption that it can suffer."""

from random import Random

from attrs import define, evolve, field, frozen

from nefia.raft.effects import Write
from nefia.raft.entries import Amnesia, Corruption, Entry, EntryId, Gap, HardState, SnapshotMeta
from nefia.raft.log import Log
from nefia.raft.repair import record_corruption
from tests.raft.disk import Disk

SNAPSHOTS_KEPT = 2


@frozen
class StateSnapshot:
    """A snapshot of the state machine. `digest` stands for the state itself."""

    meta: SnapshotMeta
    digest: int


@define
class SimulatedDisk(Disk):
    """A disk with snapshots and faults.

    * `snapshots`: the newest is last.
    * `staged`: snapshots that were received but are not installed yet.
    * `corruption`: the corruption that the next start will find.
    * `behind`: the entries that are still readable after a gap, until others are written.
    * `had`: index to term of all entries that the disk held before its last corruption.
    """

    snapshots: list[StateSnapshot] = field(factory=list)
    staged: dict[tuple[int, int], StateSnapshot] = field(factory=dict)
    writing: Write | None = None
    hung_until: float = 0.0
    slow_until: float = 0.0
    fails_next: bool = False
    corruption: Corruption | None = None
    behind: list[Entry] = field(factory=list)
    had: dict[int, int] = field(factory=dict)

    def apply(self, write: Write) -> None:
        """Make all of `write` durable atomically."""
        if write.snapshot or write.entries:
            self.behind.clear()
        super().apply(write)

    def read(self, first: int, last: int, limit: int) -> tuple[Entry, ...]:
        if not self.base_index < first <= self.last_index:
            return ()
        start = first - self.base_index - 1
        return tuple(self.entries[start : start + min(limit, last - first + 1)])

    def keep_snapshot(self, snapshot: StateSnapshot) -> None:
        self.snapshots = sorted([*self.snapshots, snapshot], key=lambda s: s.meta.index)
        del self.snapshots[:-SNAPSHOTS_KEPT]

    # Corruption, and how a start handles it.

    @property
    def is_intact(self) -> bool:
        return self.corruption is None and self.hard_state.repair is None

    @property
    def has_amnesia(self) -> bool:
        return self.hard_state.repair is not None and self.hard_state.repair.has_amnesia

    def lose_entries(self, random: Random) -> None:
        """Lose a suffix of the log. The term, the vote and the log's former end stay known."""
        position = EntryId(self.term_at(self.last_index) or 0, self.last_index)
        lost = self._cut(random)
        if lost and random.random() < 0.7:
            self.behind = lost[random.randrange(len(lost)) :]
        behind = EntryId(self.behind[0].term, self.behind[0].index) if self.behind else position
        if isinstance(self.corruption, Amnesia):
            return
        if isinstance(self.corruption, Gap):
            position = max(position, self.corruption.end)
        self.corruption = Gap(self.last_index + 1, position, behind)

    def forget(self, random: Random) -> None:
        """Cause amnesia: the term, vote and tenure go back, and the log is cut anywhere."""
        term = self.hard_state.term
        self._cut(random)
        term = random.randint(self.term_at(self.last_index) or 0, term)
        self.hard_state = HardState(term)
        self.corruption = Amnesia("simulated")

    def _cut(self, random: Random) -> list[Entry]:
        """Remove a suffix of the log and return it, or remove the whole log and all snapshots."""
        self.had |= {entry.index: entry.term for entry in self.entries}
        if self.base:
            self.had[self.base.index] = self.base.term
        self.behind.clear()
        if self.base and random.random() < 0.3:
            self.base = None
            self.snapshots.clear()
            self.entries.clear()
            return []
        keep = random.randint(0, len(self.entries))
        lost = self.entries[keep:]
        del self.entries[keep:]
        return lost

    def fill(self, peer: SimulatedDisk) -> bool:
        """Copy the missing entries from a peer that has a matching entry after the gap."""
        if not self.behind:
            return False
        for position, entry in reversed(list(enumerate(self.behind))):
            first = self.last_index + 1
            if peer.term_at(entry.index) == entry.term and peer.base_index < first:
                missing = peer.read(first, entry.index, entry.index)
                self.entries += [*missing, *self.behind[position + 1 :]]
                self.behind.clear()
                return True
        return False

    def load(self, random: Random) -> tuple[Log, StateSnapshot | None]:
        """Return the log as a store would load it, and the initial state.

        A snapshot may be newer than the log, if its entries were committed but not yet durable on
        this node. The log then restarts after the snapshot.
        """
        if self.corruption:
            last_term = self.term_at(self.last_index) or 0
            generation = random.getrandbits(53) | 1
            self.hard_state = record_corruption(
                self.hard_state, self.corruption, last_term, generation
            )
            self.corruption = None
        newest = self.snapshots[-1] if self.snapshots else None
        if newest and newest.meta.index >= self.base_index:
            meta = newest.meta
            if self.term_at(meta.index) != meta.term:
                # The term may not be durable yet either. In that case the node has not voted in it.
                newer = meta.term > self.hard_state.term
                hard_state = evolve(self.hard_state, term=meta.term, vote=None) if newer else None
                self.apply(Write(sequence=0, hard_state=hard_state, snapshot=meta))
        tail = self.entries[-random.randint(1, 50) :]
        starts = [
            (entry.index, entry.term)
            for entry in self.entries
            if entry.index == self.base_index + 1 or entry.term != self.term_at(entry.index - 1)
        ]
        log = Log(
            base=self.base,
            last_index=self.last_index,
            term_starts=starts,
            configurations=[
                (entry.index, entry.payload)
                for entry in self.entries
                if entry.payload is not None and not isinstance(entry.payload, bytes)
            ],
            tail=tail,
        )
        return log, newest
