"""`nefia queue`: the cluster's task queue."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, BinaryIO

import click

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.client import DEFAULT_TIMEOUT_SECONDS
from nefia.base.encodings import decode_text
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge
from nefia.base.text import parse_duration
from nefia.cli.completion import queue_names, task_ids
from nefia.cli.framework import Group, Json, Setup, new_request_id, pass_setup
from nefia.cli.options import (
    F,
    argument_or_option,
    changing,
    json_value,
    parse_json,
    reading_state,
)
from nefia.cli.output import (
    label_of,
    line,
    note,
    show,
    show_data,
    show_fields,
    show_objects,
)
from nefia.cli.paging import show_list

MAX_QUOTED_CHARACTERS = 40_000
"""The limit for output that is stored as a string. It fits in a result even if JSON takes six bytes
for each character."""

STATES = ("pending", "leased", "done", "dead", "cancelled")
LIST_COLUMNS = ("id", "queue", "state", "priority", "attempt", "host", "worker", "run_at")
WIDE_COLUMNS = (
    *LIST_COLUMNS,
    "max_attempts",
    "key",
    "token",
    "lease_expires_at",
    "created_at",
    "updated_at",
    "finished_at",
    "error",
    "payload",
)
STATS_COLUMNS = ("queue", "pending", "ready", *STATES[1:], "oldest_ready_at")
WIDE_STATS_COLUMNS = (
    *STATS_COLUMNS,
    "oldest_pending_at",
    "pushed/min",
    "claimed/min",
    "done/min",
    "failed/min",
)


@click.group(cls=Group)
def queue() -> None:
    """Push, claim and manage tasks in the replicated queue."""


def _show_state(result: dict[str, Any]) -> None:
    task = result["task"]
    when = f", not before {task['run_at']}" if task["state"] == "pending" else ""
    show(result, f"Task {task['id']} is {task['state']}{when}.")


def _show_fields(task: dict[str, Any]) -> None:
    show_fields({label_of(key): value for key, value in task.items()})


@queue.command()
@click.argument("payload", callback=json_value, required=False)
@click.option(
    "--batch",
    callback=json_value,
    metavar="JSON",
    help="Push several tasks: a JSON list of objects with payload, queue and so on, or - for "
    "stdin.",
)
@click.option(
    "--queue", shell_complete=queue_names, help='The queue\'s name. By default, "default".'
)
@click.option("--host", help="The host that the task is for.")
@click.option("--priority", type=int, help="Tasks with a higher priority are claimed first.")
@click.option(
    "--delay", metavar="DURATION", help="How long the task waits before it can be claimed."
)
@click.option("--key", help="A deduplication key: a second push with it changes nothing.")
@click.option("--max-attempts", type=int, help="The task is dead after this many attempts.")
@changing
@pass_setup
def push(setup: Setup, /, batch: Json | None, **params: Any) -> None:
    """Add a task and print its id.

    PAYLOAD is JSON, or - to read it from stdin.
    """
    if (batch is None) == (params["payload"] is None):
        raise click.UsageError("Give either a PAYLOAD or a --batch of tasks.")
    result = setup.change("queue_push", tasks=batch, **params)
    if batch is not None:
        show(result, "\n".join(task["id"] for task in result["tasks"]))
        return
    task = result["task"]
    if not result["changed"]:
        note(f"Task {task['id']} has this key already; nothing was changed.")
    show(result, task["id"])


@queue.command()
@click.option("--worker", help="The worker's name. By default, this host and the parent's pid.")
@click.option(
    "--queue", shell_complete=queue_names, help="Claim only from this queue. By default, from any."
)
@click.option(
    "--order",
    type=click.Choice(["fair", "oldest"]),
    help="Without --queue: take from each queue in turn (fair, the default), or take the "
    "oldest task.",
)
@click.option("--host", help="Only tasks for this host.")
@click.option(
    "--or-no-host",
    is_flag=True,
    default=None,
    help="With --host, also claim tasks that have no host. Alone, claim only those.",
)
@click.option("--lease", metavar="DURATION", help="How long the lease lasts. By default, 30s.")
@click.option("--wait", metavar="DURATION", help="How long to wait for a task to become ready.")
@click.option("--limit", type=int, help="Claim up to this many tasks at once.")
@changing
@pass_setup
def claim(
    setup: Setup,
    /,
    worker: str | None,
    wait: str | None,
    timeout: float | None,
    **params: Any,
) -> None:
    """Lease the next ready task, and show it with its token.

    The worker needs the token for extend, ack and fail.
    """
    if timeout is None:
        timeout = DEFAULT_TIMEOUT_SECONDS + _seconds("--wait", wait)
    worker = worker or f"{socket.gethostname()}:{os.getppid()}"
    result = setup.change("queue_claim", worker=worker, wait=wait, timeout=timeout, **params)
    if show_data(result):
        return
    tasks = result["tasks"] if "tasks" in result else [result["task"]] if result["task"] else []
    if not tasks:
        note("No task is ready.")
    for number, task in enumerate(tasks):
        if number:
            line("")
        _show_fields(task)


def _seconds(option: str, text: str | None) -> float:
    try:
        return parse_duration(text) if text is not None else 0.0
    except ValueError as error:
        raise InvalidArgument(f"{option}: {error}") from None


def _token(function: Any) -> Any:
    return argument_or_option("token", "The token from the claim.", kind=int)(function)


@queue.command()
@click.argument("id", shell_complete=task_ids("leased"))
@_token
@click.option("--lease", metavar="DURATION", help="How long the lease lasts from now.")
@changing
@pass_setup
def extend(setup: Setup, /, **params: Any) -> None:
    """Extend the lease on a task."""
    result = setup.change("queue_extend", **params)
    task = result["task"]
    show(result, f"Task {task['id']} is leased until {task['lease_expires_at']}.")


@queue.command()
@click.argument("id", shell_complete=task_ids("leased"))
@_token
@click.option(
    "--result",
    callback=json_value,
    metavar="JSON",
    help="The task's result as JSON, or - for stdin.",
)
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
            _show_state(setup.change("queue_ack", result=result, **params))
            return
        is_cut = len(output) > MAX_QUOTED_CHARACTERS
        params["result"] = output[:MAX_QUOTED_CHARACTERS] + (" [cut]" if is_cut else "")
    _show_state(setup.change("queue_ack", **params))


@queue.command()
@click.argument("id", shell_complete=task_ids("leased"))
@_token
@click.option("--error", metavar="TEXT", help="The reason for the failure.")
@click.option(
    "--retry-after",
    metavar="DURATION",
    help="The delay before the next attempt. By default, 10s at first, then minutes.",
)
@changing
@pass_setup
def fail(setup: Setup, /, **params: Any) -> None:
    """Mark an attempt as failed.

    The task is retried later, or is dead if this was its last attempt.
    """
    _show_state(setup.change("queue_fail", **params))


def _one_or_all(*states: str) -> Callable[[F], F]:
    """Add the parameters that select one task, or all tasks in one of `states`."""
    parameters = (
        click.argument("id", required=False, shell_complete=task_ids(states[0])),
        click.option("--state", type=click.Choice(states), help="Select all tasks in this state."),
        click.option(
            "--queue", shell_complete=queue_names, help="With --state: only tasks in this queue."
        ),
        click.option("--host", help="With --state: only tasks for this host."),
        click.option("--dry-run", is_flag=True, help="With --state: only count the tasks."),
    )

    def decorate(function: F) -> F:
        for parameter in reversed(parameters):
            function = parameter(function)
        return function

    return decorate


def _change_one_or_all(setup: Setup, action: str, done: str, **params: Any) -> None:
    """Apply `action` to the selected tasks. `done` is its participle, such as "cancelled"."""
    which = {name: params.pop(name) for name in ("state", "queue", "host", "dry_run")}
    if params["id"] is not None and not any(which.values()):
        _show_state(setup.change(action, **params))
        return
    if params["id"] is not None or which["state"] is None:
        raise click.UsageError("Give either the ID of one task, or --state for all in that state.")
    if "" in which.values():  # The cause is often an unset shell variable.
        raise click.UsageError("--queue and --host must not be empty; for all, leave them out.")
    matched, affected = _change_in_batches(setup, f"{action}_all", done, params | which)
    summary = f"{matched} would be {done}" if which["dry_run"] else f"{affected} {done}"
    if affected < matched and not which["dry_run"]:
        summary += f", and {matched - affected} not, since other tasks have their keys now"
    counts = {"matched": matched, "affected": affected}
    show(counts, f"{which['state'].capitalize()} tasks: {summary}.")


def _change_in_batches(
    setup: Setup, action: str, done: str, params: dict[str, Any]
) -> tuple[int, int]:
    """Apply `action` in batches, each a separate write. Return the numbers matched and affected."""
    request_id = params.pop("request_id") or new_request_id()
    matched = affected = 0
    cursor: str | None = ""
    while cursor is not None:
        try:
            step = setup.change(
                action, cursor=cursor, request_id=f"{request_id}/{cursor}", **params
            )
        except NefiaError as error:
            # A retry with this id replays the earlier batches' results.
            if "request_id" in error.details:
                error.details["request_id"] = request_id
            if affected:
                note(f"{affected} tasks were {done}. Of the rest:")
            raise
        matched, affected = matched + step["matched"], affected + step["affected"]
        cursor = step["cursor"]
    return matched, affected


@queue.command()
@_one_or_all("pending", "leased")
@changing
@pass_setup
def cancel(setup: Setup, /, **params: Any) -> None:
    """Cancel a task, or all tasks in a state."""
    _change_one_or_all(setup, "queue_cancel", "cancelled", **params)


@queue.command()
@_one_or_all("dead", "cancelled")
@changing
@pass_setup
def retry(setup: Setup, /, **params: Any) -> None:
    """Requeue a dead or cancelled task, or all of them."""
    _change_one_or_all(setup, "queue_retry", "retried", **params)


@queue.command("show")
@click.argument("id", shell_complete=task_ids())
@reading_state
@pass_setup
def show_one(setup: Setup, /, form: str, **params: Any) -> None:
    """Show one task."""
    result = setup.read("queue_get", **params)
    if not show_data(result):
        _show_fields(result["task"])


@queue.command("list")
@click.option("--queue", shell_complete=queue_names, help="Only tasks in this queue.")
@click.option(
    "--state",
    type=click.Choice(STATES),
    help="Only tasks in this state.",
)
@click.option("--host", help="Only tasks for this host.")
@click.option("--limit", type=int, help="Show at most this many tasks.")
@click.option("--cursor", help="Continue after the previous page, with the cursor that it printed.")
@reading_state
@pass_setup
def list_tasks(setup: Setup, /, form: str, **params: Any) -> None:
    """List tasks, oldest first.

    A table shows one page. -o json shows all tasks.
    """
    show_list(setup, "queue_list", "tasks", form, (LIST_COLUMNS, WIDE_COLUMNS), **params)


@queue.command()
@click.option("--queue", shell_complete=queue_names, help="Only this queue.")
@reading_state
@pass_setup
def stats(setup: Setup, /, form: str, **params: Any) -> None:
    """Count each queue's tasks by state.

    -o wide adds the rates per minute.
    """
    result = setup.read("queue_stats", **params)
    queues = result["queues"]
    while result["cursor"] is not None:
        result = setup.read("queue_stats", cursor=result["cursor"], **params)
        queues |= result["queues"]
    result["queues"] = queues
    if show_data(result):
        return
    rows = [
        {"queue": name} | counts | {f"{what}/min": rate for what, rate in per_minute.items()}
        for name, counts in queues.items()
        for per_minute in [counts["per_minute"]]
    ]
    show_objects(rows, STATS_COLUMNS if form == "table" else WIDE_STATS_COLUMNS)


@queue.command()
@click.argument("ids", metavar="ID...", nargs=-1, required=True, shell_complete=task_ids())
@changing
@pass_setup
def remove(setup: Setup, /, ids: tuple[str, ...], **params: Any) -> None:
    """Delete tasks permanently.

    If one of them is leased, none is deleted.
    """
    result = setup.change("queue_remove", ids=list(ids), **params)
    show(result, "The tasks are removed.")
