"""Leases tasks to workers. `tasks` says in which order."""

from collections.abc import Iterator, Sequence
from itertools import islice
from sys import intern

from msgspec.structs import replace

from nefia.api.task_facts import (
    Ending,
    lease_expiry,
)
from nefia.state import commands, footprint
from nefia.state.limits import (
    MAX_ANSWER_BYTES,
    MAX_CLAIM_TASKS,
    MAX_RESULT_BYTES,
    MAX_SWEPT_TASKS,
    MIN_LEASES,
    effort,
)
from nefia.state.queue.detached import (
    RESTORED,
)
from nefia.state.queue.facts import ending_of, is_scheduled
from nefia.state.queue.index import (
    ANY,
    ReadyTasks,
    next_to_claim,
    oldest_to_claim,
)
from nefia.state.queue.tasks import Queue
from nefia.state.records import (
    DEAD,
    LEASED,
    Outcome,
    Refusal,
    Task,
    TasksOutcome,
    TimeOutcome,
)

OVERTAKEN = "It is not tried again, since task {later} has run on the host after it."


def most_leases(limit_bytes: int) -> int:
    """Return how many tasks may be leased at once, so that their largest results fit the limit."""
    return max(MIN_LEASES, limit_bytes // footprint.weighted(MAX_RESULT_BYTES))


def _detaches(claim: commands.ClaimTasks) -> bool:
    return isinstance(claim, commands.ClaimInSlot) and claim.detaches


def claim(queue: Queue, command: commands.ClaimTasks, now: int) -> Outcome:
    """Lease ready tasks. It stops early if the answer gets too large, but not before one."""
    worker = intern(command.worker)
    claimed: list[Task] = []
    claimed_bytes = 0
    is_ahead = isinstance(command, commands.ClaimInSlot)
    is_in_order = isinstance(command, commands.ClaimInOrder)
    detaches = _detaches(command)
    most = min(command.limit, MAX_CLAIM_TASKS, leases_left(queue, command))
    for task in islice(_claimable(queue, command, now), max(most, 0)):
        # A worker that cannot collect detached work is told that the work may have been done.
        is_uncollectable = not detaches and queue.detached.has_begun(task)
        is_alone = is_ahead and is_claimed_alone(queue, task)
        if is_alone and claimed:
            break
        leased = replace(
            task,
            state=LEASED,
            attempt=task.attempt + 1,
            worker=worker,
            token=queue.last_token + 1,
            lease_expires_ms=now + command.lease_ms,
            error=lease_expiry(task.worker) if is_uncollectable else task.error,
            updated_ms=now,
            ending=queue.stated(Ending.UNKNOWN) if is_uncollectable else task.ending,
            has_used_reserve=False,
        )
        claimed_bytes += task.size_bytes if queue.format3 else leased.answer_bytes
        if claimed and claimed_bytes > MAX_ANSWER_BYTES:
            break
        queue.last_token += 1
        if task.host:
            queue.order.note_claim(task, is_in_order)
        if detaches:
            queue.detached.note_claim(task)
        queue.replace(task, leased)
        claimed.append(leased)
        if is_alone:
            break
    return TasksOutcome(tuple(claimed), (True,) * len(claimed))


def _claimable(queue: Queue, command: commands.ClaimTasks, now: int) -> Iterator[Task]:
    """Yield the tasks to claim. One that must not begin any more dies instead."""
    among = [each for host in command.hosts for each in ready(queue, command.queue, host)]
    taken = 0
    left = MAX_SWEPT_TASKS
    while left > 0 and (number := _next_to_claim(queue, command, among, taken)):
        task = queue.table[number]
        if _gives_up(queue, command, task, now):
            left -= effort(task.size_bytes)
        else:
            yield task
            taken += 1


def _next_to_claim(
    queue: Queue, command: commands.ClaimTasks, among: Sequence[ReadyTasks], taken: int
) -> int | None:
    if isinstance(command, commands.ClaimInOrder):
        return queue.order.next_to_claim(command.queue, command.hosts)
    if queue.format3 or command.takes_oldest:
        return oldest_to_claim(among)
    return next_to_claim(among, command.rotation + taken)


def _gives_up(queue: Queue, claim: commands.ClaimTasks, task: Task, now: int) -> bool:
    """Make a task dead if it could run twice, or undo a later command. Tell whether it is."""
    if task.is_restored and _detaches(claim) and not queue.detached.has_begun(task):
        queue.finish(task, DEAD, now, b"", RESTORED, Ending.UNKNOWN)
        return True
    if not isinstance(claim, commands.ClaimInOrder):
        return False
    later = queue.order.too_late_after(task)
    if later is None or queue.detached.get(task):
        return False
    # An expired lease goes on saying that the last attempt may have succeeded.
    is_unknown = ending_of(task) is Ending.UNKNOWN
    error = task.error if is_unknown else OVERTAKEN.format(later=later)
    queue.finish(task, DEAD, now, result=b"", error=error)
    return True


def leases_left(queue: Queue, claim: commands.ClaimTasks) -> int:
    """Return how many more tasks the reserve for results allows to be leased."""
    if queue.retention is None or claim.queue.startswith(commands.OWN_QUEUE_PREFIX):
        return MAX_CLAIM_TASKS
    return most_leases(queue.limit_bytes) - queue.leases


def has_ready(queue: Queue, claim: commands.ClaimTasks) -> bool:
    return any(each for host in claim.hosts for each in ready(queue, claim.queue, host))


def ready(queue: Queue, wanted: str, host: str) -> list[ReadyTasks]:
    """Return the tasks that a claim with these filters may take."""
    bucket = queue.index.bucket
    ready = bucket(wanted, host).ready
    reserved = queue.reserved()
    if wanted != ANY or not any(bucket(each, host).ready for each in reserved):
        return [ready]
    queues = dict.fromkeys(name for _, name in ready.order if name not in reserved)
    return [bucket(each, host).ready for each in queues]


def is_claimed_alone(queue: Queue, task: Task) -> bool:
    """Tell whether a worker must hold no other task together with this one.

    A crash costs each task of the worker an attempt, even one that has not begun.
    """
    if task.max_attempts == 1:
        return True
    # It may have crashed its worker, or have waited behind a slow task. Neither happens twice.
    if task.token:
        return True
    if not task.key:
        return False
    # A newer period replaces a task only if it was never claimed.
    has_period = queue.index.periods.records.get(task.number) is not None
    return has_period or is_scheduled(task)


def extend(queue: Queue, command: commands.ExtendTask, now: int) -> Outcome:
    """Extend the lease to `lease_ms` from now. A lease is never shortened."""
    task = queue.leased(command.id, command.token, now)
    if isinstance(task, Refusal):
        return task
    end_ms = max(task.lease_expires_ms, now + command.lease_ms)
    return queue.change(task, replace(task, lease_expires_ms=end_ms, updated_ms=now))


def detach(queue: Queue, command: commands.DetachTask, now: int) -> Outcome:
    task = queue.leased(command.id, command.token, now)
    if isinstance(task, Refusal):
        return task
    queue.detached.begin(task, command, now)
    queue.order.note_begun(task)
    return TimeOutcome()
