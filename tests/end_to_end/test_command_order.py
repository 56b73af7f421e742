"""Real daemons migrate before a command starts, and confine no older command unasked."""

import json
import shutil
import tempfile
from pathlib import Path

import pytest

from nefia.config.migrations.carried_over import FILE_NAME
from nefia.linux import landlock
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

LAST_UNCONFINED = "d02d434"
LAST = "c0ae07d"


def command(name, script, **keys):
    return {"name": name, "kind": "command", "run": ["/bin/sh", "-c", script], **keys}


def set_services(machine, *services):
    machine.write("nefia/nefia.yaml", json.dumps(machine.settings() | {"services": services}))


def shown(machine, name):
    return next(each for each in machine.call("service_list")["services"] if each["name"] == name)


@pytest.mark.parametrize("exit_code", [0, 1], ids=["batch", "crash"])
def test_a_worker_between_two_runs_waits_for_the_migration(workdir, exit_code):
    log = workdir / "log"
    log.touch()
    with machines(workdir, 1) as (_, (node,)):
        node.write("shop/version", "VERSION=1\n")
        shop = f"{node.seen}/shop"
        migrate = f". ./version; sleep 2; echo migrated $VERSION >>{log}"
        web = command("web", "exec sleep 1000", directory=shop, files=[shop], start_timeout="1s")
        web |= {"before_start": ["/bin/sh", "-c", migrate], "validate": ["true"]}
        # Its run ends just when the files change, which is before the reload.
        work = f". ./version; echo works $VERSION >>{log}; sleep 1.1; "
        work += f"while grep -q $VERSION {shop}/version; do sleep 0.01; done; exit {exit_code}"
        node.found([web, command("jobs", work, directory=shop, finishes_jobs=True)])
        node.ok("config", "push", "--yes")
        at_leisure(lambda: "works 1" in log.read_text(), "the first version runs")
        node.write("shop/version", "VERSION=2\n")
        node.ok("config", "push", "--yes")
        at_leisure(lambda: "works 2" in log.read_text(), "the second version runs")
        log.write_text("")

        node.ok("config", "rollback", "--yes")

        at_leisure(lambda: "works 1" in log.read_text(), "the first version runs again")
        assert log.read_text().splitlines() == ["migrated 1", "works 1"]


def test_a_check_does_not_get_the_time_of_before_start(workdir):
    with machines(workdir, 1) as (_, (node,)):
        keys = {"before_start": ["true"], "check": ["false"], "start_timeout": "1s"}
        node.found([command("web", "exec sleep 1000", **keys)])
        at_leisure(lambda: shown(node, "web")["failures"], "its start has failed")
        assert "not ready within its start_timeout of 1 s" in shown(node, "web")["error"]


def test_a_worker_that_goes_to_the_background_has_failed(workdir):
    with machines(workdir, 1) as (_, (node,)):
        keys = {"finishes_jobs": True, "on_failure": "retry"}
        leaves_helper = command("batch", "sleep 1000 & sleep 1.5", **keys)
        detaches = command("daemon", "sleep 1.2; setsid sleep 1000 &", **keys)
        node.found([leaves_helper, detaches])
        at_leisure(lambda: shown(node, "daemon")["failures"] >= 2, "it has failed twice")
        assert "staying in the foreground" in shown(node, "daemon")["error"]
        assert shown(node, "batch")["error"] is None


@pytest.fixture
def orders():
    path = Path(tempfile.mkdtemp(dir="/var/lib"))
    yield path
    shutil.rmtree(path)


@pytest.mark.skipif(bool(landlock.why_unavailable()), reason="needs Landlock")
@pytest.mark.release
def test_a_command_of_0_9_0_is_never_confined_unasked(workdir, orders):
    def writer(name, version):
        script = f"while :; do touch {orders}/{name}-{version}-$NEFIA_NODE_ID; sleep 0.1; done"
        return command(name, f"set -e; {script}")

    def writes(machine, *names):
        if not machine.ask("status")["is_leader"]:
            machine.ok("cluster", "transfer-leader", "--to", machine.node_id)
        for name in names:
            (path := orders / f"{name}-{machine.node_id}").unlink(missing_ok=True)
            at_leisure(path.exists, f"{name} writes on {machine.node_id}")

    def upgrade(machine, release=None):
        machine.stop()
        machine.release = release
        machine.start()
        at_leisure(lambda: (machine.ask("status") or {}).get("leader_id"), "a node leads")

    def push(machine, *services):
        set_services(machine, *services)
        machine.ok("config", "push", "--yes")

    with machines(workdir, 3) as (_, (first, second, joined)):
        first.release = second.release = LAST_UNCONFINED
        first.found([writer("shop", 1)])
        second.join(first)
        push(first, writer("shop", 1))
        for each in (second, first):
            upgrade(each, LAST)
        for each in (first, second):
            at_leisure((each.disk / each.node_id / FILE_NAME).exists, "it has made its record")

        second.release = None
        second.stop()
        assert "services[0].data" in second.refused("config", "check")
        assert "services[0].data" in second.refused("daemon")
        second.release = LAST
        second.start()
        declared = writer("shop", 2) | {"accept_local_data": [str(orders)]}
        set_services(first, declared)
        at_leisure(
            lambda: not first.cli("config", "push", "--yes").returncode, "the other node is back"
        )
        at_leisure(lambda: "accept_local_data" in json.dumps(second.settings()), "it has the key")
        for each in (first, second):  # This version does not run beside that release.
            each.stop()
        for each in (first, second):
            each.release = None
            each.start()
        at_leisure(lambda: (first.ask("status") or {}).get("leader_id"), "a node leads")
        joined.join(first)
        writes(joined, "shop-2")

        assert "services[0].data" in first.refused("config", "rollback", "1", "--yes")
        set_services(first, writer("shop", 2))
        assert "services[0].data" in first.refused("config", "push", "--yes")

        set_services(first, declared, writer("new", 1) | {"on_failure": "retry"})
        said = first.refused("config", "push", "--yes")
        assert "Permission denied" in said
        assert "data, shared_data or accept_local_data" in said
