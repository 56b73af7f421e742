"""Cancels, retries and removes tasks for an operator, singly or in bulk."""

from msgspec.structs import replace

from nefia.api.task_facts import (
    Ending,
)
from nefia.state import commands
from nefia.state.limits import (
    MAX_NAMED_BYTES,
    MAX_SWEPT_TASKS,
    effort,
)
from nefia.state.queue.detached import (
    ABANDONED,
    AWAITS_STOP,
)
from nefia.state.queue.tasks import NAMED_TASKS_TOO_LARGE, Queue
from nefia.state.records import (
    CANCELLED,
    DEAD,
    DONE,
    LEASED,
    PENDING,
    DeadTaskKeeping,
    Outcome,
    OvertakenOutcome,
    Refusal,
    StoppingOutcome,
    SweepOutcome,
    Task,
    TasksOutcome,
    TaskState,
    TimeOutcome,
)
from nefia.state.validation import task_number


def cancel(queue: Queue, command: commands.CancelTask, now: int) -> Outcome:
    """Cancel a task. Cancelling it again changes nothing."""
    task = queue.find(command.id)
    if isinstance(task, Refusal):
        return task
    if task.state is CANCELLED:
        return TasksOutcome((task,), (False,))
    if task.state in (DONE, DEAD):
        return Refusal("conflict", f"Task {task.id} is {task.state.value} already.")
    if not queue.detached.has_begun(task):
        return queue.finish(task, CANCELLED, now, result=b"", error=task.error)
    if command.abandons:
        return queue.finish(task, CANCELLED, now, b"", ABANDONED, queue.stated(Ending.UNKNOWN))
    return _ask_for_stop(queue, task, now)


def _ask_for_stop(queue: Queue, task: Task, now: int) -> Outcome:
    """Offer a detached task at once, so that the next free worker stops its work.

    Its lease ends as if it had expired, so a result that is on its way still counts.
    """
    if queue.detached.is_cancelled(task):
        return TasksOutcome((task,), (False,))
    queue.detached.cancel(task)
    queue.order.move(task, queue.order.place_ms(task))
    offered = replace(
        task,
        state=PENDING,
        run_at_ms=now,
        error=AWAITS_STOP,
        updated_ms=now,
        ending=queue.stated(Ending.NONE),
    )
    if task.state is LEASED:
        offered = replace(offered, attempt=task.attempt - 1, lease_expires_ms=now)
    return queue.change(task, offered)


def retry(queue: Queue, command: commands.RetryTask, now: int) -> Outcome:
    task = queue.find(command.id)
    if isinstance(task, Refusal):
        return task
    if command.hastens and task.state is PENDING and task.token and task.run_at_ms > now:
        return _hasten(queue, task, now)
    if task.state not in (DEAD, CANCELLED):
        return Refusal("conflict", f"Task {task.id} is {task.state.value}, not dead or cancelled.")
    if command.in_place and (later := queue.order.overtaken_by(task)):
        return Refusal("conflict", f"Task {later} has run on the host after task {task.id}.")
    if task.key:
        holder = queue.holder(task.queue, task.key, now)
        if holder is not None and holder is not task:
            taken = f"Task {holder.number} has the key of task {task.id} now."
            return Refusal("conflict", taken)
        queue.index.hold_key(task)
    requeued = replace(
        task,
        state=PENDING,
        run_at_ms=now,
        attempt=0,
        lease_expires_ms=0,
        error="",
        updated_ms=now,
        finished_ms=0,
        is_restored=False,
        ending=queue.stated(Ending.NONE),
    )
    place_ms = min(queue.order.place_ms(task), now) if command.in_place else None
    queue.order.move(task, place_ms)
    return queue.change(task, requeued)


def _hasten(queue: Queue, task: Task, now: int) -> Outcome:
    """End the pause before a task's next attempt. It keeps its place, and its attempts."""
    queue.order.move(task, queue.order.place_ms(task))
    return queue.change(task, replace(task, run_at_ms=now, updated_ms=now))


def sweep(queue: Queue, command: commands.SweepTasks, now: int) -> Outcome:
    """Retry or cancel each matching task.

    A task is skipped if another task holds its key, or with `in_place` if it is overtaken.
    """
    tasks, cursor = _matching(queue, command)
    overtaken = [it.number for it in tasks if command.in_place and queue.order.overtaken_by(it)]
    outcomes = [
        retry(queue, commands.RetryTask(task.id, command.in_place), now)
        if task.is_finished
        else cancel(queue, commands.CancelTask(task.id), now)
        for task in ([] if command.dry_run else tasks)
    ]
    affected = sum(isinstance(outcome, TasksOutcome) for outcome in outcomes)
    if overtaken:
        return OvertakenOutcome(len(tasks), affected, cursor, tuple(overtaken))
    stopping = [task.number for task in tasks if queue.detached.is_cancelled(task)]
    if stopping and not command.dry_run:
        return StoppingOutcome(len(tasks), affected, cursor, tuple(stopping))
    return SweepOutcome(len(tasks), affected, cursor)


def remove_matching(queue: Queue, command: commands.RemoveMatchingTasks, _: int) -> Outcome:
    """Remove the matching tasks. Spent keys follow the done tasks, and count as such."""
    tasks, cursor = _matching(queue, command)
    removed = [] if command.dry_run else [task for task in tasks if not _is_at_work(queue, task)]
    for task in removed:
        queue.remove(task.number)
    if queue.keeping and command.state == DEAD and not command.dry_run:
        queue.keeping = DeadTaskKeeping(dropped=0)
    if command.state != DONE or command.host or cursor is not None:
        return SweepOutcome(len(tasks), len(removed), cursor)
    if command.dry_run:
        return SweepOutcome(len(tasks) + queue.spent.count(command.queue), 0, None)
    freed = queue.spent.remove_some(command.queue, MAX_SWEPT_TASKS - len(tasks))
    cursor = str(queue.last_task) if queue.spent.count(command.queue) else None
    return SweepOutcome(len(tasks) + freed, len(removed) + freed, cursor)


def _is_at_work(queue: Queue, task: Task) -> bool:
    return task.state is LEASED or queue.detached.has_begun(task)


def _matching(queue: Queue, command: commands.SweepTasks) -> tuple[list[Task], str | None]:
    """Return the tasks of one step of a sweep, and the cursor if more follow."""
    after = task_number(command.cursor) or 0
    state = TaskState(command.state)
    numbers = queue.index.numbers_after(after, command.queue, state, command.host)
    tasks: list[Task] = []
    left = MAX_SWEPT_TASKS
    while left > 0 and (number := next(numbers, None)) is not None:
        tasks.append(queue.table[number])
        left -= effort(tasks[-1].size_bytes)
    return tasks, None if next(numbers, None) is None else tasks[-1].id


def remove(queue: Queue, command: commands.RemoveTasks, _: int) -> Outcome:
    """Remove the tasks that exist. If any of them is at work, none is removed."""
    numbers = dict.fromkeys(map(task_number, command.ids))
    tasks = [task for number in numbers if (task := queue.table.get(number or 0))]
    if sum([task.size_bytes for task in tasks]) > MAX_NAMED_BYTES:
        return NAMED_TASKS_TOO_LARGE
    for task in tasks:
        if task.state is LEASED:
            return Refusal("conflict", f"Task {task.id} is leased to {task.worker}.")
        if queue.detached.has_begun(task):
            return Refusal("conflict", f"The work of task {task.id} may still run; cancel it.")
    for task in tasks:
        queue.remove(task.number)
    return TimeOutcome()
