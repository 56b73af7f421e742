"""The warnings about the connections between members."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class ClonedNode(StatusWarning, tag="cloned_node"):
    """A second machine, at `host`, runs with a copy of a member's data directory."""

    headline = "a second machine runs as {node_id}"
    remedy = (
        "Stop nefia on the second machine. Once you are sure that it is the copy, empty its data "
        "directory. To use that machine, invite it under a name of its own."
    )
    scope = "cluster"
    subject_fields = ("node_id",)
    says = "a second machine, at {host}, runs as {node_id}, whose recorded address is {address}"
    advice = "stop nefia on {host}. Once you are sure that it is the copy, empty its data directory"
    node_id: Public[str]
    host: Public[str]
    """The IP address from which the copy connects."""
    address: Public[str]
    """The member's recorded address."""


class ListensOnLoopback(StatusWarning, tag="listens_on_loopback"):
    """The name in this node's `bind_addr` stands for a loopback address on its own machine."""

    headline = "no other machine can reach the Raft port"
    remedy = (
        "Write 0.0.0.0 or the machine's IP address in that node's `bind_addr`, and restart its "
        "daemon. `advertise_addr` may keep the name."
    )
    explains = ("no_leader", "member_unreachable")
    says = "no other machine can reach port {port}, because {host} in {key} is {ip} on this machine"
    advice = "write 0.0.0.0:{port} or this machine's IP address there"
    key: Public[str]
    """The key in nefia.yaml."""
    host: Public[str]
    ip: Public[str]
    port: int


class MemberPortsOpen(StatusWarning, tag="tunnel_reaches_member_ports"):
    """A tunnel without access rules runs although the kernel has refused its table."""

    headline = "the peers of {interface} can reach the members' ports"
    remedy = (
        "Use Linux 5.12 or later with nf_tables on that node, or close the members' ports to the "
        "tunnel in your firewall."
    )
    says = (
        "the peers of {interface} can reach the members' ports and link-local addresses, since "
        "nftables refuses to close them ({error})"
    )
    advice = "use Linux 5.12 or later with nf_tables, or close them in your firewall"
    interface: Public[str]
    error: str
