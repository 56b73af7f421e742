"""Ends a task's attempt: by its worker's report, or because its lease has run out."""

from collections.abc import Sequence
from hashlib import blake2b
from itertools import islice

from msgspec.structs import replace

from nefia.api.task_facts import (
    Ending,
    ending_of_error,
    ending_of_result,
    lease_expiry,
)
from nefia.state import commands
from nefia.state.limits import (
    MAX_GROWN_TASKS_BYTES,
    MAX_SWEPT_TASKS,
    effort,
)
from nefia.state.migrations import entries_format3
from nefia.state.queue.detached import (
    WORKER_VANISHED,
)
from nefia.state.queue.facts import exit_code_of, has_failed
from nefia.state.queue.failed import shortened
from nefia.state.queue.index import (
    ANY,
)
from nefia.state.queue.tasks import Queue, as_finished, lease_refusal
from nefia.state.records import (
    CANCELLED,
    DEAD,
    DONE,
    LEASED,
    PENDING,
    DeadTaskFate,
    Outcome,
    Refusal,
    Task,
    TasksOutcome,
)

BACKOFF_MS = (10_000, 300_000, 600_000)
"""The delay after the first failure, the second, and every later one. A brief fault costs seconds,
and the default three attempts outlast a restart of a service that the task depends on."""
OUTDATED = "It is not tried again, since a newer run has finished."
_NO_ROOM_FOR_TEXT = Refusal(
    "overloaded", f"All tasks take {MAX_GROWN_TASKS_BYTES} bytes: no more results or errors fit."
)


def backoff_ms(number: int, attempt: int, delays_ms: Sequence[int] = BACKOFF_MS) -> int:
    """Return how long a task waits after `attempt`, which counts from 1, has failed.

    The wait is between half of the delay and all of it. The jitter depends only on the task and the
    attempt, so tasks that failed together do not return together, and all nodes agree.
    """
    delay_ms = delays_ms[min(attempt, len(delays_ms)) - 1]
    jitter = blake2b(f"{number} {attempt}".encode(), digest_size=4).digest()
    half_ms = delay_ms // 2
    return half_ms + int.from_bytes(jitter) % (half_ms + 1)


def ack(queue: Queue, command: commands.AckTask, now: int) -> Outcome:
    task = queue.leased(command.id, command.token, now)
    return task if isinstance(task, Refusal) else _done(queue, task, command, now)


def ack_even_if_late(queue: Queue, task: Task, command: commands.AckTask, now: int) -> Outcome:
    """Like `ack`, but also after the lease's end, if nobody has claimed the task since."""
    refusal = lease_refusal(task, command.id, command.token, now)
    if refusal is not None:
        if refusal.code != "lease_lost":
            return refusal
        if task.key and queue.holder(task.queue, task.key, now) is not task:
            return refusal  # It has been dead for so long that its key may be another task's.
    return _done(queue, task, command, now)


def _done(queue: Queue, task: Task, command: commands.AckTask, now: int) -> Outcome:
    if queue.retention is None and _has_grown_too_much(queue) and command.result != b"null":
        return _NO_ROOM_FOR_TEXT
    ending = _note_ack(queue, task, command, now)
    outcome = queue.finish(task, DONE, now, command.result, command.error_text, ending)
    if task.schedule:
        _cancel_outdated_runs(queue, task.queue, now)
    if queue.dead.outstanding and (task.queue, task.host) in queue.dead.outstanding:
        _make_good(queue, outcome.tasks[0])
    return outcome


def _note_ack(queue: Queue, task: Task, ack: commands.AckTask, now: int) -> Ending | None:
    """Count an ack in its queue's streak, and return the ending that the task stores."""
    ending = ack.ending if isinstance(ack, commands.AckWithEnding) else ending_of_result(ack.result)
    queue.streaks.note(task, ending, now)
    return queue.stated(ending)


def _make_good(queue: Queue, done: Task) -> None:
    """Settle the dead tasks whose work `done` has done. One that was only kept is removed."""
    if queue.keeping is None:
        return
    while queue.making_good_left > 0:
        task = queue.dead.redone_by(done, queue.table)
        if task is None or (has_failed(done) if queue.level else exit_code_of(done) != 0):
            return
        queue.making_good_left -= effort(task.size_bytes + done.size_bytes)
        if queue.dead.is_kept(task):
            queue.remove(task.number)
        else:
            queue.set_fate(DeadTaskFate(task.number, is_made_good=True))


def ack_action(queue: Queue, command: commands.AckAction, now: int) -> Outcome:
    """Acknowledge a task and drop its payload.

    The payload stays if a remembered answer holds it, such as that to `queue retry`. Snapshots
    store it once for both, so the two must be equal (see `deduplication.without_texts`).
    """
    task = queue.leased(command.id, command.token, now)
    if isinstance(task, Refusal):
        return task
    if queue.is_payload_remembered(task.number):
        return ack(queue, command, now)
    done = as_finished(task, DONE, now, command.result, "", _note_ack(queue, task, command, now))
    return queue.change(task, replace(done, payload=b"null"))


