"""A pool of worker processes in which a job that hangs or dies affects no other job."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from multiprocessing import connection, get_context
from multiprocessing.connection import Connection

from attrs import frozen

from tests.processes import cpu_wait_seconds

START_LIMIT_SECONDS = 120.0
"""The time that a worker may take to start and import its modules."""

PROCESSES = get_context("spawn")
"""A forked process would keep its siblings' pipes open."""


@frozen
class Aborted:
    """The outcome of a job that produced no result."""

    reason: str


def outcomes[J, R](
    task: Callable[[J], R], jobs: Iterable[J], processes: int, limit_seconds: float
) -> Iterator[tuple[J, R | Aborted]]:
    """Yield each job with the result of `task`, in order of completion.

    Each process holds at most one job and one result. A job that takes longer than `limit_seconds`
    is aborted, and its process is replaced. Time in which it waits for a CPU does not count, so a
    busy machine fails no job. `task` and the jobs must be picklable. Raises RuntimeError if a
    process fails to start.
    """
    left = iter(jobs)
    workers = [_Worker(task) for _ in range(processes)]
    try:
        while busy := [worker for worker in workers if worker.deadline is not None]:
            for worker in _ended(busy):
                job, outcome = worker.job, worker.outcome()
                if isinstance(outcome, Aborted):
                    worker.end()
                    workers[workers.index(worker)] = _Worker(task)
                    if job is None:
                        raise RuntimeError(f"a worker does not start: {outcome.reason}")
                else:
                    worker.begin(next(left, None), limit_seconds)
                if job is not None:
                    assert outcome is not None
                    yield job, outcome
    finally:
        for worker in workers:
            worker.end()


class _Worker[J, R]:
    """A worker process. `job` is None while it starts, and `deadline` is None while it is idle."""

    def __init__(self, task: Callable[[J], R]) -> None:
        self.connection, far_end = PROCESSES.Pipe()
        self.job: J | None = None
        self._process = PROCESSES.Process(target=_work, args=(task, far_end), daemon=True)
        self._process.start()
        far_end.close()
        self._waited_seconds = 0.0
        self.deadline: float | None = self._clock() + START_LIMIT_SECONDS

    def _clock(self) -> float:
        """Return a time that stands still while the process waits for a CPU."""
        with suppress(OSError):  # Starting another process reaps this one, if it has died.
            self._waited_seconds = cpu_wait_seconds(self._process.pid)
        return time.monotonic() - self._waited_seconds

    def seconds_left(self) -> float:
        assert self.deadline is not None
        return max(0.0, self.deadline - self._clock())

    def begin(self, job: J | None, limit_seconds: float) -> None:
        self.job = job
        self.deadline = None
        if job is not None:
            self.connection.send(job)
            self.deadline = self._clock() + limit_seconds

    def outcome(self) -> R | Aborted | None:
        """Return the outcome of its job, or None if it has only just started."""
        if not self.connection.poll():
            return Aborted("it took too long and was cut")
        try:
            result: R | None = self.connection.recv()
        except EOFError:
            self._process.join()
            return Aborted(f"its process ended with exit code {self._process.exitcode}")
        return result

    def end(self) -> None:
        self._process.kill()
        self._process.join()
        self.connection.close()


def _ended[J, R](busy: list[_Worker[J, R]]) -> list[_Worker[J, R]]:
    """Wait for workers that have a result or are past their deadline, and return them."""
    timeout = min(worker.seconds_left() for worker in busy)
    ready = connection.wait([worker.connection for worker in busy], timeout)
    return [worker for worker in busy if worker.connection in ready or worker.seconds_left() == 0]


def _work[J, R](task: Callable[[J], R], to_parent: Connection) -> None:
    """The worker's main loop. It reports its start, then runs jobs until the pipe closes."""
    with suppress(EOFError, KeyboardInterrupt, BrokenPipeError):
        to_parent.send(None)
        while True:
            to_parent.send(task(to_parent.recv()))
