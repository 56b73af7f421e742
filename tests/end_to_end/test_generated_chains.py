"""`nefia config check` passes exactly the certificates with which two real daemons connect."""

import os
import signal
import sys
from collections import Counter

import pytest

from tests.cli.fake_daemon import run
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.node import CALL_SECONDS
from tests.tls.chains import generated
from tests.waiting import until

pytestmark = pytest.mark.realtime

CHAINS = 100
UNCHECKED = """
import runpy
from nefia.tls import credentials
credentials.try_handshake = lambda material: (credentials.describe(material.certificate),)
runpy.run_module("nefia", run_name="__main__")
"""


class UncheckedDaemon(Daemon):
    """It loads whatever OpenSSL takes. Otherwise the check would be compared with itself."""

    def program(self):
        return [sys.executable, "-c", UNCHECKED, "--config", str(self.config), "daemon"]


def loads_files(daemon):
    def counts():
        log = daemon.log_text
        return log.count("event=certificates_loaded"), log.count("event=certificates_refused")

    before = counts()
    os.kill(daemon.pid, signal.SIGHUP)
    until(lambda: counts() != before, f"{daemon.node_id} reads its certificates")
    return counts()[0] > before[0]


def test_the_check_passes_exactly_when_two_daemons_connect(workdir):
    outcomes = Counter()
    with new_cluster(workdir, 2, tls=True, raft=PATIENT, of=UncheckedDaemon) as cluster:
        first, second = cluster.daemons
        first.ok("cluster", "init")
        for daemon in cluster.daemons:
            daemon.start()
            daemon.wait_ready()
        cluster.wait_leader()
        addition = {"id": second.node_id, "addr": second.address, "dry_run": True}
        for seed in range(CHAINS):
            chain = generated(seed)
            for daemon in cluster.daemons:
                chain.write(workdir / f"{daemon.node_id}-tls", daemon.node_id)
            outcome = "not loaded"
            if all([*map(loads_files, cluster.daemons)]):
                # A dry run opens a new connection to the node, and exchanges greetings on it.
                answer = first.ask("add_peer", CALL_SECONDS, **addition)
                outcome = "connected" if answer else "refused"
            checked = run("config", "check", str(first.config))
            assert checked.exit_code in (0, 2), chain
            assert (checked.exit_code == 0) == (outcome == "connected"), (chain, checked.output)
            outcomes[outcome] += 1
    assert min(outcomes[each] for each in ("connected", "refused")) >= CHAINS / 4, outcomes
