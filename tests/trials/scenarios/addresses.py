"""Machines that change their addresses, a machine that is cloned, and one that is removed."""

from __future__ import annotations

import json
import subprocess
import time

from nefia.config.parsing.writer import with_cluster
from tests.lab.machines.nspawn import Machine
from tests.manual.machines import parse
from tests.manual.pages import blocks
from tests.trials.hub import PATIENT_CONFIG, Hub, changes_go_on, form, listening, status_of
from tests.waiting import at_leisure

WATCH_SECONDS = 20.0
[NEW_ADDRESSES] = [
    block.text for block in blocks("docs/operate/addresses.md") if block.kind == "yaml"
]


def recorded(machine: Machine) -> dict[str, str]:
    shown = json.loads(machine.run("nefia", "cluster", "members", "-o", "json").stdout)
    return {member["id"]: member["address"] for member in shown["members"]}


def renumber(machine: Machine) -> None:
    """Move it to 10.88.0.0/24, and edit nefia.yaml as the manual shows."""
    old, machine.address = machine.address, machine.address.replace("10.99.", "10.88.")
    machine.host.run("ip", "address", "del", f"{old}/24", "dev", "eth0")
    machine.host.run("ip", "address", "add", f"{machine.address}/24", "dev", "eth0")
    values = parse(NEW_ADDRESSES)["cluster"] | {"advertise_addr": f"{machine.address}:9700"}
    config = machine.root / "etc/nefia/nefia.yaml"
    config.write_text(with_cluster(config.read_text(), values))


def all_renumbered(hub: Hub) -> None:
    """All nodes get new addresses at once. They record them, and then need no `peers`."""
    machines = form(hub)
    for machine in machines:
        hub.type(machine, "systemctl stop nefia")
    for machine in machines:
        renumber(machine)
    for machine in machines:
        hub.type(machine, "systemctl start nefia")
    leader = hub.settled()
    new = {machine.name: f"{machine.address}:9700" for machine in machines}
    at_leisure(lambda: recorded(leader) == new, "the new addresses are recorded")
    hub.type(leader, "nefia cluster members; nefia cluster history")
    hub.type(leader, "nefia drill --yes")


def clone_and_removal(hub: Hub) -> None:
    """A copy of a follower disturbs nothing and is named. A removed, dead node is left alone."""
    form(hub, config=PATIENT_CONFIG)  # A clone shows as `peer_lost` under any timeouts.
    leader, original = hub.settled(), hub.follower()
    clone = hub.add(original.name, "10.99.0.9")
    hub.machines.remove(clone)
    hub.type(original, "systemctl stop nefia")
    for path in ("etc/nefia", "etc/wireguard", "var/lib/nefia"):
        subprocess.run(["cp", "-aT", original.root / path, clone.root / path], check=True)
    hub.type(original, "systemctl start nefia")
    hub.type(clone, "sed -i '/bind_addr/s/10.99.0.[0-9]/0.0.0.0/' /etc/nefia/nefia.yaml")
    term = status_of(hub.settled())["term"]
    with changes_go_on(hub), listening(hub, "a clone"):
        hub.type(clone, "systemctl start nefia")
        time.sleep(WATCH_SECONDS)
        named = f"a second machine, at 10.99.0.9, runs as {original.name}"
        assert named in hub.type(leader, "nefia cluster status --check", fails=True)
        assert named in hub.type(clone, "nefia cluster why; true")
        hub.type(clone, "systemctl stop nefia")
    assert status_of(leader)["term"] == term
    assert "peer_lost" not in hub.type(leader, "journalctl -u nefia -o cat", shows=False)

    hub.switch_off(original)
    hub.type(leader, f"sleep 5; nefia cluster remove-peer --id {original.name}; sleep 5")
    time.sleep(WATCH_SECONDS)
    for machine in hub.machines:
        logged = hub.type(machine, f"journalctl -u nefia -o cat --since=-{WATCH_SECONDS:.0f}s")
        assert original.name not in logged
        assert not machine.host.run("ss", "-Htn", "state", "syn-sent")


SCENARIOS = [all_renumbered, clone_and_removal]
