"""What an operator does on machines that have nefia installed."""

import json
from typing import Any

from tests.lab.machines.base import Machine
from tests.lab.network import Network
from tests.lab.site import Site
from tests.manual.pages import STEP_BY_STEP, blocks

MANUAL = Network("10.99.0.")
"""The network of the manual's first pages, whose commands the trials type as they stand."""
VIRTUAL_IP = "10.99.0.10"
YAML = "etc/nefia/nefia.yaml"
PUSH = "nefia config push --yes"
[_CLUSTER] = [block.text for block in blocks(STEP_BY_STEP) if block.text.startswith("cluster:")]


def first_config(raft: dict[str, str], cluster: str = _CLUSTER) -> str:
    """Return the manual's `cluster:` for node-1, with these timeouts."""
    return f"{cluster}  raft: {json.dumps(raft)}\n" if raft else cluster


def own_config(machine: Machine, raft: dict[str, str]) -> str:
    """Return the same for any machine."""
    return first_config(raft).replace("node-1", machine.node_id).replace("10.99.0.1", machine.ip)


def edit(machine: Machine, old: str, new: str, path: str = YAML) -> None:
    text = (machine.root / path).read_text()
    assert old in text, f"/{path} of {machine} lacks {old!r}"
    (machine.root / path).write_text(text.replace(old, new))


def append(machine: Machine, text: str, path: str = YAML) -> None:
    with (machine.root / path).open("a") as file:
        file.write(text)


def join(inviter: Machine, machine: Machine, options: str = "") -> None:
    """Invite the machine with these options, run the printed line there, and start its daemon."""
    told = inviter.type(f"nefia cluster invite {machine} {options}")
    [line] = [each for each in told.splitlines() if each.startswith("nefia cluster join")]
    machine.type(line)
    machine.type("systemctl enable --now nefia")


def form_cluster(first: Machine, *others: Machine) -> None:
    """Follow docs/start/step-by-step.md, once the first machine has its nefia.yaml."""
    first.type("nefia cluster init --tls")
    first.type("systemctl enable --now nefia")
    for machine in others:
        join(first, machine)


def add_peers(site: Site) -> None:
    """Add the running daemons to the first machine's new cluster, without invitations."""
    for machine in site.machines[1:]:
        peer = ("--id", machine.node_id, "--addr", f"{machine.ip}:9700")
        site.leader().ok("cluster", "add-peer", "--forward", *peer)


def lead_with(site: Site, machine: Machine) -> None:
    """Switch over to the machine, unless it leads. One attempt has to do."""
    if (leader := site.healthy()) is not machine:
        leader.type(f"nefia cluster transfer-leader --to {machine}")
        assert site.healthy() is machine, f"{machine} has not taken over"


def follower(site: Site) -> Any:
    """Return one, once the site is healthy."""
    return site.others(site.healthy())[0]


def status_of(machine: Machine) -> dict[str, Any]:
    """Return the daemon's status, which is empty if the daemon does not answer."""
    return machine.ask("status") or {}
