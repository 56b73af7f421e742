"""`--failed` of `nefia queue list` and `nefia queue retry`.

A worker with `--retry-on` finishes a task whose command has failed, and keeps the exit code in the
result. So the state alone does not tell which tasks have failed.
"""

import json
import math
import time
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from nefia.api import queue as api
from nefia.api.action import Change
from nefia.api.task_facts import RETRY_OF, Work, work_done_by, work_left_by
from nefia.api.values import MAX_PAGE_RECORDS, Duration, Json
from nefia.base.errors import Conflict, NefiaError
from nefia.base.text import listed
from nefia.cli.framework import Setup
from nefia.cli.output import json_line, note, show
from nefia.cli.queue.periods import latest_end
from nefia.cli.retries import through_failover
from nefia.cli.worker.result import has_failed, may_have_succeeded
from nefia.state.limits import MAX_PERIOD_MS

MAX_SHOWN_PAYLOAD_CHARACTERS = 80


def failed_tasks(setup: Setup, request: api.QueueList) -> list[api.Task]:
    """Return the failed tasks that nobody has run again, oldest first.

    A task counts as run again if a later task has the same work (`api.task_facts`), and was not
    cancelled. If that task has succeeded and has gone, the daemon says so.
    """
    standing: dict[str, api.Task] = {}
    left: defaultdict[Work, list[str]] = defaultdict(list)
    for page in _pages(setup, request):
        redone = set(page.redone or ())
        for task in page.tasks:
            facts = task.queue, task.host, task.schedule or "", _payload_text(task.payload)
            for work in () if task.state == "cancelled" else work_done_by(*facts):
                for task_id in left.pop(work, ()):
                    standing.pop(task_id, None)
            if has_failed(task) and task.id not in redone:
                standing[task.id] = task
                for work in work_left_by(*facts):
                    left[work].append(task.id)
    return list(standing.values())


def _pages(setup: Setup, request: api.QueueList) -> Iterator[api.TaskPage]:
    request = replace(request, limit=MAX_PAGE_RECORDS)
    while True:
        page = setup.call(request)
        yield page
        if page.cursor is None:
            return
        request = replace(request, cursor=page.cursor)


def _payload_text(payload: object) -> str:
    return json.dumps(payload, sort_keys=True)


def retry_one(setup: Setup, task_id: str) -> None:
    task = setup.call(api.QueueGet(task_id)).task
    if not has_failed(task):
        raise Conflict(f"task {task.id} is {task.state}, and has not failed")
    ids = _run_again(setup, [task], in_place=())
    show(_counts([task], ids, overtaken=[]), f"Failed tasks: {len(ids)} retried.")


def suggest_option(setup: Setup, task_id: str, refusal: Conflict) -> None:
    """Add a hint to the refusal of a plain retry, if `--failed` would run the task again."""
    with suppress(NefiaError):  # The refusal matters more than its hint.
        task = setup.call(api.QueueGet(task_id)).task
        if task.state == "done" and has_failed(task):
            what = (
                "may have succeeded, so check that first"
                if may_have_succeeded(task)
                else "has failed"
            )
            refusal.hint = (
                f"Its command {what}. To run it again, use `nefia queue retry --failed {task.id}`."
            )


def retry_all(setup: Setup, request: api.QueueList, payload: Json | None, dry_run: bool) -> None:
    tasks = failed_tasks(setup, request)
    if payload is not None:
        wanted = _payload_text(json.loads(payload.text))
        tasks = [task for task in tasks if _payload_text(task.payload) == wanted]
    _require_one_payload(tasks)
    if unknown := [task.id for task in tasks if may_have_succeeded(task)]:
        note(
            f"These tasks are left out, since their commands may have succeeded: {listed(unknown)}."
            " Check what they have done, and then use `nefia queue retry --failed ID`."
        )
    tasks = [task for task in tasks if not may_have_succeeded(task)]
    orders = {task.id: _order_of(setup, task) for task in tasks}
    overtaken = [task_id for task_id, order in orders.items() if order and order.overtaken_by]
    note_overtaken(overtaken, "nefia queue retry --failed ID")
    tasks = [task for task in tasks if task.id not in overtaken]
    if dry_run:
        names = [task.host or task.id for task in tasks]
        summary = f"{len(tasks)} would run again" + (f": {listed(names)}" if names else "")
        show(_counts(tasks, [], overtaken), f"Failed tasks: {summary}.")
    else:
        ids = _run_again(setup, tasks, in_place={each for each in orders if orders[each]})
        show(_counts(tasks, ids, overtaken), f"Failed tasks: {len(ids)} retried.")


