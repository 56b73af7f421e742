"""Machines that change their addresses, a machine that is cloned, and one that is removed."""

import subprocess
import time

from ruamel import yaml

from nefia.config.parsing.writer import with_cluster
from tests.lab.daemon import PATIENT
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import ManualHub
from tests.lab.procedures import YAML, follower
from tests.lab.site import Site
from tests.lab.watches import changes_go_on, listening
from tests.manual.pages import blocks
from tests.waiting import at_leisure

WATCH_SECONDS = 20.0
[NEW_ADDRESSES] = [
    block.text for block in blocks("docs/operate/addresses.md") if block.kind == "yaml"
]


def recorded(machine: NspawnMachine) -> dict[str, str]:
    shown = machine.json("cluster", "members")
    return {member["id"]: member["address"] for member in shown["members"]}


def renumber(machine: NspawnMachine) -> str:
    """Move it to 10.88.0.0/24, edit nefia.yaml as the manual shows, and return its new address."""
    ip = machine.ip.replace("10.99.", "10.88.")
    machine.type(f"ip address del {machine.ip}/24 dev eth0 && ip address add {ip}/24 dev eth0")
    values = yaml.YAML(typ="safe").load(NEW_ADDRESSES)["cluster"]
    values["advertise_addr"] = f"{ip}:9700"
    config = machine.root / YAML
    config.write_text(with_cluster(config.read_text(), values))
    return values["advertise_addr"]


def test_all_nodes_can_change_their_addresses_at_once(site: Site, hub: ManualHub, timeouts):
    machines = hub.form(timeouts)
    for machine in machines:
        machine.type("systemctl stop nefia")
    new = {machine.node_id: renumber(machine) for machine in machines}
    for machine in machines:
        machine.type("systemctl start nefia")
    leader = site.healthy()
    at_leisure(lambda: recorded(leader) == new, "the new addresses are recorded")
    leader.type("nefia cluster members; nefia cluster history")
    leader.type("nefia drill --yes")


def test_a_clone_disturbs_nothing_and_a_removed_node_is_left_alone(site: Site, hub: ManualHub):
    hub.form(PATIENT)  # A clone shows as `peer_lost` under any timeouts.
    leader = site.healthy()
    original = follower(site)
    clone = site.add_machine(original.node_id, number=9)
    original.type("systemctl stop nefia")
    for path in ("etc/nefia", "etc/wireguard", "var/lib/nefia"):
        subprocess.run(["cp", "-aT", original.root / path, clone.root / path], check=True)
    original.type("systemctl start nefia")
    clone.type("sed -i '/bind_addr/s/10.99.0.[0-9]/0.0.0.0/' /etc/nefia/nefia.yaml")
    clone.switch_off()
    term = site.healthy().status()["term"]
    with changes_go_on(site), listening(site, hub.remote):
        clone.boot()
        clone.type("systemctl start nefia")
        time.sleep(WATCH_SECONDS)
        named = f"a second machine, at 10.99.0.9, runs as {original}"
        assert named in leader.type("nefia cluster status --check", fails=True)
        assert named in clone.type("nefia cluster why; true")
        clone.type("systemctl stop nefia")
        clone.switch_off()
    assert leader.status()["term"] == term
    assert "peer_lost" not in leader.journal("nefia")

    original.switch_off()
    leader.type(f"sleep 5; nefia cluster remove-peer --id {original}; sleep 5")
    time.sleep(WATCH_SECONDS)
    for machine in site.powered:
        logged = machine.type(f"journalctl -u nefia -o cat --since=-{WATCH_SECONDS:.0f}s")
        assert original.node_id not in logged
        assert not machine.host.run("ss", "-Htn", "state", "syn-sent")
