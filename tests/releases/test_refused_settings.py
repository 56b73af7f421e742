"""What 0.9.0 has stored stays usable, although this version refuses one of its settings."""

import json
import shutil

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.processes import free_ports
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

LENIENT_RELEASE = "d02d434"
CLOCK = {"name": "clock", "kind": "command", "run": ["sleep", "infinity"]}
IDLE = {"name": "idle", "kind": "hook", "on_promote": ["true"]}


def open_reactor():
    """Return a Reactor that takes events from anybody."""
    [port] = free_ports(1)
    rule = {"name": "all", "match": {"type": "a"}, "do": [{"action": "enqueue", "queue": "q"}]}
    return {"name": "events", "kind": "reactor", "listen": f"127.0.0.1:{port}", "rules": [rule]}


def add_token(machine):
    machine.write("nefia/token", "t" * 40, 0o600)
    settings = machine.settings()
    settings["services"][-1]["token_file"] = f"{machine.seen}/nefia/token"
    machine.config.write_text(json.dumps(settings))


def upgrade(*machines):
    """0.9.0 does not run beside this version, so all stop at once."""
    for each in machines:
        assert each.stop() == 0
    for each in machines:
        each.release = None
        each.start()


def test_a_backup_restores_and_names_what_to_correct(workdir):
    with machines(workdir, 1) as (_, [node]):
        node.write("site/page", "page")
        node.release = LENIENT_RELEASE
        node.found([CLOCK | {"files": [f"{node.seen}/site"]}, open_reactor()])
        node.ok("config", "push", "--yes")
        node.ok("kv", "put", "orders", "17")
        node.write("phrase", "six words are a good passphrase", 0o600)
        backup = f"{node.seen}/backup.age", "--passphrase-file", f"{node.seen}/phrase"
        node.ok("backup", *backup)
        assert node.stop() == 0
        for lost in ("nefia", "site", node.node_id):
            shutil.rmtree(node.disk / lost)

        node.release = None
        restored = node.cli("restore", *backup, "--yes", "-o", "json")

        assert restored.returncode == 0, restored.stderr
        of_command, mistake = json.loads(restored.stdout)["mistakes"]
        assert "services[0].data" in of_command
        assert "token_file" in mistake
        assert f"does not start until you have corrected this:\n{of_command}" in restored.stderr
        assert node.tree("site") == {"page": "page"}
        assert "token_file" in node.refused("daemon")

        add_token(node)
        assert "services[0].data" in node.refused("daemon")
        settings = node.settings()
        settings["services"][0]["accept_local_data"] = []
        node.config.write_text(json.dumps(settings))
        node.start()
        at_leisure(node.runs_services, "the restored node runs the services")
        assert node.ok("kv", "get", "orders").strip() == "17"
        node.ok("config", "push", "--yes")


def test_a_kept_version_is_shown_but_does_not_come_back(workdir):
    with machines(workdir, 2) as (cluster, (first, second)):
        first.release = second.release = LENIENT_RELEASE
        first.found([IDLE, open_reactor()])
        second.join(first)
        first.ok("config", "push", "--yes")
        add_token(first)
        first.ok("config", "push", "--yes")
        upgrade(second, first)
        cluster.wait_healthy()
        before = [each.config.read_text() for each in (first, second)]

        assert second.versions()[:2] == ["2", "1"]
        assert "token_file" in second.ok("config", "diff", "1")
        refusal = second.refused("config", "rollback", "--yes")

        assert "token_file" in refusal
        assert "nefia config diff --show-secrets files 1" in refusal
        assert [each.config.read_text() for each in (first, second)] == before
        at_leisure(cluster.wait_healthy().runs_services, "the services go on")


def test_a_new_machine_joins_after_a_cure_that_was_reloaded_and_not_pushed(workdir):
    """The cluster's newest version is then one that no member would install."""
    with machines(workdir, 2) as (cluster, (first, second)):
        first.release = LENIENT_RELEASE
        first.found([IDLE, open_reactor()])
        first.ok("config", "push", "--yes")
        add_token(first)
        upgrade(first)
        at_leisure(first.runs_services, "the upgraded node runs the services")

        second.join(first)
        cluster.lead_with(second)

        at_leisure(second.runs_services, "the new machine runs the services")
        assert "token_file" in second.settings()["services"][-1]


def test_the_new_command_operates_an_old_daemon_whose_file_it_refuses(workdir):
    with machines(workdir, 2) as (cluster, (first, second)):
        first.release = second.release = LENIENT_RELEASE
        first.found([IDLE, open_reactor()])
        second.join(first)
        first.ok("config", "push", "--yes")
        cluster.lead_with(first)
        before = first.config.read_text()

        first.release = None

        assert "one release at a time" in first.refused("config", "check")
        for command in ("status", "why", "members", "service list", "config history"):
            first.ok(*command.split())
        first.ok("cluster", "transfer-leader", "--to", second.node_id)
        at_leisure(second.runs_services, "the services have moved")
        assert first.config.read_text() == before
