"""The worker pool, with jobs that finish, hang or die, and workers that cannot start."""

import os
import time
from collections.abc import Iterator
from functools import partial

import pytest

from tests.simulation.pool import Aborted, outcomes

pytestmark = pytest.mark.realtime

LIMIT_SECONDS = 3.0
NEVER_SECONDS = 3600.0


def half(number: int) -> int:
    """Hang for 2, and kill the process for 3."""
    if number == 2:
        time.sleep(NEVER_SECONDS)
    if number == 3:
        os._exit(7)
    return number // 2


def test_every_job_has_its_outcome() -> None:
    got = dict(outcomes(half, range(10, 30), processes=2, limit_seconds=NEVER_SECONDS))
    assert got == {number: number // 2 for number in range(10, 30)}


def test_a_job_that_hangs_or_dies_is_aborted_and_the_others_continue() -> None:
    got = dict(outcomes(half, range(8), processes=2, limit_seconds=LIMIT_SECONDS))
    assert got == {
        **{number: number // 2 for number in (0, 1, 4, 5, 6, 7)},
        2: Aborted("it took too long and was cut"),
        3: Aborted("its process ended with exit code 7"),
    }


def compute_on_first_cpu(seconds: float) -> str:
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass
    return "done"


def test_waiting_for_a_cpu_does_not_count_against_the_limit() -> None:
    """Four jobs share one CPU, so each needs about twice its limit in real time."""
    got = outcomes(compute_on_first_cpu, [1.0] * 4, processes=4, limit_seconds=2.0)
    assert [outcome for _, outcome in got] == ["done"] * 4


def test_a_job_that_computes_for_ever_is_aborted() -> None:
    got = dict(outcomes(compute_on_first_cpu, [NEVER_SECONDS], processes=1, limit_seconds=0.5))
    assert got == {NEVER_SECONDS: Aborted("it took too long and was cut")}


def test_jobs_are_taken_one_by_one() -> None:
    """Neither the jobs nor the results of twenty thousand seeds are held in memory."""
    taken = 0

    def jobs() -> Iterator[int]:
        nonlocal taken
        for taken in range(1, 9):
            yield 10 * taken

    for ended, _ in enumerate(
        outcomes(half, jobs(), processes=2, limit_seconds=NEVER_SECONDS), start=1
    ):
        assert taken <= ended + 2


def test_a_process_that_does_not_start_is_an_error() -> None:
    with pytest.raises(RuntimeError, match="does not start"):
        list(outcomes(partial(second, _Unpicklable()), [1], processes=1, limit_seconds=1.0))


def second(_first: object, number: int) -> int:
    return number


class _Unpicklable:
    """An object that kills the process which unpickles it."""

    def __reduce__(self) -> tuple[object, ...]:
        return (os._exit, (9,))
