"""Many failovers of each kind, in which two services never run at once."""

import statistics

import pytest

from tests.end_to_end.failover_mutants import MUTANTS, violation
from tests.end_to_end.failovers import KINDS, staged
from tests.lab.hosts import TOOLS, needs
from tests.lab.profiles import FAST_PROFILE

pytestmark = needs(*TOOLS, "strace")


def fail_over(workdir, name, raft, count):
    with staged(workdir, KINDS[name], raft) as scene:
        failovers = [scene.fail_over(KINDS[name]) for _ in range(count)]
    gaps = [each.gap for each in failovers]
    afters = [each.after for each in failovers]
    for title, seconds in (("gap", gaps), ("from the fault", afters)):
        print(f"{name}, {title}: {statistics.median(seconds):.3f} s, at worst {max(seconds):.3f} s")


@pytest.mark.parametrize("name", KINDS)
def test_no_overlap_with_the_default_timeouts(workdir, sized, name):
    fail_over(workdir, name, {}, sized(1, 4, 100))


@pytest.mark.parametrize("name", ["kill", "freeze", "cut", "freeze_stubborn"])
def test_no_overlap_with_the_fast_profile(workdir, sized, name):
    fail_over(workdir, name, FAST_PROFILE, sized(1, 4, 20))


@pytest.mark.executes
@pytest.mark.parametrize("name", MUTANTS)
def test_each_mutant_causes_an_overlap(workdir, name):
    assert violation(workdir, MUTANTS[name]), "no two services have run at once"
