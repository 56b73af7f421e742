"""Holds the finished tasks and their keys to half of the state's limit, from feature level 12 on.

Each entry begins by evicting spare tasks (`finished`) if the finished ones take more than that
half, or if the whole state is three quarters full. So a backlog can take the room of old tasks, and
no warning says that they fill the state.

Failed tasks are never evicted. But in such a state their long results get only a quarter of the
limit, which is the size of the reserve for results. Beyond that the oldest are cut (`failed`), or
the failures of an accepted backlog would use up that reserve for a day.

What is left may still exceed the half: results of the last minute, keys, failed tasks, or all that
a written `task_retention` keeps. New tasks would only add to it, so the entry's pushes are refused.
"""

import math
from collections import Counter

from nefia.base.text import format_size
from nefia.state import footprint, limits
from nefia.state.queue import expiry
from nefia.state.queue.expiry import MAX_EVICTIONS
from nefia.state.queue.tasks import Queue
from nefia.state.records import NoRoomYet, Refusal

SLACK_DIVISOR = 256
"""An eviction frees this part of the half more than it has to, so that few entries need one."""


def _long_results_bytes(queue: Queue) -> int:
    """Return what the long results of failed tasks may take in a state that is short of room."""
    return share_bytes(queue) // 2


def share_bytes(queue: Queue) -> int:
    return min(queue.limit_bytes, limits.MAX_TASKS_BYTES) // 2


def promised_bytes(queue: Queue) -> int:
    """Return what the finished tasks take that `make_room` never frees, however long it waits."""
    if not queue.may_evict:
        return queue.finished_bytes
    cuttable_bytes = max(0, queue.failed.long_bytes - _long_results_bytes(queue))
    return max(0, queue.finished_bytes - queue.finished.successful_bytes - cuttable_bytes)


def _beyond_share_bytes(queue: Queue) -> int:
    too_many = queue.finished.count - limits.MAX_FINISHED_TASKS
    return max(queue.finished_bytes - share_bytes(queue), too_many * footprint.DONE_BYTES)


def excess_of(queue: Queue, used_bytes: int) -> int:
    """Return how much an eviction should free. `used_bytes` is the size of the whole state."""
    return max(_beyond_share_bytes(queue), used_bytes - queue.limit_bytes * 3 // 4)


def _cut_from_ms(queue: Queue) -> float:
    """Return when a state that is short of room cuts its next result. It may be infinite."""
    if queue.may_evict and queue.failed.long_bytes > _long_results_bytes(queue):
        return queue.failed.cuttable_from_ms
    return math.inf


def _room_from_ms(queue: Queue) -> float:
    """Return the time from which any room can be made. It may be infinite."""
    return min(queue.spare_from_ms, _cut_from_ms(queue))


def make_room(queue: Queue, excess_bytes: int, now: int) -> bool:
    """Evict tasks and cut results if the state is short of room, and tell whether it has."""
    if excess_bytes <= 0 or _room_from_ms(queue) > now:
        return False
    wanted_bytes = excess_bytes + share_bytes(queue) // SLACK_DIVISOR
    if queue.spare_from_ms <= now:
        expiry.evict(queue, wanted_bytes, now)
    else:
        left_bytes = queue.failed.long_bytes - wanted_bytes
        expiry.cut_results(queue, max(left_bytes, _long_results_bytes(queue)), now)
    return True


def will_have_room(queue: Queue) -> bool:
    """Tell whether any task will be evicted, or any result be cut, if room is needed."""
    return _room_from_ms(queue) < math.inf


def make_room_for_push(queue: Queue, missing_bytes: int, now: int) -> bool:
    """Evict tasks for a push that is larger than the last quarter, and tell whether any has gone.

    None goes for a push that could not fit anyway.
    """
    can_help = 0 < missing_bytes <= queue.finished.successful_bytes and queue.spare_from_ms <= now
    if can_help:
        expiry.evict(queue, missing_bytes, now)
    return can_help


def next_eviction_ms(queue: Queue, excess_bytes: int) -> int | None:
    """Return the time from which `make_room` has work to do, if it will have any."""
    if excess_bytes <= 0 or not will_have_room(queue):
        return None
    return int(_room_from_ms(queue))


def has_backlog(queue: Queue, excess_bytes: int, now: int) -> bool:
    """Tell whether there may be more to evict than one entry can."""
    is_much = excess_bytes > MAX_EVICTIONS * footprint.DONE_BYTES
    return is_much and queue.spare_from_ms <= now and queue.finished.has_spare(MAX_EVICTIONS, now)


def is_used_up(queue: Queue, now: int) -> bool:
    """Tell whether the finished tasks exceed their half, and none of them can go."""
    return _beyond_share_bytes(queue) > 0 and _room_from_ms(queue) > now


def largest_queue(queue: Queue) -> str:
    """Return the name of the queue whose finished tasks and keys take the most, or ""."""
    sizes = Counter(queue.finished.bytes_by_queue())
    for name in queue.spent.queues:
        sizes[name] += queue.spent.bytes_of(name)
    return max(sorted(sizes), key=sizes.__getitem__, default="")


def refusal(queue: Queue) -> Refusal:
    """Return the answer to a push while the half is used up."""
    fact = (
        f"Finished tasks and their keys take {format_size(queue.finished_bytes)}, which is all "
        f"that they may have of a state_limit of {format_size(queue.limit_bytes)}. The queue "
        f'"{largest_queue(queue)}" has the most.'
    )
    if will_have_room(queue) and promised_bytes(queue) <= share_bytes(queue):
        return NoRoomYet(
            "overloaded",
            f"{fact} A result stays for a minute, so there will be room once the workers have "
            "caught up. To go faster, return smaller results or raise state_limit.",
        )
    if queue.may_evict:
        keys = format_size(queue.spent.footprint_bytes)
        cause = f"Tasks that have not succeeded stay for a day, and so do keys, which take {keys}."
        if queue.level is not None:
            cause += " For later keys, nefia queue set --key-lifetime can shorten that."
    else:
        cause = "They stay for the task_retention in nefia.yaml, which you can shorten or delete."
    return Refusal(
        "overloaded",
        f"{fact} {cause} To make room, raise state_limit, or run nefia queue remove --queue NAME "
        "--state done, or the same for dead or cancelled.",
    )
