"""The warnings about virtual IPs, and about the connections that should move with them."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class AddressConflict(StatusWarning, tag="address_conflict"):
    """Another machine has claimed a virtual IP."""

    headline = "another machine claims the virtual IP {address}"
    step = (
        "find that machine, and give it another address. Keep the virtual IP out of every DHCP "
        "range"
    )
    subject_fields = ("address",)
    says = (
        "the machine with the MAC address {mac} on {interface} has claimed the virtual IP {address}"
    )
    address: Public[str]
    mac: Public[str]
    """The MAC address of the other machine."""
    interface: Public[str]


class StrayAddress(StatusWarning, tag="stray_address"):
    """This node had virtual IPs without running their service, and nefia has removed them."""

    headline = "something else adds the virtual IP {address}"
    step = (
        "find out what adds it, such as keepalived or the network configuration, and switch that "
        "off"
    )
    address: Public[str]
    """The first of `count` virtual IPs."""
    interface: Public[str]
    count: int

    def fact(self) -> str:
        more = f" and {self.count - 1} more" if self.count > 1 else ""
        return (
            f"{self.interface} had the virtual IP {self.address}{more} although this node did not "
            "run its service, so nefia removed it"
        )


class StrayAddressStays(StatusWarning, tag="stray_address_stays"):
    """nefia cannot look for stray virtual IPs on this node, or cannot remove one."""

    headline = "a stray virtual IP cannot be ruled out or removed"
    says = "{error}"
    step = (
        "look for the virtual IP with `ip address` on that node. If it is there and the node does "
        "not lead, remove it by hand"
    )
    error: Public[str]


class AddressRestored(StatusWarning, tag="address_restored"):
    """Something else has removed a virtual IP, and nefia has put it back."""

    headline = "something has removed the virtual IP {address}"
    step = (
        "find out what removes the address, such as NetworkManager or a DHCP client. A route that "
        "a hook has added may be gone, so restart that hook"
    )
    subject_fields = ("address",)
    says = "something else removed the virtual IP {address}, and nefia put it back with its routes"
    address: Public[str]


class FlowsAtRisk(StatusWarning, tag="flows_at_risk"):
    """Connection tracking is not being replicated."""

    step = "check conntrackd on that node, and the interface that carries the flows"
    says = "connections may not survive a failover, since {error}"
    error: str
