"""A soak of the README's hub: steady work and a failover every minute, at level memory.

The first third of the run is for warming up. No process may be larger in the last third than in
the second.

A restart would hide a leak. So only node-3 is ever killed, and the other two are judged.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle, islice

import pytest

from nefia.base.errors import NefiaError
from nefia.client.admin_client import AdminClient
from tests.end_to_end.readme_hub import form_readme_hub, processes_of
from tests.lab import faults
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import web_server
from tests.lab.site import Site
from tests.lab.sizes import Sample, judge, size_of
from tests.lab.tunnels import needs_wireguard

pytestmark = [needs_wireguard, pytest.mark.executes]

RAFT = {"snapshot_threshold": 500, "snapshot_interval": "5s", "trailing_logs": 500}
"""With these and the short retention, the log and the queue stop growing within two minutes."""
FAULTS = (*(faults.switchover, faults.freeze, faults.partition) * 2, faults.kill)
WORK_SECONDS = 0.5
"""The pause between two rounds of work, which are five changes and two reads each."""


def sample(nodes: Sequence[Machine]) -> Sample:
    sizes = {}
    for node in nodes:
        for job, pid in processes_of(node).items():
            with suppress(OSError, StopIteration):  # It was a check, and has ended.
                sizes[f"{node.node_id} {job}"] = size_of(pid)
    return sizes


def work(site: Site, until: float) -> int:
    """Make changes that leave the state as large as it was, and return their number."""
    changes = 0
    for node in cycle(site.machines):
        if time.monotonic() >= until:
            break
        with suppress(NefiaError), AdminClient(site.serving().socket) as client:
            for _ in range(10):
                client.call("queue_push", payload="x" * 200)
                # A task that a failover has left behind is claimed too.
                for task in client.call("queue_claim", worker="soak", limit=2)["tasks"]:
                    client.call("queue_ack", id=task["id"], token=task["token"])
                session = client.call("session_open", host="soak")["session"]
                client.call("session_close", id=session["id"])
                changes += 5
                client.call("queue_stats")
                node.status()
                time.sleep(max(0.0, min(WORK_SECONDS, until - time.monotonic())))
            node.call("queue_push", payload="forwarded", forward=True)
    return changes


def settle(site: Site) -> Machine:
    """`Site.settle` would also wait until the last faults are forgiven."""
    site.cluster.wait_healthy()
    return site.serving()


def fail_over(site: Site, fault) -> None:
    if fault is faults.kill:
        site.cluster.lead_with(site.machines[-1])
    old = settle(site)
    if fault is faults.switchover:
        site.cluster.lead_with(site.machines[site.machines.index(old) - 1])
    else:
        with fault(old):
            site.serving(but=old)
            if fault is faults.partition:
                time.sleep(3.0)  # The lanes time out, and have to reconnect.
    settle(site)


def test_memory_and_descriptors_stay_level(workdir, timeouts, sized):
    failovers = sized(21, 21, 60)  # Each third needs every fault.
    every_seconds = sized(15, 20, 60)
    with Site(workdir, namespaces(raft=timeouts | RAFT)) as site:
        site.configure(task_retention="1m")
        form_readme_hub(site, web_server() | {"check": ["true"]})
        site.add_client(VIRTUAL_IP, 80)
        judged = site.machines[:-1]
        pids = [(node.pid, node.guard_pid) for node in judged]
        samples = []
        began = time.monotonic()
        for number, fault in enumerate(islice(cycle(FAULTS), failovers), 1):
            fail_over(site, fault)
            changes = work(site, max(began + number * every_seconds, time.monotonic() + 1))
            samples.append(sample(judged))
            kib = {name: size.kib for name, size in samples[-1].items()}
            print(f"{fault.__name__}, then {changes} changes. KiB: {kib}", flush=True)
        site.cluster.wait_equal()
        assert judge(samples) == [], "these have grown"
        assert pids == [(node.pid, node.guard_pid) for node in judged], "a guard was replaced"
