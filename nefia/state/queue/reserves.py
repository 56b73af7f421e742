"""The two kinds of push that a full state still takes, from feature level 13 on.

**A running task's push.** A producer has filled the state, and each of its tasks pushes one task to
a second queue. No task could finish, so there would never be room. But a task that pushes and ends
only hands on its own room. So each attempt may make one push that is about as large as its task.

**A push to a small queue.** One queue has filled the state, with its backlog or with its keys. The
last part of the pushes' room is left to the others: a queue gets no more than what is still free of
that part, so a second flood leaves room for a third queue.

Both go by the *lasting* size of the state, which is without the finished tasks. It stays well below
the size at which claims wait, so neither reserve can keep the workers from draining the state.
"""

from attrs import frozen

from nefia.state import commands, footprint
from nefia.state.queue import share
from nefia.state.queue.tasks import Queue
from nefia.state.records import Task

RESERVE_DIVISOR = 32
"""Each reserve is this part of the limit."""
PROMISED_DIVISOR = 8
"""Small queues may take this part beyond the limit, with what their finished tasks must keep."""
LARGER_BYTES = 64 * 1024
"""A running task's push may count this much more than the task. A new queue's index fits."""


@frozen
class Push:
    """A push that the ordinary rules refuse, and the size of the state before it."""

    command: commands.PushTasks
    growth_bytes: int
    used_bytes: int
    request_ids_bytes: int


def fits_as_successor(push: Push, queue: Queue, base_bytes: int, now: int) -> bool:
    """Tell whether a running task may make this push. The reserves begin at `base_bytes`."""
    command = push.command
    if not isinstance(command, commands.ByTask):
        return False
    pusher = queue.leased(command.by_task, command.by_token, now)
    if not isinstance(pusher, Task) or pusher.has_used_reserve:
        return False
    if push.growth_bytes > footprint.of_passing(pusher) + LARGER_BYTES:
        return False
    has_key = any(new.key for new in command.tasks)
    if has_key and share.promised_bytes(queue) > share.share_bytes(queue):
        return False  # A key outlasts its task, so it is no room that is handed on.
    passing_bytes = queue.passing_bytes + push.request_ids_bytes
    waiting_bytes = _lasting_bytes(push, queue) - passing_bytes
    return waiting_bytes <= base_bytes + queue.limit_bytes // RESERVE_DIVISOR


def fits_in_small_queue(push: Push, queue: Queue, ceiling_bytes: int) -> bool:
    """Tell whether the push's queues are small enough. The reserve ends at `ceiling_bytes`."""
    limit_bytes = queue.limit_bytes
    lasting_bytes = _lasting_bytes(push, queue)
    if lasting_bytes + share.promised_bytes(queue) > limit_bytes + limit_bytes // PROMISED_DIVISOR:
        return False
    names = {new.queue or commands.DEFAULT_QUEUE for new in push.command.tasks}
    held_bytes = push.growth_bytes + sum(map(queue.bytes_of, names))
    return held_bytes <= min(ceiling_bytes - lasting_bytes, limit_bytes // RESERVE_DIVISOR)


def _lasting_bytes(push: Push, queue: Queue) -> int:
    """Return the lasting size of the state after the push."""
    return push.used_bytes + push.growth_bytes - queue.finished_bytes
