"""Random writes to a log."""

from random import Random

from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.storage.interface import Stored
from tests.storage.corruption import VOTERS


def entries(random: Random, first: int, last: int, term: int) -> tuple[Entry, ...]:
    sizes = (20, 400, 3000)
    return tuple(
        Entry(index, term, random.randbytes(random.choice(sizes)))
        for index in range(first, last + 1)
    )


def next_write(random: Random, stored: Stored, sequence: int) -> Write:
    """Return a random append (sometimes large, with a vote or overwriting), compaction or
    snapshot.
    """
    term, last = stored.hard_state.term + 1, stored.last_index
    match random.randrange(10):
        case 0 if last > stored.first_index + 2:
            base = random.randrange(stored.first_index, last)
            held = stored.tail[base - stored.first_index]
            return Write(sequence, compact=SnapshotMeta(base, held.term, VOTERS, 1))
        case 1:
            place = SnapshotMeta(last + 5, term, VOTERS, 1)
            behind = entries(random, last + 6, last + 5 + random.randrange(3), term)
            return Write(sequence, HardState(term), behind, snapshot=place)
        case 2 | 3:
            first = random.randint(max(stored.first_index, last - 2), last + 1)
            hard_state = HardState(term, "node-2", 900)
            return Write(sequence, hard_state, entries(random, first, first + 3, term))
        case 4:
            return Write(sequence, HardState(term, "node-1"))
        case kind:
            many = 40 if kind == 5 else 1  # Forty of them take more than a segment.
            last_term = max(1, stored.hard_state.term)
            return Write(sequence, None, entries(random, last + 1, last + many, last_term))