def _order_of(setup: Setup, task: api.Task) -> api.PlaceInOrder | None:
    """Return where the task stands, if the tasks of its host run in order."""
    if not task.host:
        return None
    return setup.call(api.QueueGet(task.id)).order or None


def note_overtaken(ids: Sequence[str], retry_command: str) -> None:
    """Name each task that a retry in bulk skips, and the command that runs it all the same."""
    if ids:
        note(
            "These tasks are skipped, since they would undo a later command on their host: "
            f"{', '.join(ids)}. To run one after that command all the same, use `{retry_command}`."
        )


def _counts(tasks: list[api.Task], ids: list[str], overtaken: list[str]) -> dict[str, object]:
    counts = {"matched": len(tasks) + len(overtaken), "affected": len(ids), "ids": ids}
    return counts | {"overtaken": overtaken} if overtaken else counts


def _require_one_payload(tasks: list[api.Task]) -> None:
    """Raise Conflict if the tasks have different payloads.

    The queue may also hold the failures of unrelated commands, which must not run again unasked.
    """
    payloads = dict.fromkeys(json_line(task.payload) for task in tasks)
    if len(payloads) > 1:
        shown = [text[:MAX_SHOWN_PAYLOAD_CHARACTERS] for text in payloads]
        raise Conflict(
            f"the failed tasks have {len(payloads)} different payloads: {listed(shown)}",
            hint="choose one with --payload JSON, or one task by its ID",
        )


def _run_again(setup: Setup, tasks: list[api.Task], in_place: Container[str]) -> list[str]:
    """Requeue the tasks, one request each, and return the ids under which they run.

    `in_place` has the ids of those that keep their place. If a request fails, the command can be
    repeated.
    """
    ids = []
    for task in tasks:
        host = f" for {task.host}" if task.host else ""
        again, is_new = _requeue(setup, task, task.id in in_place)
        copy = "" if again.id == task.id else f" as task {again.id}"
        if is_new:
            ids.append(again.id)
            note(f"Task {task.id}{host} runs again{copy}.")
        else:
            note(f"Task {task.id}{host} was retried already{copy}, which is {again.state}.")
    return ids


def _requeue(setup: Setup, task: api.Task, in_place: bool) -> tuple[api.Task, bool]:
    """Return the task that does the work again, and whether it does so because of this call."""
    request_id = f"{setup.request_id}/{task.id}" if setup.request_id else ""
    answer = through_failover(setup, retry_of(task, in_place), request_id).result
    if answer.task.state in ("dead", "cancelled"):  # It is the copy of an earlier retry.
        return _requeue(setup, answer.task, in_place)
    return answer.task, has_started(answer)


def retry_of(task: api.Task, in_place: bool = False) -> Change[api.OneTask | api.Pushed]:
    """Return the request that runs a failed task again, for the command line and for MCP.

    A dead task is requeued. A done task keeps its result, and is repeated as a new task. The key of
    that copy names the old task, so two people who retry it get the same copy.
    """
    if task.state != "done":
        return api.QueueRetry(task.id, in_place)
    return api.QueuePush(
        payload=Json.of(task.payload),
        queue=task.queue,
        host=task.host,
        priority=task.priority,
        key=api.key_of_copy(task.key, task.id),
        max_attempts=task.max_attempts,
        period=_period_of_copy(task),
    )


def has_started(answer: api.OneTask | api.Pushed) -> bool:
    """Tell whether a `retry_of` has started the task in its answer, and no earlier retry."""
    return not isinstance(answer, api.Pushed) or answer.changed


def _period_of_copy(task: api.Task) -> api.PeriodParams | None:
    """Keep the copy for as long as the task of a week or month, which stays until its period ends.

    Once the copy had expired, the task would count as failed again. A shorter period needs no
    such care, since the next period's task takes the copy's place.
    """
    end = latest_end(task.key)
    seconds = 0 if end is None else math.ceil(end - time.time())
    if seconds <= 0:
        return None
    ends_in = Duration(f"{min(seconds, MAX_PERIOD_MS // 1000)}s")
    # Under the name of the task's schedule, `--only-newest` would cancel the copy.
    return api.PeriodParams(f"{RETRY_OF}{task.id}", ends_in)
