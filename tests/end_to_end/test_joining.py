"""Invitations turn one nefia.yaml and two empty directories into a cluster with TLS."""

import json
import os
import shlex
import shutil
from functools import partial
from pathlib import Path

import pytest

from nefia.base.errors import AlreadyMember, TLSFailed
from nefia.tls.keystore import CA_KEY, KEY
from tests.end_to_end.joining import BareDaemon, votes
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.processes import free_ports
from tests.waiting import until

pytestmark = pytest.mark.realtime

SECRET_MODE = 0o600


def warnings_of(machine: Daemon) -> list[dict[str, object]]:
    """Other tests may take the processor, which the daemon is right to warn of."""
    remarks = machine.status().get("remarks", [])
    return [it for it in remarks if it["level"] == "warning" and it["code"] != "cpu_starved"]


def test_three_machines_become_a_cluster_with_tls(workdir: Path) -> None:
    *ports, listen = free_ports(4)
    addresses = [f"127.0.0.1:{port}" for port in ports]
    machines = [BareDaemon(workdir, f"node-{n}", each) for n, each in enumerate(addresses, 1)]
    first, *others = machines
    token_file = workdir / "token"
    token_file.write_text("t" * 40)
    token_file.chmod(SECRET_MODE)
    own = {"enabled": True, "node_id": "node-1"}
    reactor = {
        "name": "reactor",
        "kind": "reactor",
        "listen": f"127.0.0.1:{listen}",
        "token_file": "../token",
    }
    addressed = own | {"bind_addr": first.address, "advertise_addr": first.address}
    first.config.write_text(json.dumps({"cluster": addressed, "services": [reactor]}))
    with Cluster(list[Daemon](machines)) as cluster:
        initialized = first.cli("cluster", "init", "--tls")
        assert initialized.returncode == 0, initialized.stderr
        first.start()
        first.wait_ready()
        until(lambda: cluster.leader() is first, "the first leads")
        with pytest.raises(AlreadyMember):
            first.call("invite", id="node-1")
        others[0].config.write_text("# As a package brings it.\n\n#cluster:\n")
        for machine in others:
            invited = first.cli("cluster", "invite", machine.node_id)
            assert invited.returncode == 0, invited.stderr
            [line] = invited.stdout.splitlines()
            program, *words = shlex.split(line)
            assert program == "nefia"
            joined = machine.cli(*words, "--addr", machine.address)
            assert joined.returncode == 0, joined.stderr
            token = words[-1]
            machine.start()
            until(partial(votes, machine), f"{machine.node_id} votes")
            # A follower invites the next machine, and the leader has to trust its invitation.
            cluster.lead_with(machine)
            assert token not in first.log_text
        assert cluster.wait_healthy().status()["failure_tolerance"] == 1
        cluster.wait_equal()
        events = first.call("history", consistency="local")["events"]
        added = {e["node_id"]: e["asked_by"] for e in events if e["kind"] == "added"}
        user = "root" if os.geteuid() == 0 else f"uid {os.geteuid()}"
        assert added == dict.fromkeys(("node-2", "node-3"), f"{user} on node-1")
        for machine in machines:
            assert warnings_of(machine) == [], "settings are alike"
            assert (machine.state_dir / KEY).stat().st_mode & 0o777 == SECRET_MODE
        assert (first.state_dir / CA_KEY).stat().st_mode & 0o777 == SECRET_MODE
        assert not (others[0].state_dir / CA_KEY).exists()
        with pytest.raises(TLSFailed, match="cannot use the CA key"):
            others[0].call("invite", id="node-4")
        first.kill()
        shutil.rmtree(first.state_dir / "cluster")
        again = first.cli("cluster", "init", "--if-needed")
        assert again.returncode == 5, "nobody has written peers into its nefia.yaml"
        assert "run nefia cluster remove-peer --id node-1, then" in again.stderr
        first.start()
        first.wait_ready()
        assert "cluster init" not in first.status()["hint"]
