"""Adds tasks. `tasks` says what a key means, and which queues are reserved."""

import math
from collections.abc import Collection, Sequence
from functools import partial
from itertools import compress, count, islice
from sys import intern

from msgspec.structs import replace

from nefia.api.task_facts import (
    RETRY_OF,
    Ending,
    names_a_period,
)
from nefia.state import commands, footprint
from nefia.state.commands import DEFAULT_QUEUE, NewTask
from nefia.state.limits import (
    KEY_MEMORY_MS,
    MAX_GROWN_TASKS_BYTES,
    MAX_KEY_LIFETIMES,
    MAX_NAMED_BYTES,
    MAX_SWEPT_TASKS,
    MAX_TASKS_BYTES,
)
from nefia.state.queue import keys
from nefia.state.queue.senders import key_from
from nefia.state.queue.tasks import (
    NAMED_TASKS_TOO_LARGE,
    Queue,
    as_finished,
)
from nefia.state.records import (
    CANCELLED,
    DONE,
    PENDING,
    RECORD_OVERHEAD_BYTES,
    KeyLifetime,
    Outcome,
    Period,
    PushedOutcome,
    Refusal,
    Task,
    TasksOutcome,
    TaskState,
    TimeOutcome,
)
from nefia.state.tables import BLOCK_SIZE

REPLACED = "A newer period has replaced it."
NOT_KEPT = "The task has finished, and its result is no longer kept."


def _as_pushed(
    number: int, new: NewTask, now: int, schedule: str | None = None, key_lifetime_ms: int = 0
) -> Task:
    return Task(
        number,
        intern(new.queue or DEFAULT_QUEUE),
        intern(new.host),
        new.payload,
        new.priority,
        now + new.delay_ms if new.delay_ms else now,
        0,  # attempt
        new.max_attempts,
        new.key,
        PENDING,
        "",  # worker
        0,  # token
        0,  # lease_expires_ms
        b"",  # result
        "",  # error
        now,
        now,
        0,  # finished_ms
        schedule,
        None,  # ending
        key_lifetime_ms,
    )


def _stand_in(number: int, new: NewTask, state: TaskState, now: int) -> Task:
    """Return the answer to a push of `new`, whose key belongs to a task that has gone."""
    task = replace(_as_pushed(number, new, now), state=state)
    return as_finished(task, state, now, result=b"", error=NOT_KEPT) if task.is_finished else task


def _refusal_unless_runs(tasks: Sequence[NewTask], reserved: Collection[str]) -> Refusal | None:
    for new in tasks:
        queue = new.queue or DEFAULT_QUEUE
        if queue in reserved and not names_a_period(new.key):
            return Refusal(
                "conflict",
                f"The service {queue} has a schedule, so its queue holds only its runs. Push other "
                f"tasks to another queue. To run the job now, use nefia service run {queue}.",
            )
    return None


def growth_bytes(queue: Queue, tasks: Sequence[NewTask], now: int) -> int:
    """Return the most that a push of these tasks adds to `footprint_bytes`."""
    added = [
        new
        for new in tasks
        if not (new.key and queue.holder(new.queue or DEFAULT_QUEUE, new.key, now))
    ]
    content_bytes = sum(map(footprint.of_new_content, added))
    buckets = queue.index.new_buckets(added)
    growth_bytes = footprint.of_tasks(len(added), len(added), content_bytes, buckets)
    if queue.retention is not None:
        growth_bytes += footprint.TABLE_BLOCK_BYTES * math.ceil(len(added) / BLOCK_SIZE)
    return growth_bytes


