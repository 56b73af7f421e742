"""Reports the queues whose ready tasks no worker takes (`state.queue.unserved`)."""

from collections.abc import Iterator
from itertools import islice

from nefia.api.remarks.tasks import QueueNotServed
from nefia.base.clock import NodeClock
from nefia.node.monitors.dead_tasks import MAX_QUEUES
from nefia.node.replication.replica import Replica

UNSERVED_MS = 300_000
"""A ready task may wait this long for a worker, as during a deployment or a reboot."""


def unserved_queues(replica: Replica, clock: NodeClock) -> Iterator[QueueNotServed]:
    applier = replica.applier
    if applier.failure is not None:
        return  # The state may be half changed.
    now_ms = replica.cluster_ms(clock.now())
    for each in islice(applier.machine.unserved_queues(now_ms - UNSERVED_MS), MAX_QUEUES):
        yield QueueNotServed(
            queue=each.task.queue,
            task=each.task.number,
            host=each.task.host,
            ready=each.ready,
            waited_ms=now_ms - each.since_ms,
        )
