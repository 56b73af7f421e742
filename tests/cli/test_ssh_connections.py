"""What the worker makes of the operator's ssh command, and how long it keeps a connection."""

import os
import shutil
import subprocess
import sys
import tempfile

import pytest

from nefia.cli.worker.fleet import ssh_connections
from nefia.cli.worker.fleet.ssh_command import Login, NoConnection, Route, SshCommand
from nefia.cli.worker.fleet.ssh_connections import Connections
from tests.waiting import until

pytestmark = pytest.mark.skipif(not shutil.which("ssh"), reason="needs ssh")


def used(argv, directory, host="web-1"):
    """Return the settings with which ssh would connect, without connecting."""
    ssh = SshCommand(argv)
    route = ssh.route_to(Login(host), os.environ, directory)
    asked = ssh.argv(route.settings, *route.options, "-G", "-T", host)
    shown = subprocess.check_output(asked, text=True)
    return dict(line.partition(" ")[::2] for line in shown.splitlines())


@pytest.mark.parametrize("wrapper", [(), ("env", "A=b")])
@pytest.mark.parametrize(
    ("given", "expected"), [("accept-new", "true"), ("no", "false"), ("ask", "ask")]
)
def test_only_accept_new_becomes_yes(tmp_path, wrapper, given, expected):
    argv = (*wrapper, "ssh", "-F", "none", "-o", f"StrictHostKeyChecking={given}")
    assert used(argv, tmp_path)["stricthostkeychecking"] == expected


def test_a_script_that_insists_on_accept_new_connects_nowhere(tmp_path):
    script = 'exec ssh -F none -o StrictHostKeyChecking=accept-new "$@"'
    with pytest.raises(NoConnection, match="accept-new"):
        used(("sh", "-c", script, "script"), tmp_path)


def test_a_host_behind_a_jump_host_keeps_the_operators_settings(tmp_path):
    config = tmp_path / "it's [my] config"
    config.write_text("Host web-1\n  ProxyJump bastion\n  Port 2222\n  ServerAliveInterval 3\n")
    found = used(("ssh", "-qF", str(config)), tmp_path)
    assert (found["port"], found["serveraliveinterval"]) == ("2222", "3")


def test_a_wrong_configuration_is_quoted(tmp_path):
    with pytest.raises(NoConnection) as raised:
        used(("ssh", "-F", str(tmp_path / "missing")), tmp_path)
    assert b"missing" in raised.value.output


def test_the_line_that_adds_a_key_has_no_secret_of_a_wrapper():
    ssh = SshCommand(("sshpass", "-p", "secret", "ssh", "-F", "a b"))
    [line] = ssh.lines_that_add_keys("web-1", Route((), (), ()))
    assert "secret" not in line
    assert line.endswith("-F 'a b' web-1 true")


IDLE = SshCommand(("sh", "-c", 'case "$*" in *-G*) ;; *) exec cat ;; esac', "ssh"))


def use(connections, host):
    connection = connections.take(Login(host), os.environ)
    connection.is_clean = True
    connections.give_back(connection)
    return connection


def test_a_connection_serves_one_attempt_at_a_time():
    with Connections(IDLE, idle_seconds=3600) as connections:
        kept = use(connections, "a")
        assert connections.take(Login("a"), os.environ) is kept
        assert use(connections, "a") is not kept
        kept.call("true")
        connections.give_back(kept)
        assert kept.has_ended  # The host has not answered its last call.


def test_idle_connections_are_bounded_and_end_with_the_worker(monkeypatch):
    monkeypatch.setattr(ssh_connections, "MAX_IDLE", 2)
    with Connections(IDLE, idle_seconds=3600) as connections:
        kept = [use(connections, host) for host in "abc"]
        assert [each.has_ended for each in kept] == [True, False, False]
    assert all(each.has_ended for each in kept)


@pytest.mark.release
def test_without_an_idle_time_no_connection_is_kept():
    with Connections(IDLE, idle_seconds=0) as connections:
        first = use(connections, "a")
        assert use(connections, "a") is not first
        until(lambda: first.has_ended, "the connection is closed")


KILLED_WORKER = """
import os, signal
from nefia.cli.worker.fleet.ssh_connections import Connections, Login, SshCommand
connection = Connections(SshCommand(["true"]), 1).take(Login("a"), os.environ)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.release
def test_a_worker_deletes_the_directories_of_killed_workers_only(monkeypatch):
    with tempfile.TemporaryDirectory() as parent:
        monkeypatch.setenv("TMPDIR", parent)
        monkeypatch.setattr(tempfile, "tempdir", parent)
        os.mkdir(f"{parent}/nefia-ssh-being-made")
        with Connections(IDLE, idle_seconds=3600) as living:
            use(living, "a")
            in_use = set(os.listdir(parent))
            subprocess.run([sys.executable, "-c", KILLED_WORKER], check=False)
            assert set(os.listdir(parent)) > in_use
            with Connections(IDLE, idle_seconds=3600):
                assert set(os.listdir(parent)) == in_use
