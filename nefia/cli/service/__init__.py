"""`nefia service`: list and control the services that the leader runs."""

import time
from contextlib import suppress

import click

from nefia.api.cluster import (
    ServiceChanged,
    ServiceList,
    ServiceReload,
    ServiceRestart,
    ServiceStart,
    ServiceStop,
)
from nefia.api.services import SETTLE_SECONDS, ScheduleStatus, ServiceStatus, stop_seconds
from nefia.base.container import guard_log_command
from nefia.base.errors import Conflict, NotFound, ServiceFailed
from nefia.base.text import format_duration
from nefia.cli.completion import service_names
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import argument_or_option, changing, reading_state
from nefia.cli.output import Cells, form, line, note, show, show_data, show_table
from nefia.cli.service.execute import execute
from nefia.cli.service.logs import show_logs
from nefia.client.attempts import TRANSIENT
lazy from nefia.api.queue import RUN_PAYLOAD, QueuePush, key_of_run
lazy from nefia.api.values import Json
lazy from nefia.cli.queue.outcomes import show_outcome
lazy from nefia.cli.retries import through_failover

POLL_SECONDS = 0.5
"""How often a command that waits for jobs asks the leader about them."""
MOVE_SECONDS = 60.0
"""How long `start` waits for the next leader to begin with the service."""

_NAME = argument_or_option("name", "The service's name.", complete=service_names)


@click.group(cls=Group)
def service() -> None:
    """List and control the services that the leader runs."""


service.add_command(show_logs)
service.add_command(execute)


