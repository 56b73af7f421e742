"""Pushes, rollbacks, joins, a CA rotation and a restore, one after another on real daemons."""

import json
import shutil
from pathlib import Path

import pytest

from nefia.tls.keystore import STATEMENTS
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import DaemonWithDisk, machines
from tests.lab.cluster import Cluster
from tests.processes import free_ports
from tests.waiting import at_leisure

pytestmark = [as_root, with_namespaces, pytest.mark.realtime]


def found_with_site(machine: DaemonWithDisk) -> None:
    """The service `web` copies its page to `served`. A page that says `broken` is invalid."""
    [port], page = free_ports(1), f"{machine.seen}/site/page"
    machine.write("site/page", "first")
    machine.write("nefia/token", "t" * 40, 0o600)
    web = {
        "name": "web",
        "kind": "command",
        "run": ["sh", "-c", f"cp {page} {machine.seen}/served; exec sleep 1000"],
        "files": [f"{machine.seen}/site"],
        "validate": ["grep", "-v", "broken", page],
    }
    reactor = {"name": "r", "kind": "reactor", "listen": f"127.0.0.1:{port}", "token_file": "token"}
    machine.found([web, reactor])
    # A new daemon notes its files in a thread, and a check waits for that. After an earlier edit,
    # the history would lack version 0.
    machine.ok("config", "push", "--dry-run")


def push(machine: DaemonWithDisk, **files: str) -> str:
    for name, text in files.items():
        machine.write(f"site/{name}", text)
    return machine.ok("config", "push", "--yes")


def await_served(cluster: Cluster, page: str) -> None:
    def is_served() -> bool:
        leader = cluster.leader()
        served = leader and leader.state_dir.with_name("served")
        return bool(served and served.exists() and served.read_text() == page)

    at_leisure(is_served, f"{page} is served")


def test_a_configuration_through_a_clusters_life(workdir: Path) -> None:
    with machines(workdir, 3) as (cluster, (one, two, three)):
        found_with_site(one)
        push(one, page="good")

        # A join after a push changes nothing, and brings the history.
        two.write("site/stock", "of the package")
        two.join(one)
        two.await_versions("1", "0")
        assert "Nothing to push" in push(two)
        two.write("site/page", "broken")
        assert "validate of web refuses" in two.refused("config", "push", "--yes")
        push(two, page="bad", extra="bad")
        await_served(cluster, "bad")
        two.ok("config", "rollback", "--yes")
        await_served(cluster, "good")

        # So does a join after a rollback and a CA rotation.
        shown = json.loads(one.cli("cert", "rotate-ca", "--dry-run", "-o", "json").stdout)
        one.ok("cert", "rotate-ca", *(f"--confirm={each['key']}" for each in shown["members"]))
        three.join(one)
        three.await_versions("3", "2", "1", "0")
        assert [each.tree("site") for each in (one, two, three)] == [{"page": "good"}] * 3

        # The newest member rolls back to a time before it joined, while another is off.
        two.stop()
        assert "node-2 starts no service" in three.ok("config", "rollback", "2", "--yes")
        two.start()
        two.await_versions("4", "3", "2", "1", "0")
        at_leisure(lambda: two.tree("site") == {"page": "bad", "extra": "bad"}, "it has caught up")

        # The restored machine still has its history, whose last version is not the backup's.
        one.write("passphrase", "correct horse battery staple")
        secret = ("--passphrase-file", str(one.disk / "passphrase"))
        one.ok("backup", str(workdir / "backup"), *secret)
        push(one, page="after the backup")
        for each in (one, two, three):
            each.stop()
        shutil.rmtree(one.state_dir)
        (one.disk / "served").unlink()
        for path in one.config.parent.glob("[!.]*"):
            if path.name != STATEMENTS:
                path.unlink()
        one.ok("restore", str(workdir / "backup"), *secret, "--yes")
        one.start()
        await_served(cluster, "bad")
        assert "in force" not in one.ok("config", "history")
        assert "Version 1 is in force" in push(one, page="new")
        assert one.versions()[:2] == ["1", "0"]
        one.ok("config", "rollback", "--yes", "--force")
        await_served(cluster, "bad")
