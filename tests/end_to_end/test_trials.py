"""A script deploys a web server to real daemons. Whatever it pushes, the site serves again."""

import json
import subprocess
import urllib.request

import pytest

from nefia.base.errors import EXIT_REVERTED
from nefia.base.feature_levels import NEWEST_LEVEL
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.processes import free_ports
from tests.releases import RELEASES
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

LAST_RELEASE = RELEASES[-1]
PUSH = ("config", "push", "--yes")
SERVER = """\
import os, sys, threading
from http.server import BaseHTTPRequestHandler, HTTPServer

status = 200
{mistake}

class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(b"{name}")

HTTPServer(("127.0.0.1", int(sys.argv[1])), Page).serve_forever()
"""
EXITS = "sys.exit('No module named stripe')"
CRASHES_LATE = "threading.Timer(6, os._exit, [1]).start()"


def write_code(machine, name, mistake=""):
    machine.write("shop/app.py", SERVER.format(name=name, mistake=mistake))


def web_server(machine, port, **keys):
    run = ["/usr/bin/python3", f"{machine.seen}/shop/app.py", str(port)]
    web = {"name": "web", "kind": "command", "run": run, "files": [f"{machine.seen}/shop"]}
    return web | {"check_http": f"http://127.0.0.1:{port}/", "accept_local_data": []} | keys


def page(url):
    try:
        with urllib.request.urlopen(url, timeout=5) as answer:
            return answer.read().decode()
    except OSError:
        return None


def results(machine):
    listed = json.loads(machine.cli("config", "history", "-o", "json").stdout)["versions"]
    return [each["result"] for each in reversed(listed) if each["verified"]]


def test_good_and_bad_deployments(workdir):
    workdir.chmod(0o755)
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}/"
    with machines(workdir, 3) as (_, (leader, standby, third)):
        write_code(leader, "first")
        leader.found([web_server(leader, port, start_timeout="8s")])
        standby.join(leader)
        third.join(leader)
        write_code(standby, "good")
        standby.ok(*PUSH)
        assert page(url) == "good"
        term = leader.call("status")["term"]

        for mistake, cause in ((EXITS, "stripe"), ("status = 500", "500")):
            write_code(standby, "bad", mistake)
            for _ in ("the push", "its retry"):
                pushed = standby.cli(*PUSH)
                assert pushed.returncode == EXIT_REVERTED, pushed.stderr
                assert cause in pushed.stderr
                assert page(url) == "good"
        assert leader.call("status")["term"] == term

        write_code(standby, "late", CRASHES_LATE)
        with subprocess.Popen(standby.argv(*PUSH)) as command:
            at_leisure(lambda: page(url) == "late", "the new version serves")
            command.kill()
        leader.kill()
        at_leisure(lambda: page(url) == "good", "the next leader goes back")
        leader.start()
        expected = ["good", *["failed", "good"] * 3]
        at_leisure(lambda: results(leader) == expected, "the former leader has caught up")

        write_code(standby, "bad", EXITS)
        standby.write("shop/token", "new", mode=0o600)
        pushed = standby.cli(*PUSH)
        assert pushed.returncode == EXIT_REVERTED, pushed.stderr
        assert not (standby.disk / "shop/token").exists()

        write_code(standby, "bad", EXITS)
        assert standby.cli(*PUSH, "--no-revert").returncode == 1
        at_leisure(lambda: "version_failed" in json.dumps(third.call("status")), "it is a fault")
        standby.ok("config", "rollback", "--yes")
        assert page(url) == "good"


def test_a_script_deploys_from_its_build_and_never_needs_force(workdir):
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}/"
    workdir.chmod(0o755)
    build = workdir / "private/build"
    build.parent.mkdir(mode=0o700)
    build.mkdir(mode=0o700)

    def deploy(machine, name, mistake=""):
        (build / "app.py").write_text(SERVER.format(name=name, mistake=mistake))
        (build / "app.py").chmod(0o644)
        return machine.cli(*PUSH, "--file", f"{machine.seen}/shop={build}")

    with machines(workdir, 2) as (_, (leader, standby)):
        write_code(leader, "first")
        compiles = f"compile(open('{leader.seen}/shop/app.py').read(), 'app.py', 'exec')"
        leader.found([web_server(leader, port, validate=["/usr/bin/python3", "-c", compiles])])
        standby.join(leader)
        pushed = deploy(leader, "good")
        assert pushed.returncode == 0, pushed.stderr
        assert page(url) == "good"
        good = leader.tree("shop")

        refused = deploy(standby, "invalid", "def")
        assert "validate of web" in refused.stderr
        assert standby.tree("shop") == good
        stored = (standby.disk / "nefia/.push").glob("*.bundle")
        assert not any(b"invalid" in each.read_bytes() for each in stored)

        for _ in ("the push", "its retry"):
            assert deploy(standby, "bad", EXITS).returncode == EXIT_REVERTED
            assert page(url) == "good"
        assert deploy(standby, "good").returncode == 0
        assert results(standby) == ["good", *["failed", "good"] * 2]
        assert standby.tree("shop") == good


def test_the_old_migrator_never_meets_the_new_schema(workdir):
    """Like Knex, this one refuses a database with a migration that it does not know."""
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}/"
    workdir.chmod(0o755)
    schema = workdir / "database/schema"
    schema.parent.mkdir()
    schema.write_text("0\n")

    def write_version(number, mistake=""):
        write_code(node, f"version {number}", mistake)
        script = f"test $(tail -1 {schema}) -le {number} && echo {number} >>{schema}"
        node.write("shop/migrate.sh", script)

    with machines(workdir, 1) as (_, [node]):
        write_version(1)
        migrate = ["/bin/sh", f"{node.seen}/shop/migrate.sh"]
        database = [str(schema.parent)]
        node.found([web_server(node, port, migrate=migrate, accept_local_data=database)])
        node.ok(*PUSH)
        before = schema.read_text()

        write_version(2, EXITS)
        assert node.cli(*PUSH).returncode == EXIT_REVERTED
        node.stop()
        node.start()
        at_leisure(lambda: page(url) == "version 1", "the old code starts on the new schema")
        assert schema.read_text() == before + "2\n"


def test_pushes_during_and_after_a_rolling_upgrade(workdir):
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}/"
    workdir.chmod(0o755)

    def upgrade(machine):
        assert machine.stop() == 0
        machine.release = None
        machine.start()
        at_leisure(lambda: (machine.ask("status") or {}).get("leader_id"), "there is a leader")

    with machines(workdir, 2) as (_, (leader, standby)):
        leader.release = standby.release = LAST_RELEASE
        write_code(leader, "good")
        leader.found([web_server(leader, port, on_failure="retry")])
        standby.join(leader)
        leader.ok(*PUSH)
        upgrade(standby)

        write_code(standby, "late", CRASHES_LATE)
        assert standby.cli(*PUSH).returncode == EXIT_REVERTED
        assert page(url) == "good"

        upgrade(leader)
        at_leisure(lambda: leader.status()["feature_level"] == NEWEST_LEVEL, "the level rises")
        assert results(standby) == ["good", "failed", "good"]
        write_code(standby, "bad", EXITS)
        assert standby.cli(*PUSH).returncode == EXIT_REVERTED
        assert page(url) == "good"
