"""A leader whose guard dies makes way, and so must not keep what that guard has brought up."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import pytest

from tests.end_to_end.cluster import PATIENT, Cluster, Daemon
from tests.hosts import Host, needs_hosts
from tests.waiting import until

FLOATING = {"name": "ip", "kind": "address", "address": "192.0.2.10/32", "interface": "lo"}


@pytest.mark.netns
@needs_hosts
def test_its_address_goes_though_no_other_guard_comes(place: Path) -> None:
    with Host() as host:
        prefix = (*host.prefix, "env", "NEFIA_GUARD=unit")
        daemon = Daemon(place, "node-1", "127.0.0.1:9700", raft=PATIENT, prefix=prefix)
        config = json.loads(daemon.config.read_text()) | {"services": [FLOATING]}
        daemon.config.write_text(json.dumps(config))
        guard = host.keep(*daemon.argv("guard"))
        with Cluster([daemon]) as cluster:
            cluster.form()
            until(lambda: FLOATING["address"] in host.run("ip", "address"), "it is there")
            os.kill(guard, signal.SIGKILL)
            until(lambda: FLOATING["address"] not in host.run("ip", "address"), "it is gone")
