"""A short run of the fuzzer. `nox -s release -- fuzz` runs the long one.

Here Hypothesis drives the same mutations, so that it can shrink a failing input.
"""

from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.fuzz.mutation import mutated
from tests.fuzz.run import attack, input_of
from tests.fuzz.targets import TARGETS, Target

pytestmark = pytest.mark.release

EXAMPLES = 150
INPUTS = 1500


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_hypothesis_finds_nothing(target: Target) -> None:
    seeds = target.seeds()
    random_bytes = st.randoms(use_true_random=False).map(lambda random: mutated(seeds, random))

    @settings(max_examples=EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck))
    @given(random_bytes)
    def attempt(data: bytes) -> None:
        target.run(data)

    attempt()


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_a_short_session_finds_nothing(target: Target) -> None:
    count = INPUTS * target.weight // 20
    assert attack(target, seed=0, first=0, count=count) == ""


@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_valid_inputs_are_among_the_inputs(target: Target) -> None:
    """Otherwise all inputs could be refused at their first byte, and test nothing else."""
    inputs = {input_of(target, 0, number) for number in range(400)}
    assert any(seed in inputs for seed in target.seeds())
    for seed in target.seeds():
        target.run(seed)


def test_a_failure_is_reported_with_the_command_that_repeats_it() -> None:
    def run(data: bytes) -> None:
        if b"\xff" in data:
            raise KeyError("a mistake")

    target = Target("planted", lambda: (b"abc",), run, 1)
    report = attack(target, seed=4, first=0, count=1000)
    assert "KeyError: 'a mistake'" in report
    number = int(report.split("--first ")[1].split()[0])
    with pytest.raises(KeyError):
        run(input_of(target, 4, number))


def test_mutations_depend_on_their_seed_alone() -> None:
    seeds = (b"one", b"two")
    assert mutated(seeds, Random(3)) == mutated(seeds, Random(3))
