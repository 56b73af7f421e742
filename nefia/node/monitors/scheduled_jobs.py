"""Reports the scheduled jobs that no worker runs, and those whose last run has failed.

A *job* is a queue and a host that get one task each *period*, from a service's `schedule` or from
`nefia queue push --period`. Nobody looks at those tasks, so a failure would go unnoticed.

Other tasks are not reported. They may wait on purpose, and their exit codes go to whoever has
pushed them.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from nefia.api.history import ConditionEnded
from nefia.api.remarks.tasks import JobFailed, JobNotRun
from nefia.base.clock import NodeClock
from nefia.node.monitors.dead_tasks import MAX_QUEUES
from nefia.node.replication.replica import Replica
from nefia.state.cluster.conditions import change_of
from nefia.state.machine import Machine
from nefia.state.queue.facts import exit_code_of, has_failed, is_scheduled
from nefia.state.queue.schedules import Backlog, Job

OVERDUE_MS = 600_000
"""A period's task may wait this long for its worker, as during a reboot."""
MANY_PERIODS = 3
MANY_OVERDUE_MS = 20_000
"""The shorter limit once `MANY_PERIODS` have not run. It still leaves time for a failover."""


class _Run(NamedTuple):
    task: int
    exit_code: int
    expiry_ms: int


class ScheduledJobs:
    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock
        self._read_at = -1
        """The applied index at which the jobs were read."""
        self._jobs: list[Job] = []
        self._last_runs: dict[tuple[str, str], _Run] = {}
        """By queue and host."""
        self._newest_line = 0
        self._failing: set[str] = set()
        """The queues for which the history has the beginning of a `job_failed`, but no end."""
        self._made_good: dict[str, tuple[int, int]] = {}
        """For each queue, the failed task of the last `job_failed` that has ended, and when the
        notice ended. The successful task may expire first, and the notice must not return then."""

    def notices(self) -> Iterator[JobNotRun | JobFailed]:
        applier = self._replica.applier
        if applier.failure is None and applier.machine.applied_index != self._read_at:
            self._read(applier.machine)
        now_ms = self._replica.cluster_ms(self._clock.now())
        yield from self._not_run(now_ms)
        yield from self._failed(now_ms)

    def _read(self, machine: Machine) -> None:
        self._read_at = machine.applied_index
        self._read_history(machine)
        self._jobs = machine.scheduled_jobs()
        runs = {(job.queue, job.host): self._last_run(job, machine) for job in self._jobs}
        self._last_runs = {key: run for key, run in runs.items() if run}

    def _read_history(self, machine: Machine) -> None:
        for line in machine.history_after(self._newest_line):
            self._newest_line = line.number
            change = change_of(line)
            failed = change.condition.read(JobFailed) if change else None
            if failed and isinstance(change, ConditionEnded):
                self._failing.discard(failed.queue)
                self._made_good[failed.queue] = failed.task, line.time_ms
            elif failed:
                self._failing.add(failed.queue)

    def _last_run(self, job: Job, machine: Machine) -> _Run | None:
        """Return the job's newest finished run, unless it is a failure that was made good."""
        task = job.last_done
        if task is None:
            return None
        made_good_task, made_good_ms = self._made_good.get(job.queue, (0, 0))
        if task.number <= made_good_task and task.finished_ms <= made_good_ms:
            return None
        if not (is_scheduled(task) or job.queue in self._failing):
            return None  # A task that was pushed by hand counts only as an attempt to repair.
        exit_code = exit_code_of(task) if has_failed(task) else 0
        return _Run(task.number, exit_code, machine.expiry_ms_of(task))

    def _not_run(self, now_ms: int) -> Iterator[JobNotRun]:
        by_queue: dict[str, list[tuple[Backlog, str]]] = defaultdict(list)
        for job in self._jobs:
            if job.backlog and _is_overdue(job.backlog, now_ms):
                by_queue[job.queue].append((job.backlog, job.host))
        for queue, waiting in sorted(by_queue.items())[:MAX_QUEUES]:
            backlog, host = min(waiting, key=lambda each: each[0].task)
            yield JobNotRun(queue, backlog.task, host, len(waiting) - 1, now_ms - backlog.since_ms)

    def _failed(self, now_ms: int) -> Iterator[JobFailed]:
        by_queue: dict[str, list[tuple[_Run, str]]] = defaultdict(list)
        for (queue, host), run in self._last_runs.items():
            if run.exit_code:
                by_queue[queue].append((run, host))
        for queue, failed in sorted(by_queue.items())[:MAX_QUEUES]:
            run, host = max(failed)
            left_ms = max(each.expiry_ms for each, _ in failed) - now_ms
            yield JobFailed(queue, run.task, host, len(failed) - 1, left_ms // 1000, run.exit_code)


def _is_overdue(backlog: Backlog, now_ms: int) -> bool:
    limit_ms = MANY_OVERDUE_MS if backlog.periods >= MANY_PERIODS else OVERDUE_MS
    return now_ms >= backlog.since_ms + limit_ms
