"""The notices about tasks that have failed, or have not run."""

from __future__ import annotations

import shlex

from nefia.api.fields import Public
from nefia.api.remarks.faults import rough_duration
from nefia.api.remarks.remark import Notice


class TasksDead(Notice, tag="tasks_dead"):
    """A task has failed its last attempt, and no later task for its queue and host has succeeded.
    It is a notice, so that it blocks no rolling restart."""

    headline = "a task in the queue {queue} has failed its last attempt"
    remedy = (
        "Read the task's output with `nefia queue show ID`, and repair the cause. If its lease has "
        "expired, check whether it has done its work all the same. Then run `nefia queue retry "
        "ID`. If the task is no longer needed, run `nefia queue remove ID` instead."
    )
    advice = "nefia queue show {task} prints its output"
    alerts = True
    scope = "cluster"
    is_replicated = True
    subject_fields = ("queue",)
    lasts_seconds = 0.0
    queue: Public[str]
    task: int
    """The id of the newest such task."""
    host: Public[str]
    """Its host. Empty if it was for any worker."""
    other_hosts: int
    """How many other hosts have such a task in this queue."""
    expires_in_seconds: int
    """When the retention of the last of these tasks ends, and with it this notice."""

    def fact(self) -> str:
        task = _named(self.task, self.host, self.queue)
        return f"{task} has failed its last attempt{_likewise(self.other_hosts)}"

    def has_lapsed(self, age_seconds: float) -> bool:
        return age_seconds >= self.expires_in_seconds

    def has_spread(self, former: TasksDead) -> bool:
        """Only the newest task's host is known, so among several hosts any new death counts."""
        is_same_single_host = self.host == former.host and not self.other_hosts
        has_new_death = self.task > former.task or self.other_hosts > former.other_hosts
        return has_new_death and not is_same_single_host

    def first_step(self) -> str:
        return f"Read its output with nefia queue show {self.task}."


class JobFailed(TasksDead, tag="job_failed"):
    """The last run of a scheduled job has ended with an exit code other than 0. Its task is `done`
    all the same, because of the worker's `--retry-on` or `--ssh`."""

    headline = "the scheduled job {queue} has failed"
    remedy = (
        "Read the task's output with `nefia queue show ID`, and repair the cause. Then run "
        "`nefia queue retry --failed ID`, or wait for the next period."
    )
    exit_code: int
    """That of the task."""

    def fact(self) -> str:
        task = _named(self.task, self.host, self.queue)
        failed = f"has failed (exit code {self.exit_code})"
        return f"the scheduled {task} {failed}{_likewise(self.other_hosts)}"


class JobNotRun(Notice, tag="job_not_run"):
    """No worker has claimed the tasks of a scheduled job for ten minutes, or for three periods."""

    headline = "the scheduled job {queue} does not run"
    remedy = (
        "Check with `nefia service list` that its worker runs, and that the worker and the timer "
        "spell the queue alike. If the timer has filled a wrong queue, delete those tasks with "
        "`nefia queue remove --queue NAME --state pending`."
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    subject_fields = ("queue",)
    queue: Public[str]
    task: int
    """The id of the oldest task that waits."""
    host: Public[str]
    """Its host. Empty if it is for any worker."""
    other_hosts: int
    """How many other hosts have such a task in this queue."""
    waited_ms: int
    """For how long the job has been due."""

    def fact(self) -> str:
        task = _named(self.task, self.host, self.queue)
        return (
            f"a scheduled job has been due for {rough_duration(self.waited_ms)}: {task} has waited "
            f"in vain for a worker{_likewise(self.other_hosts)}"
        )

    def has_spread(self, former: JobNotRun) -> bool:
        return self.other_hosts > former.other_hosts


def _named(task: int, host: str, queue: str) -> str:
    for_host = f" for {host}" if host else ""
    return f"task {task}{for_host} in the queue {shlex.quote(queue)}"


def _likewise(other_hosts: int) -> str:
    hosts = "1 other host" if other_hosts == 1 else f"{other_hosts} other hosts"
    return f", and so have tasks for {hosts}" if other_hosts else ""
