"""Plain pushes of one entry are performed together, with the results that each gives alone."""

from __future__ import annotations

from random import Random

import pytest

from nefia.state import commands as c
from nefia.state.machine import CommandFailed, Machine
from nefia.state.queue import tasks
from nefia.state.records import Refusal

MIB = 2**20
CLAIM = c.ClaimTasks("w", "", "", 1000, 200)


def random_task(random, **fields):
    return c.NewTask(
        b'"%b"' % (b"x" * random.choice([0, 300, 9000])),
        queue=random.choice(["a", "a", "b"]),
        host=random.choice(["", "", "h"]),
        priority=random.choice([0, 0, 5]),
        delay_ms=random.choice([0, 0, 1500]),
        **fields,
    )


def random_entry(random, now):
    """Return plain pushes, among which there is sometimes one change of another kind."""
    count = random.choice([2, 5, 70])
    changes = [c.Change(now, "", c.PushTasks((random_task(random),))) for _ in range(count)]
    others = [
        c.Change(now, "", CLAIM),
        c.Change(now, random.choice("xy"), c.PushTasks((c.NewTask(b"1"),))),
        c.Change(now, "", c.PushTasks((random_task(random, key="k"),))),
        c.Change(now, "", c.PushTasks((random_task(random), random_task(random)))),
        c.Change(now + 1200, "", c.PushTasks((random_task(random),))),
    ]
    if random.random() < 0.5:
        changes.insert(random.randint(0, count), random.choice(others))
    return changes


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("bound", ["none", "state limit", "fixed bound"])
def test_the_results_are_those_of_single_pushes(seed, bound, monkeypatch):
    random, together, alone = Random(seed), Machine(), Machine()
    alone._push_together = lambda changes: []
    taken, perform = [], together._push_together
    together._push_together = lambda changes: taken.append(perform(changes)) or taken[-1]
    if bound == "fixed bound":
        monkeypatch.setattr(tasks, "MAX_TASKS_BYTES", 5 * MIB)
    first = c.SetStateLimit(8 * MIB) if bound == "state limit" else c.AdvanceTime()
    changes, refused = [c.Change(0, "", first)], False
    for index in range(1, 80):
        outcomes = together.apply(index, changes)
        assert outcomes == alone.apply(index, changes)
        assert together.digest() == alone.digest()
        assert together.budget.usage() == alone.budget.usage()
        assert together.queue_stats() == alone.queue_stats()
        refused |= any(isinstance(each, Refusal) for each in outcomes)
        changes = random_entry(random, together.time_ms + random.choice([0, 1, 700]))
    assert any(taken)
    assert refused == (bound != "none")
    assert Machine.from_records(together.snapshot_records()).digest() == together.digest()


def test_leases_keep_expiring_between_pushes_while_many_are_overdue():
    together, alone = Machine(), Machine()
    alone._push_together = lambda changes: []
    push = c.PushTasks((c.NewTask(b"1"),))
    entries = [[c.Change(0, "", push)] * 4000, [c.Change(0, "", CLAIM)] * 20]
    for index, changes in enumerate([*entries, [c.Change(2000, "", push)] * 3], 1):
        assert together.apply(index, changes) == alone.apply(index, changes)
    assert together.digest() == alone.digest()
    assert 0 < together.queue_stats()["default"].leased < 4000


def test_a_push_that_fails_is_found_at_its_own_position(monkeypatch):
    def intern(name):
        assert name != "poison"
        return name

    monkeypatch.setattr(tasks, "intern", intern)
    names = ["a"] * 8 + ["poison", "a"]
    machine = Machine()
    with pytest.raises(CommandFailed) as failed:
        machine.apply(1, [c.Change(0, "", c.PushTasks((c.NewTask(b"1", n),))) for n in names])
    assert failed.value.position == 8
