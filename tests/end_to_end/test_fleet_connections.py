"""Host keys, jump hosts and kept connections of `queue work --ssh`, with a real sshd."""

import os
import shlex
import signal
from contextlib import ExitStack

import pytest

from tests.end_to_end.fleet import NEEDS_FLEET, Fleet
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, NEEDS_FLEET]

SSH_CONFIG = """
Host inner
    ProxyJump bastion
Host bastion
    ControlMaster auto
    ControlPath {directory}/unwritable/%n
    ControlPersist 1h
Host *
    HostName 127.0.0.1
    HostKeyAlias shared
    IdentityFile {directory}/key
    UserKnownHostsFile {directory}/known_hosts
    StrictHostKeyChecking accept-new
    BatchMode yes
"""
CLIENT_PORT = "set -- $SSH_CONNECTION; echo $2"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("fleet"), stack, ssh_config=SSH_CONFIG)


@pytest.fixture
def fleet(site):
    """The hosts' key is known."""
    known_hosts(site).write_text("shared " + (site.directory / "key.pub").read_text())
    return site


def known_hosts(fleet):
    return fleet.directory / "known_hosts"


def logins(fleet, host):
    """Return the processes on the test's own host that keep a connection to `host`."""
    found = fleet.host.run("pgrep", "-f", f"^ssh .* -- {host} exec", check=False)
    return {*map(int, found.split())} & {*fleet.host.processes()}


def output_of(fleet, command, host):
    result = fleet.result_of_one_run(*fleet.push(command, host))
    assert result["exit_code"] == 0, result
    return result["output"]


def error_of(fleet, host):
    task_id, begun = fleet.push("true", host, max_attempts=1)
    until(lambda: fleet.task(task_id)["finished_at"], "the task has finished")
    assert not begun.exists()
    return fleet.task(task_id)["error"]


@pytest.mark.parametrize("host", ["new", "inner"])
def test_an_unknown_host_gets_no_command_until_the_printed_lines_have_added_its_key(fleet, host):
    known_hosts(fleet).write_text("")
    *add_keys, pushes = [it for it in error_of(fleet, host).splitlines() if it.startswith("  ")]
    assert len(add_keys) == (2 if host == "inner" else 1)
    assert known_hosts(fleet).read_text() == ""
    assert pushes.split() == ["nefia", "config", "push"]

    agrees = fleet.directory / "agrees"
    agrees.write_text("#!/bin/sh\necho yes\n")
    agrees.chmod(0o755)
    writable = fleet.directory / "unwritable"  # An operator's shell can write to the home.
    writable.mkdir()
    asked = (f"SSH_ASKPASS={agrees}", "SSH_ASKPASS_REQUIRE=force")
    fleet.host.shell(*(f"env {shlex.join(asked)} {line} >/dev/null 2>&1" for line in add_keys))
    writable.rename(fleet.directory / f"home-for-{host}")
    assert output_of(fleet, "echo ran", host) == "ran\n"


def test_a_host_with_a_changed_key_gets_no_command_and_no_offer_to_trust_it(fleet):
    other = fleet.directory / "other"
    fleet.host.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(other))
    known_hosts(fleet).write_text("shared " + other.with_suffix(".pub").read_text())
    error = error_of(fleet, "changed")
    assert "HAS CHANGED" in error
    assert "config push" not in error


def test_a_host_keeps_its_connection_until_that_is_lost(fleet):
    port = output_of(fleet, CLIENT_PORT, "warm")
    assert output_of(fleet, CLIENT_PORT, "warm") == port
    assert output_of(fleet, CLIENT_PORT, "another") != port

    [ssh] = logins(fleet, "warm")
    os.kill(ssh, signal.SIGKILL)
    assert output_of(fleet, "echo again", "warm") == "again\n"


def test_without_kept_connections_each_command_has_a_login(tmp_path):
    with ExitStack() as stack:
        fleet = Fleet(tmp_path, stack, options=["--keep-connections=0"])
        assert output_of(fleet, CLIENT_PORT, "cold") != output_of(fleet, CLIENT_PORT, "cold")
        until(lambda: not logins(fleet, "cold"), "the connections have ended")
        assert not [*fleet.var_tmp.glob("nefia-fleet-*/*")]


def test_a_cancellation_cuts_off_no_other_host(fleet):
    waits = "until [ -e go-on ]; do sleep 0.1; done"
    cancelled, begun = fleet.push("sleep 1000", "first")
    other = fleet.push(waits, "second")
    until(lambda: begun.exists() and other[1].exists(), "both commands run")
    fleet.daemon.ok("queue", "cancel", cancelled)
    until(lambda: fleet.task(cancelled)["state"] == "cancelled", "the command is stopped")
    (fleet.directory / "go-on").touch()
    assert fleet.result_of_one_run(*other)["exit_code"] == 0


def test_connections_die_with_their_worker(fleet):
    task_id, begun = fleet.push("true", "orphan")
    fleet.result_of_one_run(task_id, begun)
    assert logins(fleet, "orphan")
    os.kill(int(fleet.task(task_id)["worker"].rpartition(":")[2]), signal.SIGKILL)
    until(lambda: not logins(fleet, "orphan"), "the connection has ended")
    fleet.start_worker()
