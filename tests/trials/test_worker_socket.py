"""Follows docs/guides/worker-socket.md on Debian machines, under the shipped units.

A sandbox that mounts the directory works through a restart. A fourth machine works over `ssh -L`
through the power loss of its member, and its account there can do nothing else.
"""

import json
from functools import partial

import pytest

from tests.lab import faults
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.site import Site
from tests.manual.pages import blocks, commands
from tests.trials.fleet_pages import add_outsiders, follow, formed, tasks_of
from tests.waiting import at_leisure

_, ACCOUNT, SECTION, RELOAD, _, SSHD, RELOAD_SSHD, KEYS, UNIT, WORK = blocks(
    "docs/guides/worker-socket.md"
)
SOCKET = "/run/nefia-workers/workers.sock"
FORWARDED = f"NEFIA_SOCKET={SOCKET} nefia"
SANDBOX = (
    "systemd-run --unit=sandbox --uid=nefia-worker --property=TemporaryFileSystem=/run "
    "--property=BindReadOnlyPaths=/run/nefia-workers:/mnt --setenv=NEFIA_SOCKET=/mnt/workers.sock"
)
"""Like a container, it sees the directory only through its mount."""
SSH = (
    "ssh -i /etc/nefia-worker/key -o UserKnownHostsFile=/etc/nefia-worker/known_hosts "
    "-o BatchMode=yes -o ExitOnForwardFailure=yes nefia-worker@node-1"
)


@pytest.fixture(scope="module")
def site(debian, image, timeouts):
    with formed(debian, image, timeouts) as site:
        for member in site.machines:
            for block in (ACCOUNT, SECTION, RELOAD):
                follow(member, block)
            at_leisure(partial(member.succeeds, f"test -S {SOCKET}"), f"{member} has the socket")
        yield site


def test_a_mount_outlives_a_restart(site: Site):
    member = site.machines[1]
    member.type(f"{SANDBOX} nefia queue work --queue builds -- id -un")
    worker = member.main_pid("sandbox")
    for line in ("true", "systemctl restart nefia", "systemctl stop nefia; systemctl start nefia"):
        member.type(line)
        site.healthy()
        assert member.type("nefia queue push --queue builds --wait 1") == "nefia-worker\n"
    assert member.main_pid("sandbox") == worker
    member.type("systemctl stop sandbox")
    refused = member.type(f"runuser -u nobody -- env {FORWARDED} queue show 1", fails=True)
    assert "permission" in refused


@pytest.fixture(scope="module")
def remote(site: Site) -> NspawnMachine:
    """A machine whose worker has done a task over `ssh -L`."""
    [remote] = add_outsiders(site, "worker-9")
    for member in site.machines:
        follow(member, SSHD)
        follow(member, RELOAD_SSHD)
    follow(remote, KEYS)
    for member in site.machines:
        key = (remote.root / "etc/nefia-worker/key.pub").read_text()
        member.write("etc/ssh/nefia-worker.keys", key)
    follow(remote, UNIT)
    enable, export, work, push = [command for command, _ in commands(WORK)]
    remote.type(enable)
    remote.type(f"systemd-run --unit=worker sh -c '{export}; {work} wait'")
    assert json.loads(remote.type(f"{export}; {push}")) == {"target": "docs"}
    return remote


def test_the_account_can_do_nothing_else(remote: NspawnMachine):
    for line in ("cluster status", "session list", "queue list", "queue push --queue other 1"):
        assert "workers' socket" in remote.type(f"{FORWARDED} {line}", fails=True)
    assert "open failed" in remote.type(f"{SSH} id", fails=True)
    assert "prohibited" in remote.type(f"{SSH} -W 127.0.0.1:22", fails=True)
    for listen in ("2222", "/tmp/back.sock"):
        told = remote.type(f"{SSH} -N -R {listen}:127.0.0.1:22", fails=True)
        assert "forwarding failed" in told
    # Any user may open the socket of D-Bus, so only sshd can refuse this.
    other = "/run/bus:/run/dbus/system_bus_socket"
    remote.type(f"{SSH} -fN -E /run/ssh.log -L {other} >/dev/null 2>&1")
    remote.type("NEFIA_SOCKET=/run/bus nefia cluster status", fails=True)
    assert "open failed" in remote.type("cat /run/ssh.log")


def test_work_outlives_its_member(site: Site, remote: NspawnMachine):
    batch = json.dumps([{"queue": "builds", "payload": number} for number in range(3)])
    with faults.power_loss(site.machines[0]):
        printed = remote.type(f"{FORWARDED} queue push --timeout 2m --wait --batch '{batch}'")
        assert sorted(line[-1] for line in printed.splitlines()) == ["0", "1", "2"]
        assert {task["state"] for task in tasks_of(site.machines[1], "builds")} == {"done"}
