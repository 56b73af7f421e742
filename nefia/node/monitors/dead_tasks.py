"""Reports the queues that have a dead task whose work is still undone (`state.queue.dead`).

The tasks are replicated, so every node reports the same. nefia's own queues have other warnings.
"""

from collections import defaultdict
from collections.abc import Iterator

from nefia.api.remarks.tasks import DeadTasksDropped, TasksDead
from nefia.base.clock import NodeClock
from nefia.node.replication.replica import Replica
from nefia.state.queue.facts import schedule_of
from nefia.state.records import Task

MAX_QUEUES = 16
"""More queues with dead tasks would crowd other conditions out of a report."""


class DeadTasks:
    def __init__(self, replica: Replica, clock: NodeClock) -> None:
        self._replica = replica
        self._clock = clock

    def notices(self) -> Iterator[TasksDead | DeadTasksDropped]:
        applier = self._replica.applier
        if applier.failure is not None:
            return  # The state may be half changed.
        machine = applier.machine
        by_queue: dict[str, list[tuple[Task, int]]] = defaultdict(list)
        for task, count in machine.outstanding_tasks():
            by_queue[task.queue].append((task, count))
        keeping = machine.dead_task_keeping
        for queue, of_hosts in sorted(by_queue.items())[:MAX_QUEUES]:
            newest = max((task for task, _ in of_hosts), key=lambda task: task.number)
            expiry_ms = max(machine.expiry_ms_of(task) for task, _ in of_hosts)
            left_ms = expiry_ms - self._replica.cluster_ms(self._clock.now())
            yield TasksDead(
                queue=queue,
                task=newest.number,
                host=newest.host,
                other_hosts=len(of_hosts) - 1,
                expires_in_seconds=None if keeping else left_ms // 1000,
                other_tasks=sum(count for _, count in of_hosts) - 1,
                schedule=schedule_of(newest),
            )
        if keeping and keeping.dropped:
            yield DeadTasksDropped(keeping.dropped)
