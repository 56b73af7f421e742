"""The lines that `nefia setup` prints at its end for any cluster."""

import shlex

from nefia.base.container import is_container
from nefia.base.text import parse_address
from nefia.cli.feature_parts import Invitations
from nefia.config import Config

BACKUP = "Back up with nefia backup FILE, since only this machine has the CA key."


def join_commands(invitations: Invitations) -> dict[str, str]:
    """Return the command for each further machine."""
    return {
        node_id: shlex.join(
            ("nefia", "cluster", "join", each["address"], "--start", "--token", each["token"])
        )
        for node_id, each in invitations.items()
    }


def port_lines(config: Config, invitations: Invitations) -> list[str]:
    """Return which ports a firewall has to admit, if any machine is still to join."""
    joining = {f"{parse_address(each['address'])[1]}/tcp" for each in invitations.values()}
    if not joining:
        return []
    _, raft_port = parse_address(config.cluster.advertise_addr)
    between = ", ".join([f"{raft_port}/tcp", f"{raft_port}/udp", *sorted(joining)])
    return [f"Between the machines, admit {between}."]


def join_lines(invitations: Invitations) -> list[str]:
    where = "In the container" if is_container() else "On the machine"
    lines = []
    for node_id, command in join_commands(invitations).items():
        lines += [f"\n{where} that will be {node_id}, within an hour:", f"  {command}"]
    return lines


def floating_warning(ip: str) -> str:
    return (
        f"your provider has to route {ip} to the leader. For a failover, add a service "
        "that tells it so: see docs/guides/cloud-and-bgp.md"
    )
