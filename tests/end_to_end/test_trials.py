"""A script deploys a web server to real daemons. Whatever it pushes, the site serves again."""

import json
import subprocess
import urllib.request

import pytest

from nefia.base.errors import EXIT_REVERTED
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.processes import free_ports
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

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
    workdir.chmod(0o755)  # Otherwise the code would count as a secret.
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}/"
    with machines(workdir, 3) as (_, (leader, standby, third)):
        write_code(leader, "first")
        web = {"name": "web", "kind": "command", "files": [f"{leader.seen}/shop"]}
        web["run"] = ["/usr/bin/python3", f"{leader.seen}/shop/app.py", str(port)]
        web |= {"check_http": url, "start_timeout": "8s", "accept_local_data": []}
        leader.found([web])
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
                print(pushed.stderr)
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
        print(pushed.stderr, standby.cli("status").stdout, standby.cli("config", "history").stdout)
        assert pushed.returncode == 1
        assert "shop/token" in pushed.stderr
        at_leisure(lambda: "version_failed" in json.dumps(third.call("status")), "it is a fault")
        standby.ok("config", "rollback", "--yes")
        assert page(url) == "good"
