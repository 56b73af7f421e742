"""The commands of `nefia queue` that claim, answer, show and manage tasks."""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, BinaryIO, get_args

import click
import msgspec
from msgspec.structs import astuple

from nefia.api import queue as api
from nefia.api.action import Change
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.api.values import MAX_CLAIM_TASKS, Json
from nefia.base.encodings import decode_text
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, TooLarge
from nefia.base.text import format_duration, listed
from nefia.cli.completion import queue_names, task_ids
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, given, pass_setup
from nefia.cli.options import (
    argument_or_option,
    changing,
    json_value,
    parse_json,
    reading_state,
)
from nefia.cli.output import (
    Cells,
    line,
    note,
    show,
    show_data,
    show_record,
    show_records,
)
from nefia.cli.paging import LIMIT_RANGE, all_pages, show_list
from nefia.cli.queue import failures
from nefia.cli.worker.result import outcome_text
from nefia.client.admin_client import DEFAULT_TIMEOUT_SECONDS, Answer
from nefia.client.task_text import MAX_QUOTED_CHARACTERS


def _show_state(answer: Answer[api.OneTask]) -> None:
    task = answer.result.task
    when = f", not before {task.run_at}" if task.state == "pending" else ""
    show(answer, f"Task {task.id} is {task.state}{when}.")


@click.command(cls=NefiaCommand)
@field_option(
    api.QueueClaim, "worker", required=False, note="By default, this host and the parent's pid."
)
@field_option(api.QueueClaim, "queue", shell_complete=queue_names)
@field_option(api.QueueClaim, "order")
@field_option(api.QueueClaim, "host")
@field_option(api.QueueClaim, "or_no_host", default=None)
@field_option(api.QueueClaim, "lease", note="By default, 30s.")
@field_option(api.QueueClaim, "wait")
@field_option(api.QueueClaim, "limit", note=f"From 1 to {MAX_CLAIM_TASKS}.")
@changing
@pass_setup
def claim(setup: Setup, /, worker: str | None, **params: Any) -> None:
    """Lease the next ready task, and show it with its token.

    The worker needs the token for extend, ack and fail.
    """
    request = api.QueueClaim(worker or f"{socket.gethostname()}:{os.getppid()}", **given(params))
    timeout = setup.timeout or DEFAULT_TIMEOUT_SECONDS + request.wait.ms / 1000
    if show_data(answer := setup.answer(request, timeout=timeout)):
        return
    tasks = answer.result.tasks or ([answer.result.task] if answer.result.task else [])
    if not tasks:
        note("No task is ready.")
    for number, task in enumerate(tasks):
        if number:
            line("")
        show_record(task)


_token = argument_or_option("token", "The token from the claim.", kind=int)


@click.command(cls=NefiaCommand)
@click.argument("id", shell_complete=task_ids("leased"))
@_token
@field_option(api.QueueExtend, "lease")
@changing
@pass_setup
def extend(setup: Setup, /, **params: Any) -> None:
    """Extend the lease on a task."""
    answer = setup.answer(api.QueueExtend(**given(params)))
    task = answer.result.task
    show(answer, f"Task {task.id} is leased until {task.lease_expires_at}.")


@click.command(cls=NefiaCommand)
@click.argument("id", shell_complete=task_ids("leased"))
@_token
@field_option(api.QueueAck, "result", note="Give JSON, or - for stdin.")
@click.option(
    "--result-from",
    type=click.File("rb"),
    metavar="FILE",
    help="Read the result from a file, or - for stdin. Output that is not JSON, or is too "
    "large, is stored as a string and truncated if needed.",
)
@changing
@pass_setup
def ack(setup: Setup, /, result_from: BinaryIO | None, **params: Any) -> None:
    """Mark a task as done."""
    if result_from is not None:
        if params.pop("result") is not None:
            raise click.UsageError("Give either --result or --result-from.")
        output = decode_text(result_from.read(MAX_LINE_BYTES), "replace")
        # Let the daemon decide whether it accepts this as JSON. A refusal changes nothing.
        with suppress(InvalidArgument, TooLarge):
            result = parse_json("result", output or "null")
            _show_state(setup.answer(api.QueueAck(result=result, **params)))
            return
        is_cut = len(output) > MAX_QUOTED_CHARACTERS
        params["result"] = Json.of(output[:MAX_QUOTED_CHARACTERS] + (" [cut]" if is_cut else ""))
    _show_state(setup.answer(api.QueueAck(**given(params))))