def push(queue: Queue, command: commands.PushTasks, now: int) -> Outcome:
    """Add all tasks or none. The caller must `flush` before anything but another push."""
    tasks = command.tasks
    if (reserved := queue.reserved()) and (no_run := _refusal_unless_runs(tasks, reserved)):
        return no_run
    added_bytes = 0
    has_keys = False
    for new in tasks:
        added_bytes += RECORD_OVERHEAD_BYTES + len(new.payload)
        if new.key:
            has_keys = True
    is_own = type(command) is commands.PushClusterEvent
    most_bytes = MAX_GROWN_TASKS_BYTES if is_own else MAX_TASKS_BYTES
    if queue.index.size_bytes + added_bytes > most_bytes:
        return Refusal(
            "overloaded",
            f"All tasks, finished ones too, take {most_bytes} bytes, the most allowed.",
        )
    if not has_keys:
        return TasksOutcome(tuple(_add(queue, command, tasks, now)), (True,) * len(tasks))
    if len(tasks) > 1 and not queue.format3 and _keyed_bytes(queue, tasks, now) > MAX_NAMED_BYTES:
        return NAMED_TASKS_TOO_LARGE
    # An event is known by its id alone, since its tasks have the time at which it arrived.
    is_event = is_own or type(command) is commands.PushBeaconEvent
    if queue.has_safe_defaults and not is_event:
        refusal = keys.conflict(command, partial(queue.holder, now=now))
        if refusal:
            return refusal
    pushed, changed = zip(*[_push_one(queue, command, new, now) for new in tasks], strict=True)
    return TasksOutcome(pushed, changed)


def push_by_task(queue: Queue, command: commands.ByTask, now: int) -> Outcome:
    outcome = push(queue, command, now)
    pusher = queue.leased(command.by_task, command.by_token, now)
    if isinstance(outcome, TasksOutcome) and isinstance(pusher, Task):
        queue.table.put(pusher.number, replace(pusher, has_used_reserve=True), pusher)
    return outcome


def repeat_push(
    queue: Queue, push: commands.PushTasks, first: PushedOutcome, then_ms: int
) -> Outcome:
    """Return the answer to a push that was applied at `then_ms`, and is asked for again."""
    queue.flush()
    existing = {position: (number, state) for position, number, state in first.existing}
    numbers = count(first.first)
    tasks = []
    for position, new in enumerate(push.tasks):
        if position in existing:
            number, state = existing[position]
            tasks.append(queue.table.get(number) or _stand_in(number, new, state, then_ms))
        else:
            tasks.append(_new_task(queue, push, next(numbers), new, then_ms))
    return TasksOutcome(tuple(tasks), tuple([it not in existing for it in range(len(tasks))]))


def push_period(queue: Queue, command: commands.PushPeriod, now: int) -> Outcome:
    outcome = push(queue, command, now)
    if not isinstance(outcome, TasksOutcome):
        return outcome
    added = list(compress(outcome.tasks, outcome.changed))
    for task in added:
        period = Period(task.number, command.schedule, now + command.ends_in_ms)
        queue.index.periods.put(task.number, period)
    if command.only_newest and added:
        queue.flush()
        for task in _outdated(queue, command.schedule, added):
            queue.finish(task, CANCELLED, now, b"", REPLACED, queue.stated(Ending.NONE))
    return outcome


def _outdated(queue: Queue, schedule: str, newest: Sequence[Task]) -> list[Task]:
    """Return the tasks of earlier periods that wait for their first attempt.

    A task that waits for another attempt stays. Otherwise a job that always fails might never
    be dead, and nobody would be told.
    """
    newest_keys = {task.host: task.key for task in newest}
    numbers = queue.index.numbers_after(0, newest[0].queue, PENDING, "")
    outdated = []
    for number in islice(numbers, MAX_SWEPT_TASKS):
        task = queue.table[number]
        period = queue.index.periods.records.get(number)
        is_of_schedule = period is not None and period.schedule == schedule
        if is_of_schedule and not task.token and task.key < newest_keys.get(task.host, ""):
            outdated.append(task)
    return outdated


def push_beacon_event(queue: Queue, command: commands.PushBeaconEvent, now: int) -> Outcome:
    return push(queue, replace(command, tasks=tasks_of_event(queue, command, now)), now)


