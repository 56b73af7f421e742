"""The faults and warnings about the connections between members."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault, MachineFault, StatusWarning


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


class ListensOnLoopback(MachineFault, tag="listens_on_loopback"):
    """The name in this node's `bind_addr` stands for a loopback address on its own machine."""

    headline = "no other machine can reach the Raft port"
    remedy = (
        "Write 0.0.0.0 or the machine's IP address in that node's `bind_addr`, and restart its "
        "daemon. `advertise_addr` may keep the name."
    )
    explains = ("no_leader", "raft_port_unreachable")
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


class OwnAddressMissing(Fault, tag="own_address_missing"):
    """This node has no leader, no member connects to it, and its machine lacks the address in its
    `bind_addr`."""

    advice = (
        "give this machine {ip} again, as a static address or a DHCP reservation. If it is to keep "
        "another address, follow docs/operate/addresses.md"
    )
    headline = "{node} does not have its address"
    remedy = (
        "Give that machine its address again, as a static address or a DHCP reservation. If it is "
        "to keep another address, follow docs/operate/addresses.md."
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
    advice = (
        "open port {port} for TCP and UDP in this machine's firewall, and in any between the "
        "members"
    )
    remedy = (
        "Open that machine's Raft port for TCP and UDP, in its firewall and any in between. If it "
        "is open, compare the address in `nefia cluster members` with the node's `bind_addr`."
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

    def advised(self) -> str:
        if not self.foreign_ip:
            return super().advised()
        return (
            f"give this machine {self.foreign_ip} again, unless NAT forwards that address; in that "
            f"case open port {self.port} for TCP and UDP"
        )
