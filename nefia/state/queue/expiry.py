"""What time and a lack of room do to tasks. Each change does a bounded part of what is due.

Delays and leases end, and finished tasks go with their retention. `share` says when tasks are
evicted sooner, and when results are cut.
"""

from nefia.state.limits import (
    KEY_MEMORY_MS,
    MAX_EXPIRIES_PER_APPLY,
    effort,
)
from nefia.state.queue import attempts
from nefia.state.queue.failed import cut
from nefia.state.queue.index import (
    stays_for_its_key,
    timer_ms,
    timer_number,
)
from nefia.state.queue.tasks import Queue
from nefia.state.records import (
    DEAD,
    LEASED,
    DeadTaskFate,
    DeadTaskKeeping,
    Task,
)

MAX_EVICTIONS = 2 * MAX_EXPIRIES_PER_APPLY
"""The `effort` that one entry spends on evicting tasks. It is as many as one entry can finish."""
DIGESTED_BYTES = 256
"""Taking the digest of this much payload is an `effort` of 1."""
CUT_EFFORT = 4
"""Cutting a result takes as long as removing its task so many times."""
KEPT_SHARE_DIVISOR = 8
"""The dead tasks that outlast their retention take at most this part of the state's limit."""


def expire(queue: Queue, now: int) -> bool:
    """Make delayed tasks ready, end expired leases and remove old finished tasks.

    It handles a bounded number of each. Returns True if none are left overdue.
    """
    timers = queue.index.timers
    is_done = False
    left = MAX_EXPIRIES_PER_APPLY
    while left > 0:
        if not timers or timer_ms(timer := timers[0]) > now:
            queue.index.ready_before = (now + 1, 0)  # It never decreases.
            is_done = True
            break
        task = queue.table[timer_number(timer)]
        if task.state is LEASED:
            attempts.lose_lease(queue, task, now)
            left -= _effort(queue, task)
        else:
            queue.index.promote(task)
            if task.host:
                queue.order.promote(task)
            left -= 1
    for has_key, finished in queue.index.finished.items():
        if finished and not _remove_finished(queue, has_key, now):
            is_done = False
    if queue.index.kept and not _drop_kept(queue):
        is_done = False
    if queue.spent and not queue.spent.expire(now):
        is_done = False
    if not queue.successes.expire(now):
        is_done = False
    return is_done


def evict(queue: Queue, excess_bytes: int, now: int) -> None:
    """Remove a bounded number of spare tasks, until that much is free."""
    wanted_bytes = queue.finished_bytes - excess_bytes
    left = MAX_EVICTIONS
    for tasks in queue.finished.take_spare(now):
        for task in tasks:
            if task.key and _spend_key(queue, task, now):
                left -= 1 + len(task.payload) // DIGESTED_BYTES
        queue.successes.note_evicted(tasks, now)
        queue.drop(tasks)
        left -= len(tasks) + effort(tasks[-1].size_bytes)  # Only a batch's last can be large.
        if left <= 0 or queue.finished_bytes <= wanted_bytes:
            return


def _spend_key(queue: Queue, task: Task, now: int) -> bool:
    """Keep the key of a done task that goes, unless it has expired. Tell whether it is kept."""
    expires_ms = queue.key_expiry_ms(task)
    if expires_ms > now:
        queue.spent.spend(task, expires_ms, packs=queue.level is not None)
    return expires_ms > now


def cut_results(queue: Queue, wanted_bytes: int, now: int) -> None:
    """Cut a bounded number of failed tasks' results, until the long ones take only so much."""
    left = MAX_EXPIRIES_PER_APPLY
    failed = queue.failed
    while left > 0 and failed.long_bytes > wanted_bytes and failed.cuttable_from_ms <= now:
        task = failed.oldest_long
        shorter = cut(task)
        failed.forget_result(task)
        queue.finished.remove(task)
        queue.finished.add(shorter)
        queue.table.put(task.number, shorter, task)
        queue.index.replace(task, shorter)
        left -= CUT_EFFORT * effort(task.size_bytes)


def has_due_timer(queue: Queue, now: int) -> bool:
    """Return True if a delay or a lease has ended, which `expire` has yet to handle."""
    timers = queue.index.timers
    return bool(timers) and timer_ms(timers[0]) <= now


def _effort(queue: Queue, task: Task) -> int:
    return 1 if queue.format3 else effort(task.size_bytes)


def has_backlog(queue: Queue, now: int) -> bool:
    most = MAX_EXPIRIES_PER_APPLY // effort(queue.index.largest_bytes)
    for has_key, timers in queue.index.finished.items():
        if len(timers) > most and timer_ms(timers[most]) + _kept_ms(queue, has_key) <= now:
            return True
    if queue.spent.is_overdue(MAX_EXPIRIES_PER_APPLY, now):
        return True
    return len(queue.index.timers) > most and timer_ms(queue.index.timers[most]) <= now


def expiry_ms_of(queue: Queue, task: Task) -> int:
    """Return when the retention of a finished task ends."""
    return queue.index.retained_from_ms(task) + _kept_ms(queue, stays_for_its_key(task))


def _kept_ms(queue: Queue, has_key: bool) -> int:
    return max(queue.retention_ms, KEY_MEMORY_MS) if has_key else queue.retention_ms


def _remove_finished(queue: Queue, has_key: bool, now: int) -> bool:
    """Remove a bounded number of old finished tasks. Returns True if none are left overdue."""
    finished = queue.index.finished[has_key]
    kept_ms = _kept_ms(queue, has_key)
    left = MAX_EXPIRIES_PER_APPLY
    while left > 0:
        if not finished or timer_ms(timer := finished[0]) + kept_ms > now:
            return True
        task = queue.table[timer_number(timer)]
        if task.state is DEAD and queue.keeping and queue.dead.is_outstanding(task):
            queue.set_fate(DeadTaskFate(task.number, is_made_good=False))
        else:
            if task.key_lifetime_ms and _spend_key(queue, task, now):
                left -= 1 + len(task.payload) // DIGESTED_BYTES
            queue.remove(task.number)
        left -= _effort(queue, task)
    return False


def _keeps_too_much(queue: Queue) -> bool:
    return queue.dead.kept_bytes > queue.limit_bytes // KEPT_SHARE_DIVISOR


def _drop_kept(queue: Queue) -> bool:
    """Remove a bounded number of the oldest kept tasks. Returns True if the others fit."""
    left = MAX_EXPIRIES_PER_APPLY
    while _keeps_too_much(queue) and left > 0:
        left -= _effort(queue, queue.remove(timer_number(queue.index.kept[0])))
        dropped = queue.keeping.dropped if queue.keeping else 0
        queue.keeping = DeadTaskKeeping(dropped + 1)
    return not _keeps_too_much(queue)


def next_expiry_ms(queue: Queue) -> int | None:
    if _keeps_too_much(queue):
        return 0
    times = [timer_ms(queue.index.timers[0])] if queue.index.timers else []
    for has_key, finished in queue.index.finished.items():
        if finished:
            times.append(timer_ms(finished[0]) + _kept_ms(queue, has_key))
    if (key_ms := queue.spent.next_expiry_ms) is not None:
        times.append(key_ms)
    if (success_ms := queue.successes.next_expiry_ms) is not None:
        times.append(success_ms)
    return min(times, default=None)