@click.command(cls=NefiaCommand)
@click.argument("id", shell_complete=task_ids("leased"))
@_token
@field_option(api.QueueFail, "error", metavar="TEXT")
@field_option(api.QueueFail, "retry_after")
@changing
@pass_setup
def fail(setup: Setup, /, **params: Any) -> None:
    """Mark an attempt as failed.

    The task is retried later, or is dead if this was its last attempt.
    """
    _show_state(setup.answer(api.QueueFail(**given(params))))


def _one_or_all[F: Callable[..., Any]](*states: api.State) -> Callable[[F], F]:
    """Add the parameters that select one task, or all tasks in one of `states`."""
    task_id = click.argument(
        "task_id", metavar="[ID]", required=False, shell_complete=task_ids(states[0])
    )
    return lambda function: task_id(_in_state(*states)(function))


def _in_state[F: Callable[..., Any]](*states: api.State) -> Callable[[F], F]:
    """Add the options that select all tasks in one of `states`."""
    parameters = (
        click.option("--state", type=click.Choice(states), help="Select all tasks in this state."),
        click.option(
            "--queue", shell_complete=queue_names, help="Only the selected tasks in this queue."
        ),
        click.option("--host", help="Only the selected tasks for this host."),
        click.option("--dry-run", is_flag=True, help="Only count the selected tasks."),
    )

    def decorate(function: F) -> F:
        for parameter in reversed(parameters):
            function = parameter(function)
        return function

    return decorate


def _change_one_or_all(
    setup: Setup,
    one: Callable[[str], Change[api.OneTask]],
    many: Callable[..., api.Sweep],
    done: str,
    task_id: str | None,
    **which: Any,
) -> None:
    """Send the request `one` for `task_id`, or `many` for the tasks that the options select.

    `which` has the options of `_in_state`. `done` is the word for the summary, such as "cancelled".
    """
    if task_id is not None and not any(which.values()):
        _show_state(setup.answer(one(task_id)))
        return
    if task_id is not None or which["state"] is None:
        raise click.UsageError("Give either the ID of one task, or --state for all in that state.")
    _change_all(setup, many, done, **which)


def _change_all(setup: Setup, many: Callable[..., api.Sweep], done: str, **which: Any) -> None:
    if "" in which.values():  # The cause is often an unset shell variable.
        raise click.UsageError("--queue and --host must not be empty; for all, leave them out.")
    sweep = many(**given(which))
    total = _change_in_batches(setup, sweep, done)
    matched = total.matched
    affected = total.affected
    overtaken = total.overtaken or []
    stopping = total.stopping or []
    counts: dict[str, object] = {"matched": matched, "affected": affected}
    if overtaken:
        counts["overtaken"] = overtaken
        failures.note_overtaken(overtaken, "nefia queue retry ID")
    tried = matched - len(overtaken)
    summary = f"{tried} would be {done}" if sweep.dry_run else f"{affected - len(stopping)} {done}"
    if stopping:
        counts["stopping"] = stopping
        summary += f", and {len(stopping)} still being stopped on their hosts ({listed(stopping)})"
    if affected < tried and not sweep.dry_run:
        is_removal = isinstance(sweep, api.QueueRemoveAll)
        why = "their commands may still run" if is_removal else "other tasks have their keys now"
        summary += f", and {tried - affected} skipped, since {why}"
    show(counts, f"{sweep.state.capitalize()} tasks: {summary}.")


