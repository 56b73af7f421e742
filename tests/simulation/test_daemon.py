"""Runs a few seeds of the daemon simulator, and checks that they are deterministic."""

import math
from collections import Counter
from itertools import count, islice

import pytest

from nefia.state.commands import RecordEvent
from tests.simulation.daemon_scenario import draw
from tests.simulation.daemon_simulator import simulate
from tests.simulation.jobs import unequal_under_hash_seeds
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

BATCHES, SEEDS_PER_BATCH, SECONDS = 4, 3, 20.0
WORKER_SEEDS = 3


# The landing check has the quickest batch.
@pytest.mark.parametrize("batch", mostly_for_release([1, 0, *range(2, BATCHES)], landing=1))
def test_all_properties_hold(batch: int) -> None:
    counts: Counter[str] = Counter()
    seeds = (seed for seed in count(batch, BATCHES) if not draw(seed, SECONDS).workers)
    for done, seed in enumerate(islice(seeds, 2 * SEEDS_PER_BATCH)):
        # A seed that corrupts too many logs for any repair ends unjudged, and another replaces it.
        if done - counts["clusters left with too few whole logs"] == SEEDS_PER_BATCH:
            break
        report = simulate(seed, SECONDS)
        counts += report.counts
        replay = f"--kind daemon --seed {seed} --seconds {SECONDS:g} --transcript"
        assert not report.violation, (
            f"{report.violation}\nreplay: python -m tests.simulation.run {replay}"
        )
    # A cluster in which nothing happens would pass trivially.
    assert counts["elections won"] > SEEDS_PER_BATCH
    assert counts["entries committed"] > 60
    assert counts["operations judged"] > 120
    assert counts["histories linearizable"] > SEEDS_PER_BATCH


@pytest.mark.release
def test_workers_keep_the_tasks_that_they_have_read() -> None:
    counts: Counter[str] = Counter()
    with_workers = (seed for seed in count() if draw(seed, SECONDS).workers)
    for seed in islice(with_workers, WORKER_SEEDS):
        report = simulate(seed, SECONDS)
        assert not report.violation, f"seed {seed}: {report.violation}"
        counts += report.counts
    assert counts["connections closed without an answer"] > 20
    assert counts["leases checked"] > 20


@pytest.mark.release
def test_a_seed_is_deterministic_under_any_hash_seed() -> None:
    assert unequal_under_hash_seeds("daemon", [1, 8]) == []


@pytest.mark.release
def test_the_state_does_not_depend_on_wall_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The trace includes the state's digest after each entry.

    Only the reports of wall clocks are disabled: the times in the event history, and the warning
    about clock skew.
    """
    monkeypatch.setattr("nefia.node.monitors.clock_skew.MAX_CLOCK_DIFFERENCE_MS", math.inf)
    monkeypatch.setattr(
        "nefia.node.history.RecordEvent",
        lambda **fields: RecordEvent(**fields | {"utc_ms": 0}),
    )
    seconds = 15.0
    seed = next(s for s in range(100) if dict(draw(s, seconds).faults).get("wall_jump", 99.0) < 5)
    jumping = simulate(seed, seconds)
    assert jumping.counts["fault wall_jump"]
    assert simulate(seed, seconds, wall_jumps=False).trace_hash == jumping.trace_hash


@pytest.mark.release
def test_another_seed_is_another_history() -> None:
    assert simulate(1, 3.0).trace_hash != simulate(2, 3.0).trace_hash
