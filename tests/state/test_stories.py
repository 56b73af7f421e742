"""A log gives the same state in every version, however its changes are split into entries.

`python -m tests.state.test_stories` (from the project's root) regenerates the expected values,
which only a deliberate change of the state machine calls for: nodes of two versions would differ.
"""

from hashlib import blake2b
from itertools import islice

import msgspec
import pytest
from attrs import define, evolve, field

from nefia.state import deduplication, sessions, tables
from nefia.state.codec import RECORDS
from nefia.state.commands import Change
from nefia.state.levels import trimmed
from nefia.state.machine import Machine
from nefia.state.queue import expiry
from nefia.state.records import Counters, Outcome, Record, TaskState
from nefia.state.watch_events import WatchEvent
from tests import ROOT
from tests.state.story import QUEUES, told

pytestmark = pytest.mark.slow

FIXTURE = ROOT / "fixtures" / "state" / "stories.txt"
SEEDS = range(6)
CHANGES = 2_000

_encode = msgspec.msgpack.Encoder().encode


def recorded(seed: int) -> str:
    """Return a line with the seed, the digest, and a hash of all outcomes and the snapshot."""
    _, outcomes, machine = told(seed, CHANGES)
    parts = [_encode(trimmed(outcome)) for outcome in outcomes]
    parts += [RECORDS.encode(record) for _, record in machine.snapshot_records()]
    return f"{seed} {machine.digest()} {blake2b(b''.join(parts), digest_size=16).hexdigest()}"


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("seed", SEEDS)
def test_the_results_equal_the_recorded_ones(seed: int) -> None:
    assert recorded(seed) == FIXTURE.read_text().splitlines()[seed]


@define
class Seen:
    """All observable results of changes in entries of one size, except the entries themselves."""

    outcomes: list[Outcome] = field(factory=list)
    happenings: list[WatchEvent] = field(factory=list)
    records: list[Record] = field(factory=list)
    derived: list[object] = field(factory=list)

    @classmethod
    def of(cls, changes: list[Change], size: int) -> Seen:
        seen, machine = cls(), Machine()
        machine.watch(seen.happenings.append)
        remaining = iter(changes)
        while entry := list(islice(remaining, size)):
            seen.outcomes += machine.apply(machine.applied_index + 1, entry)
        for _, record in machine.snapshot_records():
            if isinstance(record, Counters):
                record = evolve(record, applied_index=0)
            seen.records.append(record)
        seen.derived = [machine.queue_stats(), machine.next_expiry_ms(), machine.list_sessions()]
        for name in QUEUES:
            seen.derived += [machine.queue_rates(name), machine.next_ready_ms(name)]
            seen.derived += [machine.list_tasks(name, state) for state in TaskState]
        restored = Machine.from_records(machine.snapshot_records())
        assert restored.digest() == machine.digest()
        assert restored.queue_stats() == machine.queue_stats()
        return seen


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("expiries", [1, 1_000])
def test_entries_may_be_cut_anywhere(expiries: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Consecutive pushes in one entry are inserted together, which must not change the result."""
    for module in (expiry, deduplication, sessions):
        monkeypatch.setattr(module, "MAX_EXPIRIES_PER_APPLY", expiries)
    for seed in SEEDS:
        monkeypatch.setattr(tables, "MAX_UNHASHED_RECORDS", 10**seed)
        changes, outcomes, _ = told(seed, CHANGES // 2)
        alone = Seen.of(changes, 1)
        assert alone.outcomes == outcomes
        assert Seen.of(changes, 7) == alone
        assert Seen.of(changes, CHANGES) == alone


if __name__ == "__main__":
    FIXTURE.parent.mkdir(exist_ok=True)
    FIXTURE.write_text("".join(f"{recorded(seed)}\n" for seed in SEEDS))