def _change_in_batches(setup: Setup, sweep: api.Sweep, done: str) -> api.Swept:
    """Sweep in batches, each a separate write, and return their sum."""
    matched = affected = 0
    overtaken: list[str] = []
    stopping: list[str] = []
    while True:
        try:
            step = setup.call(sweep, request_id=f"{setup.request_id}/{sweep.cursor}")
        except NefiaError as error:
            # A retry with this id replays the earlier batches' results.
            if "request_id" in error.details:
                error.details["request_id"] = setup.request_id
            if affected:
                note(
                    f"{affected} tasks were {done}. The request for the rest ended with this error:"
                )
            raise
        matched += step.matched
        affected += step.affected
        overtaken += step.overtaken or ()
        stopping += step.stopping or ()
        if step.cursor is None:
            return api.Swept(matched, affected, None, overtaken, stopping)
        sweep.cursor = step.cursor


@click.command(cls=NefiaCommand)
@_one_or_all("pending", "leased")
@click.option(
    "--abandon",
    is_flag=True,
    help="With ID: leave a command that has begun on a host. This is for a host that is gone.",
)
@changing
@pass_setup
def cancel(setup: Setup, /, task_id: str | None, abandon: bool, **which: Any) -> None:
    """Cancel a task, or all tasks in a state.

    If its command has begun on a host, the task stays unfinished until a worker has stopped that.
    """
    if task_id is not None and not any(which.values()):
        answer = setup.answer(api.QueueCancel(task_id, abandon))
        task = answer.result.task
        if task.state == "cancelled":
            _show_state(answer)
        else:
            show(answer, f"Task {task.id} is being stopped on {task.host}, and then cancelled.")
    elif abandon:
        raise click.UsageError("--abandon takes the ID of one task, and no other selection.")
    else:
        _change_one_or_all(
            setup, api.QueueCancel, api.QueueCancelAll, "cancelled", task_id, **which
        )


@click.command(cls=NefiaCommand)
@_one_or_all("dead", "cancelled")
@click.option(
    "--failed",
    is_flag=True,
    help="Run again the task with this ID, or the tasks of --queue that `queue list --failed` "
    "shows. A done task runs again as a new task.",
)
@click.option(
    "--payload",
    callback=json_value,
    metavar="JSON",
    help="With --failed: only tasks with this payload. It is needed if their payloads differ.",
)
@changing
@pass_setup
def retry(setup: Setup, /, failed: bool, payload: Json | None, **params: Any) -> None:
    """Requeue a dead or cancelled task, or all of them, or all that have failed.

    With the ID of a task that waits for its next attempt, it makes that attempt now. The task keeps
    its place among those of its host.
    """
    if failed:
        _retry_failed(setup, payload, **params)
    elif payload is not None:
        raise click.UsageError("--payload needs --failed.")
    else:
        try:
            _change_one_or_all(setup, api.QueueRetry, api.QueueRetryAll, "retried", **params)
        except Conflict as refusal:
            if task_id := params["task_id"]:
                failures.suggest_option(setup, task_id, refusal)
            raise


def _retry_failed(
    setup: Setup, payload: Json | None, task_id: str | None, dry_run: bool, **which: Any
) -> None:
    if task_id is not None and not (given(which) or payload or dry_run):
        failures.retry_one(setup, task_id)
    elif task_id is not None or which["state"] or not which["queue"] or which["host"] == "":
        raise click.UsageError(
            "--failed takes either the ID of one task, or a --queue. It takes no --state, and no "
            "empty --host."
        )
    else:
        failures.retry_all(setup, api.QueueList(**given(which)), payload, dry_run)


@click.command("set", cls=NefiaCommand)
@field_option(api.QueueSet, "queue", shell_complete=queue_names)
@field_option(api.QueueSet, "key_lifetime")
@changing
@pass_setup
def set_key_lifetime(setup: Setup, /, **params: Any) -> None:
    """Let a busy queue hold its keys for less than a day.

    nefia queue stats --queue NAME -o json shows the setting.
    """
    request = api.QueueSet(**params)
    lifetime = format_duration(request.key_lifetime.ms / 1000)
    answer = setup.answer(request)
    show(
        answer, f"Later tasks of {request.queue} hold their keys for {lifetime} after they finish."
    )


