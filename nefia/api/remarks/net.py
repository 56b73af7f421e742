"""The faults and warnings about the connections between members."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault, MachineFault, StatusWarning


class ClonedNode(StatusWarning, tag="cloned_node"):
    """A second machine, at `host`, runs with a copy of a member's data directory."""

    headline = "a second machine runs as {node_id}"
    step = (
        "stop nefia on {host}. Once you are sure that it is the copy, empty its data directory. To "
        "use that machine, invite it under a name of its own"
    )
    scope = "cluster"
    subject_fields = ("node_id",)
    says = "a second machine, at {host}, runs as {node_id}, whose recorded address is {address}"
    node_id: Public[str]
    host: Public[str]
    """The IP address from which the copy connects."""
    address: Public[str]
    """The member's recorded address."""


class ListensOnLoopback(MachineFault, tag="listens_on_loopback"):
    """The name in this node's `bind_addr` stands for a loopback address on its own machine."""

    headline = "no other machine can reach the Raft port"
    step = (
        "write 0.0.0.0:{port} or this machine's IP address there, and restart the daemon. "
        "`advertise_addr` may keep the name"
    )
    explains = ("no_leader", "raft_port_unreachable")
    says = "no other machine can reach port {port}, because {host} in {key} is {ip} on this machine"
    key: Public[str]
    """The key in nefia.yaml."""
    host: Public[str]
    ip: Public[str]
    port: int


class MemberPortsOpen(StatusWarning, tag="tunnel_reaches_member_ports"):
    """A tunnel without access rules runs although the kernel has refused its table."""

    headline = "the peers of {interface} can reach the members' ports"
    step = "use Linux 5.12 or later with nf_tables, or close them in your firewall"
    says = (
        "the peers of {interface} can reach the members' ports and link-local addresses, since "
        "nftables refuses to close them ({error})"
    )
    interface: Public[str]
    error: str


class OwnAddressMissing(Fault, tag="own_address_missing"):
    """This node has no leader, no member connects to it, and its machine lacks the address in its
    `bind_addr`."""

    headline = "{node} does not have its address"
    step = (
        "give this machine {ip} again, as a static address or a DHCP reservation. If it is to keep "
        "another address, follow docs/operate/addresses.md"
    )
    explains = ("no_leader", "member_unreachable")
    alerts = False  # It has no leader to tell.
    node: Public[str]
    ip: Public[str]
    """The missing address."""
    present_ip: Public[str] = ""
    """The address from which the machine would now reach the members. Empty if it has none."""

    def fact(self) -> str:
        has = f"does not have its address {self.ip}"
        if self.present_ip:
            has = f"now has the address {self.present_ip} instead of {self.ip}"
        return f"{self.node} {has}, so no member can connect to it"


class RaftPortUnreachable(Fault, tag="raft_port_unreachable"):
    """This node has no leader. It connects to other voters, but they do not connect to it."""

    says = "{node} reaches {peers}, but no member's connection arrives"
    headline = "no connection arrives at {node}"
    step = (
        "open port {port} for TCP and UDP in this machine's firewall, and in any between the "
        "members. If it is open, compare the address in `nefia cluster members` with this node's "
        "`bind_addr`"
    )
    explains = ("no_leader",)
    alerts = False  # It has no leader to tell.
    node: Public[str]
    peers: Public[tuple[str, ...]]
    """The voters that do not connect."""
    port: int
    """The port in its `advertise_addr`."""
    foreign_ip: Public[str] = ""
    """The address in its `advertise_addr`, if the machine lacks it: by DHCP, or behind NAT."""
    present_ip: Public[str] = ""
    """In that case, the address from which it reaches the members."""

    def fact(self) -> str:
        lacks = f", and it does not have its advertised address {self.foreign_ip}"
        if self.present_ip:
            lacks = f", and it has the address {self.present_ip}, but advertises {self.foreign_ip}"
        return self.filled(self.says) + (lacks if self.foreign_ip else "")

    def chosen_step(self) -> str:
        if not self.foreign_ip:
            return self.step
        return (
            "give this machine {foreign_ip} again, unless NAT forwards that address; in that case "
            "open port {port} for TCP and UDP"
        )
