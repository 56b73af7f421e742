"""Services with a `user:` and their grants, on real daemons that have their own files."""

import grp
import json
import pwd
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from nefia.config.schema.services import CommandConfig
from nefia.daemon.service_sockets import socket_path
from tests.config.pushed_files import as_root, open_directory, with_namespaces  # noqa: F401
from tests.end_to_end.own_disks import machines
from tests.lab.closed_directories import open_python_to_all
from tests.releases.installed import export
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

GROUP = grp.getgrgid(pwd.getpwnam("nobody").pw_gid).gr_name
WORKER = """import nefia
client = nefia.Client()

def attempt(call):
    try:
        call()
    except nefia.NefiaError as error:
        return error.code
    return "done"

def handle(task, lease):
    return {
        "own key": attempt(lambda: client.kv.put("mail/last", task.id)),
        "other key": attempt(lambda: client.kv.put("payroll/last", task.id)),
        "reports": attempt(lambda: client.push(1, queue="reports")),
        "status": attempt(lambda: client.call("status")),
    }

nefia.Worker(client, "mail", handle).run()
"""
GRANTED = {"own key": "done", "other key": "permission"}
GRANTED |= {"reports": "permission", "status": "permission"}


def mailer(machine, **keys):
    machine.write("src/mailer.py", WORKER)
    run = [sys.executable, f"{machine.seen}/src/mailer.py"]
    service = {"name": "mailer", "kind": "command", "run": run, "user": "nobody"}
    return service | {"files": [f"{machine.seen}/src"], "finishes_jobs": True} | keys


def answer_of_worker(machine):
    pushed = machine.cli("queue", "push", "--queue", "mail", "--wait", "-o", "json", "1")
    assert pushed.returncode == 0, pushed.stderr
    return json.loads(pushed.stdout)["task"]["result"]


def may_connect(machine, user, path):
    program = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
    as_user = ["setpriv", f"--reuid={user}", f"--regid={GROUP}", "--clear-groups"]
    return inside(machine, *as_user, sys.executable, "-c", program, path).returncode == 0


def inside(machine, *command):
    argv = ["nsenter", f"--target={machine.namespace.pid}", "--mount", *command]
    return subprocess.run(argv, capture_output=True)


def prepare(*servers):
    """Give each machine its own /run, and let other users run this Python."""
    for machine in servers:

        def shell(*lines, machine=machine):
            inside(machine, "sh", "-ec", "\n".join(lines)).check_returncode()

        shell("mount -t tmpfs -o mode=755 tmpfs /run")
        open_python_to_all(SimpleNamespace(shell=shell))


def test_a_grant_follows_a_join_a_push_and_a_rollback(open_directory):  # noqa: F811
    with machines(open_directory, 2) as (_, (first, second)):
        prepare(first, second)
        first.found([mailer(first, queues=["mail"], keys=["mail/"])])
        second.join(first)
        assert answer_of_worker(first) == GRANTED

        service = CommandConfig(name="mailer", run=("true",))
        socket = socket_path(Path(first.seen, first.node_id), service)
        assert may_connect(first, "nobody", socket)
        assert not may_connect(first, "daemon", socket)

        first.ok("config", "push", "--yes", "--force")
        wider = mailer(first, queues=["mail", "reports"], keys=["mail/"])
        first.config.write_text(json.dumps(first.settings() | {"services": [wider]}))
        assert "reports" in first.ok("config", "push", "--yes")
        first.ok("cluster", "transfer-leader", "--to", second.node_id)
        assert answer_of_worker(first) == GRANTED | {"reports": "done"}

        second.ok("config", "rollback", "--yes")
        at_leisure(lambda: answer_of_worker(first) == GRANTED, "the wider grant is gone")


def test_a_join_copies_the_workers_socket_and_a_worker_finds_it(open_directory):  # noqa: F811
    with machines(open_directory, 2) as (_, (first, second)):
        prepare(first, second)
        first.found([])
        grant = {"claim": ["mail"], "kv": ["mail/"], "group": GROUP}
        settings = {"worker_socket": grant, "services": [mailer(first)]}
        first.config.write_text(json.dumps(first.settings() | settings))
        first.ok("config", "push", "--yes")
        second.join(first)
        first.ok("cluster", "transfer-leader", "--to", second.node_id)
        assert answer_of_worker(first) == GRANTED


def test_an_older_library_finds_its_daemon_although_the_file_is_private(open_directory):  # noqa: F811
    with machines(open_directory, 1) as (_, (first,)):
        prepare(first)
        first.found([])
        first.stop()
        library = export("d02d434", open_directory / "release")
        env = {"PYTHONPATH": str(library), "NEFIA_CONFIG": f"{first.seen}/nefia/nefia.yaml"}
        first.write("src/old.py", "import nefia, signal; nefia.Client().push(1); signal.pause()")
        old = {"name": "old", "kind": "command", "user": "nobody", "env": env}
        old["run"] = [sys.executable, f"{first.seen}/src/old.py"]
        settings = {"admin_group": GROUP, "state_dir": f"{first.seen}/{first.node_id}"}
        first.config.write_text(json.dumps(first.settings() | settings | {"services": [old]}))
        first.config.chmod(0o600)
        first.start()
        at_leisure(lambda: (first.ask("queue_list") or {}).get("tasks"), "it has pushed its task")
