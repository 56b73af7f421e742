"""The notices about tasks that have failed, or have not run."""

import shlex
from typing import Self

from nefia.api.fields import Public
from nefia.api.remarks.faults import rough_duration
from nefia.api.remarks.remark import Notice


class _TasksFailed(Notice):
    """The tasks of one queue that have failed. It is a notice, so that it blocks no restart."""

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
    expires_in_seconds: int | None
    """When the retention of the last of these tasks ends, and with it this notice. Null if they
    outlast their retention."""

    def has_lapsed(self, age_seconds: float) -> bool:
        return self.expires_in_seconds is not None and age_seconds >= self.expires_in_seconds

    def has_spread(self, former: Self) -> bool:
        """Only the newest task is known, so among several hosts any new failure counts."""
        has_new_failure = self.task > former.task or self.other_hosts > former.other_hosts
        return has_new_failure and not self._is_same_job(former)

    def _is_same_job(self, former: Self) -> bool:
        return self.host == former.host and not self.other_hosts


class TasksDead(_TasksFailed, tag="tasks_dead"):
    """A task has failed its last attempt, and no later task of its schedule, or with its payload,
    has succeeded. It is a notice, so that it blocks no rolling restart."""

    headline = "a task in the queue {queue} has failed its last attempt"
    step = (
        "read its output with `nefia queue show {task}`, and repair the cause. If its lease has "
        "expired, check whether it has done its work all the same. Then run `nefia queue retry "
        "{task}`. If the task is no longer needed, run `nefia queue remove {task}` instead"
    )
    other_tasks: int = 0
    """How many other such tasks this queue has."""
    schedule: str = ""
    """The key of the newest such task without its period. Empty unless it is a scheduled job's."""

    def fact(self) -> str:
        task = _named(self.task, self.host, self.queue)
        others = _likewise(self.other_hosts)
        if self.other_tasks > self.other_hosts:
            verb = "has" if self.other_tasks == 1 else "have"
            others = f", and so {verb} {self.other_tasks} more"
        return f"{task} has failed its last attempt{others}"

    def _is_same_job(self, former: Self) -> bool:
        is_same_schedule = bool(self.schedule) and self.schedule == former.schedule
        return is_same_schedule and super()._is_same_job(former)


