"""Reports the queues whose newest result for some host is a dead task.

A task is *dead* once it has used up its attempts. If a later task of the same queue and host
succeeds, the failure is *made good*, and is no longer reported.

The tasks are replicated, so every node reports the same. nefia's own queues have other warnings.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

import msgspec

from nefia.api.remarks.tasks import TasksDead
from nefia.base.clock import NodeClock
from nefia.node.replication.replica import Replica
from nefia.state.machine import Machine
from nefia.state.records import Task

MAX_QUEUES = 16
"""More queues with dead tasks would crowd other conditions out of a report."""


class _Result(msgspec.Struct):
    exit_code: int = 0


def exit_code_of(done: Task) -> int:
    """Return the exit code in a finished task's result, or 0 if the result has none.

    With `--ssh` or `--retry-on`, `queue work` finishes a task even though its command has failed.
    """
    try:
        return msgspec.json.decode(done.result, type=_Result).exit_code
    except msgspec.DecodeError:  # Other workers store what they like.
        return 0


class DeadTasks:
    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock
        self._read_at = -1
        """The applied index at which `_by_queue` was made."""
        self._by_queue: dict[str, list[tuple[Task, int]]] = {}
        """Each host's newest dead task, and the cluster time at which it expires."""
        self._made_good: set[tuple[int, int]] = set()
        """The number and the finishing time of each dead task that was made good. The successful
        task may expire before the dead task, and the notice must not return then."""

    def notices(self) -> Iterator[TasksDead]:
        applier = self._replica.applier
        if applier.failure is None and applier.machine.applied_index != self._read_at:
            self._read(applier.machine)
        for queue, dead in sorted(self._by_queue.items())[:MAX_QUEUES]:
            newest = max((task for task, _ in dead), key=lambda task: task.number)
            now_ms = self._replica.cluster_ms(self._clock.now())
            left_ms = max(expires_ms for _, expires_ms in dead) - now_ms
            yield TasksDead(queue, newest.number, newest.host, len(dead) - 1, left_ms // 1000)

    def _read(self, machine: Machine) -> None:
        by_queue = defaultdict(list)
        made_good = set()
        for task, later in machine.newest_dead_tasks():
            death = task.number, task.finished_ms
            if death in self._made_good or (later is not None and exit_code_of(later) == 0):
                made_good.add(death)
            else:
                by_queue[task.queue].append((task, machine.expiry_ms_of(task)))
        self._read_at = machine.applied_index
        self._by_queue = by_queue
        self._made_good = made_good
