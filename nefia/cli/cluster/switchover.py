"""`nefia cluster transfer-leader`, `drain` and `resume`: planned moves of the services."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy

import click

from nefia.api.cluster import CancelTransfer, Drain, Resume, ServiceList, Services, TransferLeader
from nefia.api.services import stop_seconds
from nefia.base.errors import NefiaError
from nefia.base.text import format_duration
from nefia.cli.cluster.membership import member_id, reason_option
from nefia.cli.completion import node_ids
from nefia.cli.field_options import field_option
from nefia.cli.framework import SLOW_SECONDS, NefiaCommand, Setup, pass_setup
from nefia.cli.options import changing
from nefia.cli.output import note, show
from nefia.cli.service import warn_of_interrupted_jobs

LONG_STOP_SECONDS = 60.0
LOOK_SECONDS = 1.0
WATCH_SECONDS = 1.0
"""The pause between looks at whether the services have begun to stop."""


@click.command(cls=NefiaCommand)
@field_option(TransferLeader, "to", metavar="ID", shell_complete=node_ids)
@click.option("--cancel", is_flag=True, help="Call off a switchover that waits for running jobs.")
@field_option(TransferLeader, "force")
@reason_option
@changing
@pass_setup
def transfer_leader(setup: Setup, to: str | None, cancel: bool, force: bool, reason: str) -> None:
    """Switch over: move leadership and the services to another node.

    Running jobs finish first. Ending this command while they run, or while the services stop, does
    not call the move off.
    """
    if cancel and to is not None:
        raise click.UsageError("--cancel takes no --to, since only one switchover runs at a time.")
    if cancel:
        _cancel_transfer(setup, reason)
    else:
        _transfer(setup, TransferLeader(to, reason, force))


def _cancel_transfer(setup: Setup, reason: str) -> None:
    answer = setup.answer(CancelTransfer(reason))
    show(
        answer,
        "The switchover is called off. A worker that is stopping starts again after its jobs, "
        "which still have only its stop_timeout."
        if answer.result.changed
        else "No switchover is under way; nothing was changed.",
    )


def _transfer(setup: Setup, request: TransferLeader) -> None:
    try:
        with _stopping(setup, _leaders_services(setup)) as timeout:
            answer = setup.answer(request, timeout=timeout)
    except KeyboardInterrupt:
        note(
            "A switchover that has begun goes on. While it waits for jobs, "
            "nefia cluster transfer-leader --cancel calls it off."
        )
        raise
    phases = ", ".join(
        f"{name.removesuffix('_ms').replace('_', ' ')} {ms} ms"
        for name, ms in answer.result.phases.items()
    )
    leader = answer.result.leader_id
    term = answer.result.term
    show(
        answer,
        f"{leader} is the leader in term {term} ({phases})."
        if phases
        else f"{leader} is already the leader, in term {term}; nothing was changed.",
    )
    warn_of_interrupted_jobs(answer.result.cut_short_by)


@click.command(cls=NefiaCommand)
@member_id
@field_option(Drain, "force")
@reason_option
@changing
@pass_setup
def drain(setup: Setup, node_id: str, force: bool, reason: str) -> None:
    """Take a node out of service for maintenance.

    It keeps voting, but gives up leadership and runs no services until `resume`. The command
    waits until its running jobs have ended.
    """
    listed = _leaders_services(setup)
    is_standby = listed is not None and listed.node_id != node_id
    with _stopping(setup, None if is_standby else listed) as timeout:
        answer = setup.answer(Drain(node_id, force, reason), timeout=timeout)
    done = "is drained" if answer.result.changed else "was drained already"
    show(answer, f"{node_id} {done}: it runs no services until nefia cluster resume {node_id}.")


@click.command(cls=NefiaCommand)
@member_id
@reason_option
@changing
@pass_setup
def resume(setup: Setup, node_id: str, reason: str) -> None:
    """Return a drained node to service."""
    answer = setup.answer(Resume(node_id, reason))
    done = "can run the services again" if answer.result.changed else "was not drained"
    show(answer, f"{node_id} {done}.")


@contextmanager
def _stopping(setup: Setup, listed: Services | None) -> Iterator[float]:
    """Yield the timeout for a request that stops these services.

    If their stop may take long, that is said once the leader shows that it has begun. So a request
    that is refused, or whose stop is over at once, prints nothing.
    """
    seconds = stop_seconds(listed.services) if listed else 0.0
    is_answered = threading.Event()

    def tell_of_stop() -> None:
        while not is_answered.wait(WATCH_SECONDS):
            now = _leaders_services(copy(setup))  # A call updates its `setup`.
            is_stopping = now and any(each.state == "stopping" for each in now.services)
            if is_stopping and not is_answered.is_set():
                note(f"The services may take up to {format_duration(seconds)} to stop.")
                return

    if seconds > LONG_STOP_SECONDS:
        threading.Thread(target=tell_of_stop, daemon=True).start()
    try:
        yield setup.timeout or SLOW_SECONDS + seconds
    finally:
        is_answered.set()


def _leaders_services(setup: Setup) -> Services | None:
    """Return None if no leader answers at once. The command's own request then says why."""
    try:
        return setup.call(ServiceList(), timeout=LOOK_SECONDS)
    except NefiaError:
        return None