def tasks_of_event(
    queue: Queue, command: commands.PushBeaconEvent, now: int
) -> tuple[NewTask, ...]:
    """Return the event's tasks with the keys that name their sender.

    If a task already holds the plain key, the event was first sent below feature level 6. The
    key then stays plain, so that the repetition is recognized.
    """
    return tuple(
        new
        if queue.holder(new.queue or DEFAULT_QUEUE, new.key, now)
        else replace(new, key=key_from(command.sender, new.key))
        for new in command.tasks
    )


def set_key_lifetime(queue: Queue, command: commands.SetKeyLifetime, _: int) -> Outcome:
    """It applies to later pushes. A task keeps its own, so no expired key ever returns."""
    name = command.queue
    lifetimes = queue.key_lifetimes
    if command.lifetime_ms == KEY_MEMORY_MS:
        if name in lifetimes.records:
            lifetimes.remove(name)
    elif name in queue.reserved():
        return Refusal("conflict", f"The queue {name} is that of a schedule, whose keys stay.")
    elif name not in lifetimes.records and len(lifetimes.records) >= MAX_KEY_LIFETIMES:
        return Refusal(
            "conflict",
            f"{MAX_KEY_LIFETIMES} queues have a lifetime for their keys, which is the limit. "
            "Give 24h to one that needs none.",
        )
    else:
        lifetimes.put(name, KeyLifetime(name, command.lifetime_ms))
    return TimeOutcome()


def _keyed_bytes(queue: Queue, tasks: Sequence[NewTask], now: int) -> int:
    """Return the size of the tasks in the answer to those of `tasks` that have a key."""
    sizes: dict[tuple[str, str], int] = {}
    total_bytes = 0
    for new in tasks:
        if new.key:
            name = new.queue or DEFAULT_QUEUE, new.key
            holder = queue.holder(*name, now)
            size_bytes = holder.size_bytes if isinstance(holder, Task) else len(new.payload)
            total_bytes += sizes.setdefault(name, size_bytes)
    return total_bytes


def _push_one(queue: Queue, push: commands.PushTasks, new: NewTask, now: int) -> tuple[Task, bool]:
    """Add a task unless another holds its key. Return the task, and whether it is new."""
    if new.key and (holder := queue.holder(new.queue or DEFAULT_QUEUE, new.key, now)):
        if not isinstance(holder, Task):
            return _stand_in(holder.number, new, DONE, now), False
        return holder, False
    (task,) = _add(queue, push, (new,), now)
    if new.key:
        queue.index.hold_key(task)
    return task, True


def _add(queue: Queue, push: commands.PushTasks, tasks: Sequence[NewTask], now: int) -> list[Task]:
    """Add all tasks. If one raises an exception, nothing has changed."""
    added = [
        _new_task(queue, push, number, new, now)
        for number, new in enumerate(tasks, queue.last_task + 1)
    ]
    for task in added:
        queue.index.count(task.queue, RECORD_OVERHEAD_BYTES + len(task.payload))
    queue.last_task += len(added)
    queue.pushed += added
    return added


def _new_task(queue: Queue, push: commands.PushTasks, number: int, new: NewTask, now: int) -> Task:
    if queue.level is None:
        return _as_pushed(number, new, now)
    if not new.key:
        return _as_pushed(number, new, now, schedule="")
    if new.queue in queue.reserved():
        return _as_pushed(number, new, now, schedule=intern(new.queue))
    # The copy of a failed run has a period only in order to stay as long as that run.
    if isinstance(push, commands.PushPeriod) and not push.schedule.startswith(RETRY_OF):
        return _as_pushed(number, new, now, schedule=intern(push.schedule))
    chosen = queue.key_lifetimes.records.get(new.queue or DEFAULT_QUEUE)
    if chosen and type(push) in commands.PLAIN_PUSHES:  # An event is recognized for a day.
        return _as_pushed(number, new, now, schedule="", key_lifetime_ms=chosen.lifetime_ms)
    return _as_pushed(number, new, now, schedule="")
