"""A queue does many times what its state could hold, while leaders and workers fail.

No acknowledged task is lost, no result goes within its minute, and the store is never refused.
"""

import time
from itertools import cycle, islice

import nefia
from tests.lab import faults
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.queue_load import LEASE_SECONDS, QueueLoad
from tests.releases import RELEASES
from tests.waiting import LIMIT_SECONDS, until

LIMIT_MIB = 16
TASKS_BETWEEN_FAULTS = 12_000
"""As many as the finished tasks' half of the limit holds."""


def test_a_full_queue_goes_on_through_failures(workdir, sized):
    with new_cluster(workdir, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            daemon.configure(state_limit=f"{LIMIT_MIB}MiB")
        socket = cluster.form().wait_healthy().socket

        def fail_over(fault):
            leader = cluster.wait_healthy()
            others = [daemon for daemon in cluster.daemons if daemon is not leader]
            with fault(leader):
                until(lambda: any(it.status()["is_leader"] for it in others), "another leads")
            leader.wait_ready()

        def freeze_worker():
            with faults.stopped(load.workers[0].pid):
                time.sleep(LEASE_SECONDS + 1)

        with QueueLoad(socket, 10_000_000, workers=2) as load:
            kinds = (
                lambda: fail_over(faults.kill),
                load.kill_worker,
                lambda: fail_over(faults.freeze),
                freeze_worker,
                lambda: fail_over(faults.switchover),
            )
            for fault in islice(cycle(kinds), sized(5, 20, 100)):
                wanted = load.done + TASKS_BETWEEN_FAULTS
                until(lambda n=wanted: load.done >= n, "progress", 3 * LIMIT_SECONDS, pause=0.5)
                fault()
            until(lambda: load.shared.read_again.value, "an old result is read", pause=0.5)
            load.finish()
        cluster.wait_equal()
        print(f"{load.shared.pushed.value} tasks; {load.shared.read_again.value} old results read")


def test_a_producer_goes_on_through_an_upgrade_and_evictions_begin_after_it(workdir):
    with new_cluster(workdir, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            daemon.release = RELEASES[-1]
            daemon.configure(state_limit="2MiB")
        leader = cluster.form().wait_healthy()
        followers = [daemon for daemon in cluster.daemons if daemon is not leader]
        client = nefia.Client(followers[0].socket)

        def do_tasks():
            ids = [client.push(0).id, client.push(0).id, *client.push_many(range(298))]
            left = set(ids)

            def do(task, _):
                left.remove(task.id)
                if not left:
                    worker.stop()

            worker = nefia.Worker(client, "default", do)
            worker.run()
            return ids

        # The client's daemon is old, then only the leader is, and then no member.
        first = do_tasks()[0]
        for daemon in (*followers, leader):
            assert client.task(first).state == "done"
            with faults.stop(daemon):
                daemon.release = None
            cluster.wait_healthy()
            do_tasks()
        for _ in range(4):
            do_tasks()
        until(lambda: next(client.tasks()).id != first, "the first task is evicted")
        assert client.wait(first).state == "done", "its success is remembered for ten minutes"
        cluster.wait_equal()
