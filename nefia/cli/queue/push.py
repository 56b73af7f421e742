"""`nefia queue push`: adds one task, a batch, or one task for each of several hosts.

`periods` has the arithmetic of `--period`, and `outcomes` does the waiting for `--wait`. Scripts
push often, so what only an option needs is imported late.
"""

import json
import math
import time
from contextlib import suppress
from datetime import datetime
from hashlib import blake2b
from typing import Any, TypeAlias, get_args
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click
from msgspec import convert
from msgspec.structs import replace

from nefia.api import queue as api
from nefia.api.values import Duration, Json
from nefia.base.errors import Conflict, InvalidArgument, Overloaded
from nefia.cli.completion import queue_names
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, given, pass_setup
from nefia.cli.options import api_duration, changing, json_value
from nefia.cli.output import note, show
from nefia.cli.queue.periods import (
    DAY_SECONDS,
    Period,
    Unit,
    calendar_period,
    fixed_period,
    may_be_summer_hour,
    summer_hour,
)
from nefia.client.admin_client import Answer
from nefia.client.running_task import as_push_of_task
lazy from nefia.cli.queue.outcomes import show_outcome, show_outcomes
lazy from nefia.cli.retries import through_failover

Push: TypeAlias = api.QueuePush | api.QueuePushMany


def _period(context: click.Context, option: click.Parameter, text: str | None) -> object:
    if text in get_args(Unit):
        return text
    try:
        return api_duration(context, option, text)
    except click.BadParameter as error:
        raise click.BadParameter(f"give day, week, month or a duration: {error.message}") from error


def _zone(_: click.Context, __: click.Parameter, name: str | None) -> ZoneInfo | None:
    if name == "localtime":
        raise click.BadParameter("Name the zone, such as Europe/Berlin, so that all nodes agree.")
    try:
        return None if name is None else ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise click.BadParameter(
            f"This machine knows no zone {name!r}. Names look like Europe/Berlin or UTC, and come "
            "with the package tzdata."
        ) from error


def _once(_: click.Context, __: click.Parameter, values: tuple[str, ...]) -> str | None:
    """click would keep the last value, and the others would get no task."""
    if len(set(values)) > 1:
        raise click.BadParameter("Give it only once. For several hosts, write --hosts web-1,web-2.")
    return values[0] if values else None


@click.command(cls=NefiaCommand)
@click.argument("payload", callback=json_value, required=False)
@click.option(
    "--batch",
    callback=json_value,
    metavar="JSON",
    help="Push several tasks: a JSON list of objects with payload, queue and so on, or - for "
    "stdin.",
)
@field_option(api.QueuePush, "queue", shell_complete=queue_names, note='By default, "default".')
@field_option(api.QueuePush, "host", multiple=True, callback=_once)
@field_option(api.QueuePush, "priority")
@field_option(api.QueuePush, "delay")
@field_option(api.QueuePush, "key")
@field_option(api.QueuePush, "max_attempts")
@click.option(
    "--hosts",
    metavar="HOST,...",
    multiple=True,
    callback=_once,
    help="Push one task for each of these hosts, with one payload.",
)
@click.option(
    "--period",
    metavar="PERIOD",
    callback=_period,
    help="Push one task in each period, however often and on however many nodes this runs. Give "
    "day, week or month with --zone, or a duration of at most 24h. A duration that divides a day "
    "counts from midnight UTC.",
)
@click.option(
    "--zone",
    metavar="NAME",
    callback=_zone,
    help="The time zone of the day, week or month, such as Europe/Berlin.",
)
@click.option(
    "--only-newest",
    is_flag=True,
    default=None,
    help="With --period: cancel the tasks of earlier periods that have not begun.",
)
@click.option(
    "--wait",
    is_flag=True,
    help="Wait until the task has finished, for at most --timeout, and print its result.",
)
@changing
@pass_setup
def push(setup: Setup, /, batch: Any, wait: bool, **params: Any) -> int:
    """Add a task and print its id.

    PAYLOAD is JSON, or - to read it from stdin.
    """
    if (batch is None) == (params["payload"] is None):
        raise click.UsageError("Give either a PAYLOAD or a --batch of tasks.")
    if batch is not None and (names := given(params)):
        options = ", ".join(f"--{name.replace('_', '-')}" for name in names)
        raise click.UsageError(f"--batch excludes {options}: each task has its own settings.")
    began = time.monotonic()
    now = time.time()
    is_retried = wait or params["period"] is not None
    # The daemon checks each task of a batch.
    request = _request(now, **params) if batch is None else api.QueuePushMany(batch)
    answer = _send(setup, request, is_retried)
    if params["period"] is not None:
        tasks = _tasks_in(setup, answer)
        has_added = answer.result.changed
        are_all_new = has_added and len(tasks) == 1
        if params["key"] is None and not are_all_new:
            _require_same_job(tasks, params["payload"])
        if later := _for_next_period(request, tasks, now, has_added=has_added, **params):
            request_id = f"{setup.request_id}/next" if setup.request_id else ""
            answer = _send(setup, later, is_retried, request_id)
    if isinstance(request, api.QueuePushMany):
        ids = [task.id for task in answer.result.tasks]
        if wait:
            return show_outcomes(setup, ids, began)
        show(answer, *ids)
        return 0
    task_id = answer.result.task.id
    if not answer.result.changed:
        note(f"Task {task_id} has this key already; nothing was changed.")
    if wait:
        return show_outcome(setup, task_id, began)
    show(answer, task_id)
    return 0


def _tasks_in(setup: Setup, answer: Answer[Any]) -> list[api.Task]:
    """Return the pushed tasks. A very large answer has only their ids."""
    if isinstance(answer.result, api.Pushed):
        return [answer.result.task]
    return [
        convert(each, api.Task) if "payload" in each else setup.call(api.QueueGet(each["id"])).task
        for each in answer.json["tasks"]
    ]


