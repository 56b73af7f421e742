"""Counts how much of the state the tasks of beacons' events take, in all and for each sender.

The sender of an event is its `host`. A task has no field for it, so the task's key begins with a
digest of the sender. The counts therefore derive from the tasks alone: they are equal on all nodes,
and a failover gives a noisy sender no fresh share. `memory_limit` sets the bounds.
"""

import re
from collections import Counter
from hashlib import blake2b

from nefia.state import footprint
from nefia.state.commands import OWN_QUEUE_PREFIX
from nefia.state.records import Task

DIGEST_BYTES = 8
HOST_BYTES = 2 * footprint.BUCKET_BYTES
"""The index of a task's host: one bucket in the task's queue, and one for all queues."""

_sender_in = re.compile(rf"beacon:([0-9a-f]{{{2 * DIGEST_BYTES}}}):").match


def key_from(sender: str, key: str) -> str:
    """Return the key under which a task of this sender's event is stored."""
    return f"beacon:{_digest(sender)}:{key}"


def is_key_of_a_sender(key: str) -> bool:
    return _sender_in(key) is not None


def _digest(sender: str) -> str:
    return blake2b(sender.encode(errors="surrogatepass"), digest_size=DIGEST_BYTES).hexdigest()


class Senders:
    """The footprint of the tasks whose keys come from `key_from`. It ignores other tasks."""

    def __init__(self) -> None:
        self.total_bytes = 0
        self._bytes: Counter[str] = Counter()
        """By the sender's digest."""
        self._tasks_of_hosts: Counter[tuple[str, str, str]] = Counter()
        """The number of tasks by sender, queue and host. A rule may take a task's host from the
        event, and the index of a new host is several times as large as a small task."""

    def bytes_of(self, sender: str) -> int:
        return self._bytes[_digest(sender)]

    def add(self, task: Task) -> None:
        self._count(task, 1)

    def remove(self, task: Task) -> None:
        self._count(task, -1)

    def _count(self, task: Task, sign: int) -> None:
        """`sign` is 1 for a task that is added, and -1 for a task that is removed."""
        found = _sender_in(task.key)
        if found is None:
            return
        sender = found[1]
        unfinished = 0 if task.is_finished else 1
        size_bytes = footprint.of_tasks(1, unfinished, footprint.of_content((task,)), buckets=0)
        # The hosts in nefia's own queues are the names of actions, which no sender chooses.
        if task.host and not task.queue.startswith(OWN_QUEUE_PREFIX):
            place = sender, task.queue, task.host
            before = self._tasks_of_hosts[place]
            after = before + sign
            self._tasks_of_hosts[place] = after
            if after == 0:
                del self._tasks_of_hosts[place]
            # A host's index comes with its first task, and goes with its last.
            if before == 0 or after == 0:
                size_bytes += HOST_BYTES
        self.total_bytes += sign * size_bytes
        self._bytes[sender] += sign * size_bytes
        if not self._bytes[sender]:
            del self._bytes[sender]
