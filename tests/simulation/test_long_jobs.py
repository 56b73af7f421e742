"""Runs a few seeds of `python -m tests.simulation.run --kind jobs`."""

from itertools import permutations
from random import Random

import pytest
import trio

from tests.simulation.jobs import Job, perform
from tests.simulation.long_jobs import LongJobs
from tests.simulation.process_trees import ProcessTree


def test_a_stop_ends_any_tree_and_spares_its_job():
    for seed in range(1000):
        tree = ProcessTree(Random(seed))
        drawn = str(tree)
        tree.terminate()
        tree.end_job()
        assert not tree.is_job_harmed, drawn
        assert not tree.members, drawn


@pytest.mark.release
@pytest.mark.parametrize("seed", range(8))
def test_services_are_looked_after_while_jobs_finish(seed):
    job = Job("jobs", seed, seconds=20)
    report = perform(job)
    assert not report.violation, f"{report.violation}\nreplay: {job.replay}"


@pytest.mark.release
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize(
    ("first", "second"), list(permutations(["_switch_over", "_exit", "_drain"], 2))
)
def test_two_planned_moves_that_await_one_job_cost_one_switchover(monkeypatch, first, second, seed):
    async def one_round(self):
        leader = await self.world.new_leader()
        for each in self._workers_of(leader):
            each.job_seconds = 1.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take, getattr(self, first), leader, 0)
            nursery.start_soon(self._take, getattr(self, second), leader, 0.3)
            await trio.sleep(3)
        assert self.world.leader != leader

    monkeypatch.setattr(LongJobs, "_round", one_round)
    assert not perform(Job("jobs", seed, seconds=1)).violation
