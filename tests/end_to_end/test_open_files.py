"""A real daemon with few open files, of which clients from outside try to take all."""

import os
import resource
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from nefia.base.text import parse_address
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.hosts import needs
from tests.lab.reactors import UPGRADE, with_reactors
from tests.waiting import until

pytestmark = pytest.mark.realtime

SOFT, HARD = 64, 200


def is_admitted(stack: ExitStack, url: str) -> bool:
    try:
        beacon = socket.create_connection(parse_address(url.removeprefix("ws://")), timeout=30)
        stack.enter_context(beacon).sendall(UPGRADE)
        return beacon.recv(1024).startswith(b"HTTP/1.1 101")
    except ConnectionError:
        return False


@needs("prlimit")
def test_the_daemon_takes_its_hard_limit_and_beacons_leave_a_reserve(workdir: Path) -> None:
    with new_cluster(workdir, 1, raft=PATIENT) as cluster, ExitStack() as stack:
        [url] = with_reactors(cluster, max_connections_per_address=1000)
        [daemon] = cluster.daemons
        daemon.prefix = ("prlimit", f"--nofile={SOFT}:{HARD}")
        cluster.form()
        assert resource.prlimit(daemon.pid, resource.RLIMIT_NOFILE) == (HARD, HARD)
        until(lambda: is_admitted(stack, url), "the Reactor listens")
        assert sum(is_admitted(stack, url) for _ in range(HARD)) > SOFT
        assert len(os.listdir(f"/proc/{daemon.pid}/fd")) <= HARD * 3 // 4 + 1
        assert daemon.call("queue_push", payload=1)
        until(lambda: "limit on open files" in daemon.log_text, "the log names the cause")