@click.command("show", cls=NefiaCommand)
@click.argument("id", shell_complete=task_ids())
@reading_state
@pass_setup
def show_one(setup: Setup, /, **params: Any) -> None:
    """Show one task."""
    if not show_data(answer := setup.answer(api.QueueGet(**params))):
        show_record(answer.result.task)


@click.command("list", cls=NefiaCommand)
@field_option(api.QueueList, "queue", shell_complete=queue_names)
@field_option(api.QueueList, "state", type=click.Choice(get_args(api.State)))
@field_option(api.QueueList, "host")
@click.option(
    "--failed",
    is_flag=True,
    help="Only tasks that are dead, or whose command has not exited with 0. A task is left out if "
    "its work has since been pushed again for its queue and host.",
)
@click.option("--limit", type=int, help=f"Show at most this many tasks. {LIMIT_RANGE}")
@click.option("--cursor", help="Continue after the previous page, with the cursor that it printed.")
@reading_state
@pass_setup
def list_tasks(setup: Setup, /, limit: int | None, failed: bool, **params: Any) -> None:
    """List tasks, oldest first.

    A table shows one page. -o json shows all tasks.
    """
    request = api.QueueList(**given(params))
    if not failed:
        show_list(setup, request, "tasks", limit, _show_page)
        return
    if request.state or request.cursor or limit is not None:
        raise click.UsageError("--failed shows all such tasks: omit --state, --limit and --cursor.")
    page = api.TaskPage(failures.failed_tasks(setup, request), None)
    if not show_data(msgspec.to_builtins(page)):
        _show_page(page)


def _show_page(page: api.TaskPage) -> None:
    def row(t: api.Task) -> tuple[Cells, Cells]:
        times = (t.lease_expires_at, t.created_at, t.updated_at, t.finished_at)
        narrow = (t.id, t.queue, t.state, t.priority, t.attempt, t.host, t.worker, t.run_at)
        wide = (t.max_attempts, t.key, t.token, *times, t.error, t.payload)
        return (*narrow, outcome_text(t)), wide

    wide = "MAX-ATTEMPTS KEY TOKEN LEASE-EXPIRES-AT CREATED-AT UPDATED-AT FINISHED-AT ERROR PAYLOAD"
    narrow = "ID QUEUE STATE PRIORITY ATTEMPT HOST WORKER RUN-AT RESULT"
    show_records(narrow, wide, map(row, page.tasks))


@click.command(cls=NefiaCommand)
@field_option(api.QueueStats, "queue", shell_complete=queue_names)
@reading_state
@pass_setup
def stats(setup: Setup, /, **params: Any) -> None:
    """Count each queue's tasks by state.

    -o wide adds the rates per minute.
    """
    if show_data(answer := all_pages(setup, api.QueueStats(**given(params)))):
        return
    rows = (
        (
            (name, q.pending, q.ready, q.leased, q.done, q.dead, q.cancelled, q.oldest_ready_at),
            (q.oldest_pending_at, *astuple(q.per_minute)),
        )
        for name, q in answer.result.queues.items()
    )
    wide = "OLDEST-PENDING-AT PUSHED/MIN CLAIMED/MIN DONE/MIN FAILED/MIN"
    show_records("QUEUE PENDING READY LEASED DONE DEAD CANCELLED OLDEST-READY-AT", wide, rows)


@click.command(cls=NefiaCommand)
@click.argument("ids", metavar="[ID]...", nargs=-1, shell_complete=task_ids())
@_in_state("pending", "done", "dead", "cancelled")
@changing
@pass_setup
def remove(setup: Setup, /, ids: tuple[str, ...], **which: Any) -> None:
    """Delete tasks permanently, by id or by state.

    If one of the named tasks is leased, none is deleted. The key of a deleted task no longer
    prevents a duplicate. Without --queue, --state leaves out nefia's own queues.
    """
    if ids and not any(which.values()):
        answer = setup.answer(api.QueueRemove(ids))
        show(answer, "The tasks are deleted. An id without a task, if any, was ignored.")
    elif ids or which["state"] is None:
        raise click.UsageError("Give either the IDs of tasks, or --state for all in that state.")
    else:
        _change_all(setup, api.QueueRemoveAll, "removed", **which)
