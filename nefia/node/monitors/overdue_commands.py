"""Reports the commands on hosts that should have ended by now (`state.queue.detached`)."""

from collections import defaultdict
from collections.abc import Iterator

from nefia.api.remarks.tasks import CommandOverdue
from nefia.base.clock import NodeClock
from nefia.node.monitors.dead_tasks import MAX_QUEUES
from nefia.node.replication.replica import Replica
from nefia.state.records import Detached


def overdue_commands(replica: Replica, clock: NodeClock) -> Iterator[CommandOverdue]:
    applier = replica.applier
    if applier.failure is not None:
        return  # The state may be half changed.
    machine = applier.machine
    now_ms = replica.cluster_ms(clock.now())
    by_queue: dict[str, list[Detached]] = defaultdict(list)
    for each in machine.detached_tasks.overdue(now_ms):
        by_queue[machine.get_task(str(each.number)).queue].append(each)
    for queue, overdue in sorted(by_queue.items())[:MAX_QUEUES]:
        oldest = min(overdue, key=lambda each: each.number)
        yield CommandOverdue(
            queue=queue,
            task=oldest.number,
            host=machine.get_task(str(oldest.number)).host,
            running_ms=now_ms - oldest.since_ms,
            other_tasks=len(overdue) - 1,
        )