def _job_of(payload: object) -> str:
    """Return a digest of a payload, which is all that tells schedules without --key apart."""
    return blake2b(json.dumps(payload, sort_keys=True).encode(), digest_size=8).hexdigest()


def _require_same_job(tasks: list[api.Task], payload: Json) -> None:
    """Raise Conflict if two schedules share the queue's name, and so the keys of its periods."""
    own = _job_of(json.loads(payload.text))
    if other := next((each for each in tasks if _job_of(each.payload) != own), None):
        raise Conflict(
            f"task {other.id} has this period's key and another payload, so this job would never "
            "run",
            hint="give each schedule of the queue its own --key. If this is the same schedule, "
            f"add --key {other.queue}",
        )


def _request(
    now: float,
    hosts: str | None,
    period: Unit | Duration | None,
    zone: ZoneInfo | None,
    only_newest: bool | None,
    **params: Any,
) -> Push:
    task = api.QueuePush(**given(params))
    if period is not None:
        _put_into_period(task, now, period, zone, bool(only_newest))
    elif zone or only_newest:
        raise click.UsageError("--zone and --only-newest need --period.")
    if hosts is None:
        return task
    if params["host"] is not None:
        raise click.UsageError("Give either --host or --hosts.")
    names = dict.fromkeys(name.strip() for name in hosts.split(","))
    if "" in names:  # The cause is often an unset shell variable.
        raise click.UsageError("--hosts has an empty name. Write it as web-1,web-2.")
    shared = api.TaskParams(**given(params))
    tasks = (replace(shared, host=name, key=task.key and f"{task.key}/{name}") for name in names)
    return api.QueuePushMany(tuple(tasks), task.period)


def _put_into_period(
    task: api.QueuePush,
    now: float,
    length: Unit | Duration,
    zone: ZoneInfo | None,
    only_newest: bool,
) -> None:
    """Give the task the key KEY@PERIOD, so that a second push in this period adds nothing."""
    if isinstance(length, Duration):
        if zone is not None:
            raise click.UsageError("--zone needs --period day, week or month.")
        period = _fixed_period(now, length)
    elif zone is None:
        raise click.UsageError(
            f"--period {length} needs a --zone, such as Europe/Berlin or UTC, so that all nodes "
            f"agree when a {length} begins."
        )
    else:
        period = calendar_period(now, length, zone)
    # --only-newest goes by this name, and must not cancel the queue's other jobs.
    schedule = task.key or f"{task.queue}/{_job_of(json.loads(task.payload.text))}"
    task.key = f"{task.key or task.queue}@{period.name}"
    ends_in = Duration(f"{max(math.ceil(period.end - now), 0)}s")
    task.period = api.PeriodParams(schedule, ends_in, only_newest)


def _fixed_period(now: float, length: Duration) -> Period:
    seconds, rest_ms = divmod(length.ms, 1000)
    if not seconds or rest_ms:
        raise click.UsageError("--period must be a whole number of seconds, at least 1s.")
    if seconds > DAY_SECONDS:
        raise click.UsageError(
            "A duration for --period must be at most 24h. Use --period week or --period month, "
            "with --zone."
        )
    return fixed_period(now, seconds)


def _for_next_period(
    request: Push, tasks: list[api.Task], now: float, *, has_added: bool, **params: Any
) -> Push | None:
    """Return another push if summer time has made a timer fire twice in one period.

    `tasks` are those of the period. Raises Conflict if that cannot be told, since the run
    would be lost in silence.
    """
    length = params["period"]
    if not isinstance(length, Duration):
        return None
    seconds = length.ms // 1000
    hour = summer_hour(now, seconds)
    if hour is None:
        if any(may_be_summer_hour(now, seconds, _pushed_at(each)) for each in tasks):
            raise _lost_to_summer_time(tasks[0])
        return None
    due = {each.host for each in tasks if hour.is_of_last_firing(now - _pushed_at(each))}
    if not due and hour.is_first and not has_added:
        raise _lost_to_summer_time(tasks[0])
    if not due:
        return None
    later = _request(now + hour.seconds, **params)
    # The next firing must still find these keys, even if their tasks have ended at once.
    assert later.period is not None
    later.period.ends_in = Duration(f"{hour.shift + hour.seconds}s")
    if isinstance(later, api.QueuePushMany) and isinstance(request, api.QueuePushMany):
        pairs = zip(request.tasks, later.tasks, strict=True)
        later.tasks = tuple(then if then.host in due else present for present, then in pairs)
    return later


def _pushed_at(task: api.Task) -> float:
    return datetime.fromisoformat(task.created_at).timestamp()


def _lost_to_summer_time(task: api.Task) -> Conflict:
    return Conflict(
        f"task {task.id} has this period's key already, and summer time has just begun, here or in "
        "another time zone, so a timer in local time may have lost its run",
        hint=f"unless nefia queue show {task.id} is this run, push it without --period. For a "
        "daily job, use --period day with the timer's --zone",
    )


def _send(setup: Setup, request: Push, is_retried: bool, request_id: str = "") -> Answer[Any]:
    try:
        return _ask(setup, request, is_retried, request_id)
    except Overloaded:
        if of_task := as_push_of_task(request):
            with suppress(InvalidArgument):  # A daemon of 0.11.0 has no reserve for a task.
                return _ask(setup, of_task, is_retried, request_id)
        raise


def _ask(setup: Setup, request: Push, is_retried: bool, request_id: str) -> Answer[Any]:
    if not is_retried:
        return setup.answer(request)

    return through_failover(setup, request, request_id)
