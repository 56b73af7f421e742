"""Follows docs/guides/worker-socket.md on Debian machines, under the shipped units. It needs root.

    python -m tests.trials.worker_socket

A sandbox that mounts the directory works through a restart. A fourth machine works over `ssh -L`
through the power loss of its member, and its account there can do nothing else.
"""

from __future__ import annotations

import json

from tests.lab.machines.nspawn import Machine
from tests.manual.pages import blocks, commands
from tests.trials.hub import Hub
from tests.trials.page_site import follow, formed, healthy, parser_for, tasks_of
from tests.waiting import until

ACCOUNT, SECTION, RELOAD, _, SSHD, RELOAD_SSHD, KEYS, UNIT, WORK = blocks(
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


def open_the_socket(hub: Hub, member: Machine) -> None:
    for block in (ACCOUNT, SECTION, RELOAD):
        follow(hub, member, block)
    until(lambda: not member.run("test", "-S", SOCKET, check=False).returncode, "the socket")


def a_mount_outlives_a_restart(hub: Hub, member: Machine) -> None:
    hub.type(member, f"{SANDBOX} nefia queue work --queue builds -- id -un")
    worker = member.main_pid("sandbox")
    for line in ("true", "systemctl restart nefia", "systemctl stop nefia; systemctl start nefia"):
        hub.type(member, line)
        healthy(hub)
        assert hub.type(member, "nefia queue push --queue builds --wait 1") == "nefia-worker\n"
    assert member.main_pid("sandbox") == worker
    hub.type(member, "systemctl stop sandbox")
    refused = hub.type(member, f"runuser -u nobody -- env {FORWARDED} queue show 1", fails=True)
    assert "permission" in refused


def forward(hub: Hub, members: list[Machine], remote: Machine) -> None:
    with (remote.root / "etc/hosts").open("a") as hosts:
        hosts.writelines(f"{each.address} {each.name}\n" for each in members)
    for member in members:
        follow(hub, member, SSHD)
        follow(hub, member, RELOAD_SSHD)
    follow(hub, remote, KEYS)
    for member in members:
        key = (remote.root / "etc/nefia-worker/key.pub").read_text()
        (member.root / "etc/ssh/nefia-worker.keys").write_text(key)
    follow(hub, remote, UNIT)
    enable, export, work, push = [command for command, _ in commands(WORK)]
    hub.type(remote, enable)
    hub.type(remote, f"systemd-run --unit=worker sh -c '{export}; {work} wait'")
    assert json.loads(hub.type(remote, f"{export}; {push}")) == {"target": "docs"}


def nothing_else_is_served(hub: Hub, remote: Machine) -> None:
    for line in ("cluster status", "session list", "queue list", "queue push --queue other 1"):
        assert "workers' socket" in hub.type(remote, f"{FORWARDED} {line}", fails=True)
    assert "open failed" in hub.type(remote, f"{SSH} id", fails=True)
    assert "prohibited" in hub.type(remote, f"{SSH} -W 127.0.0.1:22", fails=True)
    for listen in ("2222", "/tmp/back.sock"):
        told = hub.type(remote, f"{SSH} -N -R {listen}:127.0.0.1:22", fails=True)
        assert "forwarding failed" in told
    # Any user may open the socket of D-Bus, so only sshd can refuse this.
    other = "/run/bus:/run/dbus/system_bus_socket"
    hub.type(remote, f"{SSH} -fN -E /run/ssh.log -L {other} >/dev/null 2>&1")
    hub.type(remote, "NEFIA_SOCKET=/run/bus nefia cluster status", fails=True)
    assert "open failed" in hub.type(remote, "cat /run/ssh.log")


def work_outlives_its_member(hub: Hub, member: Machine, remote: Machine) -> None:
    batch = json.dumps([{"queue": "builds", "payload": number} for number in range(3)])
    hub.switch_off(member)
    printed = hub.type(remote, f"{FORWARDED} queue push --timeout 2m --wait --batch '{batch}'")
    assert sorted(line[-1] for line in printed.splitlines()) == ["0", "1", "2"]
    assert {task["state"] for task in tasks_of(hub.machines[0], "builds")} == {"done"}


def main() -> None:
    with formed(parser_for("worker_socket").parse_args()) as hub:
        members = list(hub.machines)
        for member in members:
            open_the_socket(hub, member)
        a_mount_outlives_a_restart(hub, members[1])
        remote = hub.add("worker-9")
        forward(hub, members, remote)
        nothing_else_is_served(hub, remote)
        work_outlives_its_member(hub, members[0], remote)
    print("Passed.")


if __name__ == "__main__":
    main()
