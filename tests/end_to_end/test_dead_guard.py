"""A leader whose guard dies resigns, and must not keep the address that the guard added."""

import os
import signal
from pathlib import Path

import pytest

from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.hosts import Host, needs_hosts
from tests.waiting import until

pytestmark = pytest.mark.realtime

VIRTUAL_IP = {"name": "ip", "kind": "address", "address": "192.0.2.10/32", "interface": "lo"}


@pytest.mark.netns
@needs_hosts
def test_its_address_is_removed_although_no_other_guard_comes(workdir: Path) -> None:
    with Host() as host:
        prefix = (*host.prefix, "env", "NEFIA_GUARD=unit")
        daemon = Daemon(workdir, "node-1", "127.0.0.1:9700", raft=PATIENT, prefix=prefix)
        daemon.configure(services=[VIRTUAL_IP])
        guard = host.keep("sh", "-c", f'exec "$@" 2>>{daemon.log}', "sh", *daemon.argv("guard"))
        with Cluster([daemon]) as cluster:
            cluster.form()
            until(lambda: VIRTUAL_IP["address"] in host.run("ip", "address"), "it is there")
            os.kill(guard, signal.SIGKILL)
            until(lambda: VIRTUAL_IP["address"] not in host.run("ip", "address"), "it is gone")