def fail(queue: Queue, command: commands.FailTask, now: int, has_room: bool = True) -> Outcome:
    """`has_room` says that the state has room for the whole error."""
    task = queue.leased(command.id, command.token, now)
    if isinstance(task, Refusal):
        return task
    if _has_grown_too_much(queue) and command.error and queue.level is None:
        return _NO_ROOM_FOR_TEXT
    ending = _ending_of_failure(command)
    queue.streaks.note(task, ending, now)
    if _has_grown_too_much(queue) and queue.level is not None:
        has_room = False
    error = command.error if has_room else shortened(command.error)
    outcome = _end_attempt(queue, task, command, error, queue.stated(ending), now)
    if task.schedule:
        _cancel_outdated_runs(queue, task.queue, now)
    return outcome


def _ending_of_failure(report: commands.FailTask) -> Ending:
    if isinstance(report, commands.FailWithEnding):
        return report.ending
    return (
        Ending.NONE if isinstance(report, commands.PostponeTask) else ending_of_error(report.error)
    )


def _end_attempt(
    queue: Queue,
    task: Task,
    command: commands.FailTask,
    error: str,
    ending: Ending | None,
    now: int,
) -> Outcome:
    attempt = task.attempt
    if isinstance(command, commands.PostponeTask):
        attempt -= 1
        queue.order.move(task, queue.order.place_ms(task))
    elif queue.detached.is_cancelled(task):
        return queue.finish(task, CANCELLED, now, b"", error, ending)
    else:
        queue.detached.forget(task)
    is_final = ending is Ending.FAILED and _runs_like_cron(queue, task.queue)
    if attempt >= task.max_attempts or is_final:
        return queue.finish(task, DEAD, now, b"", error, ending)
    delay_ms = command.retry_after_ms
    if delay_ms is None:
        delays_ms = entries_format3.BACKOFF_MS if queue.format3 else BACKOFF_MS
        delay_ms = backoff_ms(task.number, task.attempt, delays_ms)
    waiting = replace(
        task,
        state=PENDING,
        run_at_ms=now + delay_ms,
        attempt=attempt,
        lease_expires_ms=0,
        error=error,
        updated_ms=now,
        ending=ending,
    )
    return queue.change(task, waiting)


def _runs_like_cron(queue: Queue, name: str) -> bool:
    schedule = queue.reserved().get(name)
    return schedule is not None and not schedule.repeats_failures


def _cancel_outdated_runs(queue: Queue, name: str, now: int) -> None:
    """Cancel the interrupted runs that wait, although a newer run has finished."""
    if not _runs_like_cron(queue, name):
        return
    newest = queue.index.bucket(name, ANY).last_of(DONE, DEAD)
    for number in [*islice(queue.index.numbers_after(0, name, PENDING, ANY), MAX_SWEPT_TASKS)]:
        task = queue.table[number]
        if number < newest and task.attempt:
            queue.finish(task, CANCELLED, now, result=b"", error=OUTDATED)


def _has_grown_too_much(queue: Queue) -> bool:
    return queue.index.size_bytes > MAX_GROWN_TASKS_BYTES and not queue.format3


def release(queue: Queue, leases: Sequence[tuple[int, int]], now: int) -> TasksOutcome:
    """Requeue tasks that were not begun, by number and token. Their attempt does not count."""
    released: list[Task] = []
    for number, token in leases:
        task = queue.leased(str(number), token, now)
        if isinstance(task, Task):
            waiting = replace(
                task,
                state=PENDING,
                attempt=task.attempt - 1,
                lease_expires_ms=0,
                updated_ms=now,
            )
            queue.replace(task, waiting)
            released.append(waiting)
    return TasksOutcome(tuple(released), (True,) * len(released))


def lose_lease(queue: Queue, task: Task, now: int) -> None:
    """End an expired lease. The token stays, to answer a late worker.

    The attempt counts, unless the next worker can go on with it.
    """
    lost = replace(
        task,
        state=PENDING,
        error=lease_expiry(task.worker),
        updated_ms=now,
        lease_expires_ms=min(task.lease_expires_ms, now),
        ending=queue.stated(Ending.UNKNOWN),
    )
    if queue.detached.get(task):
        lost = replace(
            lost,
            error=WORKER_VANISHED,
            attempt=task.attempt - 1,
            ending=queue.stated(Ending.NONE),
        )
    elif task.attempt >= task.max_attempts:
        lost = replace(lost, state=DEAD, finished_ms=now)
    queue.replace(task, lost)
    if task.schedule:
        _cancel_outdated_runs(queue, task.queue, now)


def end_leases_before(queue: Queue, term: int, now: int) -> None:
    """Offer the detached tasks of an ended tenure's services to the next worker."""
    for number in queue.detached.begun_before(term):
        task = queue.table[number]
        if task.state is LEASED:
            lose_lease(queue, task, now)
