"""A real daemon with little memory: its derived limit, a reload, and what it reports."""

import os
import signal
from urllib.request import urlopen

import pytest

from nefia.base.errors import Overloaded
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.hosts import needs
from tests.processes import free_ports
from tests.waiting import until

pytestmark = pytest.mark.realtime

MIB = 2**20


@needs("prlimit")
def test_the_limit_is_derived_from_an_rlimit_and_lowered_by_a_reload(tmp_path):
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        (daemon,), (port,) = cluster.daemons, free_ports(1)
        daemon.prefix = ("prlimit", f"--as={512 * MIB}")
        daemon.configure(http={"listen": f"127.0.0.1:{port}"})
        cluster.form()

        def has(limit_bytes):
            return daemon.status()["state_size"]["limit_bytes"] == limit_bytes

        until(lambda: has(96 * MIB), "the limit is derived")
        for _ in range(10):
            daemon.call("queue_push", payload="x" * 100_000)
        daemon.configure(state_limit="1MiB")
        os.kill(daemon.pid, signal.SIGHUP)
        until(lambda: has(MIB), "the limit is lowered")

        with pytest.raises(Overloaded, match="state_limit of 1MiB"):
            daemon.call("queue_push", payload=1)
        checked = daemon.cli("cluster", "status", "--check")
        assert checked.returncode == 3
        assert "the state is at 148% of its state_limit" in checked.stderr
        with urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            metrics = answer.read().decode()
        assert "\nnefia_state_used_ratio 1.48" in metrics
        assert "\nnefia_state_limit_bytes 1.048576e+06" in metrics