class DeadTasksDropped(Notice, tag="dead_tasks_dropped"):
    """The oldest dead tasks were deleted although their work is undone. Past their retention, dead
    tasks may take only an eighth of `state_limit`."""

    says = "dead tasks were deleted for lack of room, and their work is undone: {tasks} in all"
    step = (
        "find the queue whose tasks keep dying with `nefia queue stats`, and repair the cause. "
        "Retry the dead tasks that are still needed. If the others are not, run `nefia queue "
        "remove --state dead`, which also ends this notice"
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    lasts_seconds = 0.0
    tasks: int
    """How many were deleted since that command was last run."""

    def has_spread(self, former: DeadTasksDropped) -> bool:
        return self.tasks > former.tasks


class JobFailed(_TasksFailed, tag="job_failed"):
    """The last run of a scheduled job has ended with an exit code other than 0. Its task is `done`
    all the same, because of the worker's `--retry-on` or `--ssh`."""

    headline = "the scheduled job {queue} has failed"
    step = (
        "read its output with `nefia queue show {task}`, and repair the cause. Then run `nefia "
        "queue retry --failed {task}`, or wait for the next period"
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
    step = (
        "check with `nefia service list` that its service runs. If a timer pushes its tasks, check "
        "that the worker and the timer spell the queue alike. If the timer has filled a wrong "
        "queue, delete those tasks with `nefia queue remove --queue {queue:sh} --state pending`"
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    subject_fields = ("queue",)
    follows_from = ("service_down",)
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


class JobMissed(Notice, tag="job_missed"):
    """A service with a `schedule` has missed runs, because the cluster was down, the service was
    stopped, or an earlier run took too long. Only the newest run is made up for. The notice ends an
    hour after the last one."""

    headline = "the scheduled job {queue} has missed a run"
    step = (
        "see with `nefia service list` whether it runs again, and with `nefia cluster history` "
        "what has held it up. If its runs take longer than the time between them, widen its "
        "`schedule`"
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    subject_fields = ("queue",)
    lasts_seconds = 0.0
    queue: Public[str]
    """The service's name, which is also its queue."""
    runs: int
    """How many runs it has missed. At most 1000 are counted for one outage."""
    expires_in_seconds: int
    """When this notice ends."""

    def fact(self) -> str:
        runs = "1 run" if self.runs == 1 else f"{self.runs} runs"
        return f"the scheduled job {self.queue} has missed {runs}"

    def has_lapsed(self, age_seconds: float) -> bool:
        return age_seconds >= self.expires_in_seconds


class ScheduleHeldUp(Notice, tag="schedule_held_up"):
    """The leader cannot push the runs of a service with a `schedule`: the members' clocks are more
    than a minute apart, the state is full, or a member runs nefia 0.10. The newest run is made up
    for once that has ended."""

    says = "the runs of the scheduled job {queue} cannot start: {reason}"
    headline = "the scheduled job {queue} cannot start"
    step = (
        "if the members disagree on the time, synchronize their clocks with NTP. Otherwise make "
        "room in the state, or finish the upgrade"
    )
    alerts = True
    scope = "cluster"
    subject_fields = ("queue",)
    lasts_seconds = 60.0
    queue: Public[str]
    """The service's name, which is also its queue."""
    reason: str
    """Why the leader cannot push them."""


class QueueNotServed(Notice, tag="queue_not_served"):
    """A queue's first task has been ready for five minutes, and no worker has had it, or a task
    ahead of it. A wait behind a task that is within its time limit, or behind a host's earlier
    command, does not count. It is a notice, so that it blocks no restart."""

    headline = "no worker serves the queue {queue}"
    step = (
        "check with `nefia service list` that its worker runs, and that the worker and the "
        "producer spell the queue and the host alike. Restart a worker that hangs. If the state is "
        "full, make room, since claims wait for that. If the tasks are not needed, delete them "
        "with `nefia queue remove --queue {queue:sh} --state pending`"
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    subject_fields = ("queue",)
    follows_from = ("service_down",)
    queue: Public[str]
    task: int
    """The id of the first task that waits."""
    host: Public[str]
    """Its host. Empty if it is for any worker."""
    ready: int
    """How many tasks of the queue are ready."""
    waited_ms: int
    """For how long no worker has served that task, or one ahead of it."""

    def fact(self) -> str:
        task = _named(self.task, self.host, self.queue)
        others = f", where {self.ready} tasks are ready" if self.ready > 1 else ""
        return f"for {rough_duration(self.waited_ms)}, no worker has claimed {task}{others}"


class HostHeldUp(Notice, tag="host_held_up"):
    """A command of `nefia queue work --ssh` waits for a retry, and so do the later commands for its
    host, since they run in order. Other hosts go on."""

    headline = "a retry holds up a host in the queue {queue}"
    step = (
        "read the error with `nefia queue show {task}`, repair the cause, and run `nefia queue "
        "retry {task}` to resume at once. If the command is no longer needed, run `nefia "
        "queue cancel {task}`, and the later ones run"
    )
    scope = "cluster"
    is_replicated = True
    subject_fields = ("queue",)
    queue: Public[str]
    task: int
    """The id of the oldest such task."""
    host: Public[str]
    """Its host."""
    waiting: int
    """How many tasks are due behind it."""
    other_hosts: int
    """How many other hosts are held up in this queue."""

    def fact(self) -> str:
        task = _named(self.task, self.host, self.queue)
        later = "1 later task" if self.waiting == 1 else f"{self.waiting} later tasks"
        hosts = "1 other host" if self.other_hosts == 1 else f"{self.other_hosts} other hosts"
        others = f", and retries hold up {hosts}" if self.other_hosts else ""
        return f"{task} waits for a retry and holds up {later}{others}"


class CommandOverdue(Notice, tag="command_overdue"):
    """A command of `nefia queue work --ssh` has no result after an hour, or a minute after the
    worker's `--time-limit`. It still runs, or its host cannot be reached. The later commands for
    that host wait."""

    headline = "a command of the queue {queue} is overdue"
    step = (
        "read the task with `nefia queue show {task}`. If the command hangs, `nefia queue cancel "
        "{task}` stops it. If its host is gone for good, add `--abandon`. If such commands take "
        "that long, give the worker a `--time-limit`"
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    subject_fields = ("queue",)
    queue: Public[str]
    task: int
    """The id of the oldest such task."""
    host: Public[str]
    """Its host."""
    running_ms: int
    """How long ago its command has begun."""
    other_tasks: int
    """How many other commands are overdue in this queue."""

    def fact(self) -> str:
        task = _named(self.task, self.host, self.queue)
        others = f", and {self.other_tasks} more likewise" if self.other_tasks else ""
        return f"{task} has had no result for {rough_duration(self.running_ms)}{others}"


def _named(task: int, host: str, queue: str) -> str:
    for_host = f" for {host}" if host else ""
    return f"task {task}{for_host} in the queue {shlex.quote(queue)}"


def _likewise(other_hosts: int) -> str:
    hosts = "1 other host" if other_hosts == 1 else f"{other_hosts} other hosts"
    return f", and so have tasks for {hosts}" if other_hosts else ""
