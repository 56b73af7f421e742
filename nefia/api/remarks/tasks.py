"""The notice about dead tasks."""

from __future__ import annotations

import shlex

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice


class TasksDead(Notice, tag="tasks_dead"):
    """A task has failed its last attempt, and no later task for its queue and host has succeeded.
    It is a notice, so that it blocks no rolling restart."""

    remedy = (
        "Read the task's output with `nefia queue show ID`, and repair the cause. Then run "
        "`nefia queue retry ID`, or `nefia queue remove ID` if the task is no longer needed. If "
        "its lease has expired, it may have done its work all the same, so check that first."
    )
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

    def __str__(self) -> str:
        host = f" for {self.host}" if self.host else ""
        more = "1 other host" if self.other_hosts == 1 else f"{self.other_hosts} other hosts"
        others = f", and so have tasks for {more}" if self.other_hosts else ""
        return (
            f"task {self.task}{host} in the queue {shlex.quote(self.queue)} has failed its last "
            f"attempt{others}; nefia queue show {self.task} prints its output"
        )

    def has_lapsed(self, age_seconds: float) -> bool:
        return age_seconds >= self.expires_in_seconds

    def has_spread(self, former: TasksDead) -> bool:
        """Only the newest task's host is known, so among several hosts any new death counts."""
        is_same_single_host = self.host == former.host and not self.other_hosts
        has_new_death = self.task > former.task or self.other_hosts > former.other_hosts
        return has_new_death and not is_same_single_host