@service.command("list")
@reading_state
@pass_setup
def list_(setup: Setup) -> None:
    """List the leader's services in start order.

    The last and the next run of each scheduled job follow the table, and then the warnings. -o wide
    adds the mechanisms that fence each service, and how long its stop can hold up a switchover.
    """
    if show_data(answer := setup.answer(ServiceList())):
        return
    is_wide = form() == "wide"

    def row(each: ServiceStatus) -> Cells:
        what = (each.name, each.kind, each.state, answer.result.node_id)
        since = format_duration(each.since_ms // 1000)
        wide = (_fencing(each), _stop_timeout(each)) if is_wide else ()
        error = f"earlier: {each.error}" if each.error and each.state == "running" else each.error
        if each.waits_for and not error:
            error = f"not ready yet: {each.waits_for}"
        elif each.awaits_jobs and each.state == "stopping":
            error = "its running jobs may finish first"
        elif each.awaits_jobs:
            error = "it has no job, and starts once a move or the jobs of other workers have ended"
        return (*what, since, each.term, each.failures, *wide, error)

    headers = f"NAME KIND STATE NODE SINCE TERM FAILURES {'FENCING STOP' if is_wide else ''} ERROR"
    show_table(headers.split(), map(row, answer.result.services))
    if jobs := [_job(it.name, it.schedule) for it in answer.result.services if it.schedule]:
        line("")
        show_table(["JOB", "SCHEDULE", "ZONE", "LAST", "OUTCOME", "TASK", "NEXT"], jobs)
    if is_wide and (seconds := stop_seconds(answer.result.services)):
        note(f"The services' stops hold up a switchover for at most {format_duration(seconds)}.")
    for each in answer.result.services:
        if each.detail and each.detail.warning:
            note(f"Warning about {each.name}: {each.detail.warning}.")
        if each.failures and each.state != "running":
            note(f"For what {each.name} has printed, run nefia service logs {each.name}.")


def _job(name: str, schedule: ScheduleStatus) -> Cells:
    last = schedule.last
    of_last = (_minute(last.due_at), last.outcome, last.task) if last else (None, None, None)
    return (name, schedule.cron, schedule.zone, *of_last, _minute(schedule.next_at))


def _minute(instant: str | None) -> str | None:
    """Shorten 2027-03-28T04:30:00+02:00 to 2027-03-28 04:30."""
    return instant[:16].replace("T", " ") if instant else None


def _stop_timeout(service: ServiceStatus) -> str | None:
    return format_duration(service.stop_timeout_ms / 1000) if service.stop_timeout_ms else None


def _fencing(service: ServiceStatus) -> str | None:
    """Format a service's fencing mechanisms, such as `guard,nftables,lifetime(too_slow)`."""
    fencing = service.detail.fencing if service.detail else ()
    names = (each.by if each.state == "ok" else f"{each.by}({each.state})" for each in fencing)
    return ",".join(names) or None


@service.command()
@_NAME
@changing
@pass_setup
def stop(setup: Setup, name: str) -> None:
    """Stop a service until it is started again.

    It stays stopped after a failover. The command waits until a worker's jobs have ended.
    """
    answer = setup.answer(ServiceStop(name))
    found = answer.result.service
    if found.state != "stopped":
        _explain(found)
        raise ServiceFailed(f"{name} has been told to stop, but is {found.state}", changed=True)
    done = "has stopped" if answer.result.changed else "was stopped already"
    show(answer, f"{name} {done}: it runs on no node until nefia service start {name}.")
    warn_of_interrupted_jobs(answer.result.cut_short_by)


def warn_of_interrupted_jobs(cut_short_by: str) -> None:
    if cut_short_by:
        note(
            f"warning: any running jobs were interrupted, since {cut_short_by}. "
            "Check that their queue runs them again."
        )


@service.command()
@_NAME
@changing
@pass_setup
def start(setup: Setup, name: str) -> None:
    """Start a service that was stopped.

    The command waits until it runs, and fails if it does not. The leader then keeps trying.
    """
    answer = setup.answer(ServiceStart(name))
    changed = answer.result.changed
    found = answer.result.service
    shown: object = answer
    if found.state in ("stopped", "waiting") and not (found.failures or found.awaits_jobs):
        found = _with_next_leader(setup, found)
        shown = ServiceChanged(changed, found)
    if found.state != "running":
        _explain(found)
        raise ServiceFailed(f"{name} has been told to start, but is {found.state}", changed=changed)
    show(shown, f"{name} {'is' if changed else 'was not stopped: it is'} running.")


def _with_next_leader(setup: Setup, found: ServiceStatus) -> ServiceStatus:
    """Wait for a service that may start with another leader, such as the new holder of its data."""
    began = time.monotonic()
    while found.state != "running" and found.wanted:
        is_loading = found.state == "starting" and not found.failures
        if time.monotonic() > began + (SETTLE_SECONDS if is_loading else MOVE_SECONDS):
            break
        time.sleep(POLL_SECONDS)
        with suppress(*TRANSIENT):
            services = setup.call(ServiceList()).services
            found = next((each for each in services if each.name == found.name), found)
    return found


def _explain(service: ServiceStatus) -> None:
    """Say why a service has not reached the requested state, and where to look."""
    if service.awaits_jobs:
        line("The running jobs may finish first. See nefia service list.")
        return
    if service.state == "stopping":
        line(
            "Its last run has not ended: its on_demote, PostDown or unit is still at work, or a "
            f"process is stuck in the kernel. On the leader, read {guard_log_command()}, and "
            "look for state D in ps -eLo pid,stat,wchan,comm. Reboot the node if that stays."
        )
    if service.error:
        line(f"Its last error: {service.error}.")
    line("The leader keeps trying. See nefia service list.")


@service.command()
@_NAME
@changing
@pass_setup
def restart(setup: Setup, name: str) -> None:
    """Restart a service on the leader."""
    show(setup.answer(ServiceRestart(name)), f"{name} is being restarted; see nefia service list.")


@service.command()
@_NAME
@changing
@pass_setup
def reload(setup: Setup, name: str) -> None:
    """Reload a service's files without dropping connections."""
    answer = setup.answer(ServiceReload(name))
    if reason := answer.result.not_reloaded:
        raise Conflict(reason, hint=f"to restart it, run nefia service restart {name}")
    show(answer, f"{name} has been reloaded.")


@service.command()
@_NAME
@click.option(
    "--wait",
    is_flag=True,
    help="Wait until the run has ended, for at most --timeout, and print its output.",
)
@changing
@pass_setup
def run(setup: Setup, name: str, wait: bool) -> int:
    """Run a scheduled job once, now.

    It waits for a run that is going on, and the schedule goes on as before.
    """
    began = time.monotonic()
    services = setup.call(ServiceList()).services
    found = next((each for each in services if each.name == name), None)
    if found is None or found.schedule is None:
        raise NotFound(f"no service with a schedule is named {name}", hint="see nefia service list")
    if not found.wanted:
        raise Conflict(f"{name} is stopped", hint=f"first run nefia service start {name}")
    now = int(time.time())
    push = QueuePush(
        payload=Json(RUN_PAYLOAD),
        queue=name,
        key=key_of_run(name, now if now % 60 else now + 1),  # A full minute may be the schedule's.
        max_attempts=found.schedule.max_attempts,
    )
    answer = through_failover(setup, push)
    task_id = answer.result.task.id
    if wait:
        return show_outcome(setup, task_id, began)
    show(answer, f"{name} runs as task {task_id}; see nefia service logs {name}.")
    return 0
