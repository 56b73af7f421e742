"""Reports the hosts whose commands wait behind a retry (`state.queue.order`)."""

from collections import defaultdict
from collections.abc import Iterator

from nefia.api.remarks.tasks import HostHeldUp
from nefia.node.monitors.dead_tasks import MAX_QUEUES
from nefia.node.replication.replica import Replica
from nefia.state.queue.order import HeldUp


def held_up_hosts(replica: Replica) -> Iterator[HostHeldUp]:
    applier = replica.applier
    if applier.failure is not None:
        return  # The state may be half changed.
    by_queue: dict[str, list[HeldUp]] = defaultdict(list)
    for each in applier.machine.host_orders.held_up():
        by_queue[each.task.queue].append(each)
    for queue, of_hosts in sorted(by_queue.items())[:MAX_QUEUES]:
        oldest = min(of_hosts, key=lambda each: each.task.number)
        yield HostHeldUp(
            queue=queue,
            task=oldest.task.number,
            host=oldest.task.host,
            waiting=oldest.waiting,
            other_hosts=len(of_hosts) - 1,
        )
