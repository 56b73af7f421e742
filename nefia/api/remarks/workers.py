"""The notices and causes about workers, whose planned stop waits for their jobs."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Cause, Notice


class WorkerBehindShell(Notice, tag="worker_behind_shell"):
    """The main process of a unit with `finishes_jobs` is a shell, which dies of the stop signal."""

    headline = "a stop of {unit} can kill its jobs"
    step = (
        "put `exec` before the worker's command in the unit's `ExecStart=`, or in the script that "
        "it runs"
    )
    subject_fields = ("unit",)
    unit: Public[str]

    says = (
        "{unit} runs its worker through a shell without exec, so a planned stop ends that shell, "
        "and systemd then signals the jobs too"
    )


class StateRestored(Cause, tag="state_restored"):
    says = "another state was restored"
