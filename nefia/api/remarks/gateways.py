"""The warnings and notices about a gateway: its source address, connections, NAT and firewall."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Impact, Notice, StatusWarning


class GatewaySendsFromNode(Notice, tag="gateway_sends_from_node"):
    """A gateway with NAT has no `nat_source`, so its connections end at every failover."""

    headline = "{service}: open connections end at every failover"
    says = (
        "{service}: open connections end at every failover, since the gateway has no nat_source "
        "and sends from the leader's own address"
    )
    step = (
        "to keep them, let your firewalls admit {virtual_ip} as they admit the nodes, and then run "
        "`nefia tunnel gateway {service} --nat-source {virtual_ip}`"
    )
    service: Public[str]
    virtual_ips: list[str]
    """The addresses that `nat_source` could name. Empty if no service has one."""

    @property
    def virtual_ip(self) -> str:
        return ",".join(self.virtual_ips)

    def chosen_step(self) -> str:
        if self.virtual_ips:
            return self.step
        return f"add an address service before the tunnel. Then, {self.step}"


class GatewayLinkWithoutSource(Notice, tag="gateway_link_without_source"):
    """A gateway sends by a link on which its `nat_source` has no virtual IP."""

    headline = "{service}: connections that leave by {interface} end at every failover"
    says = (
        "{service}: connections that leave by {interface} end at every failover, since nat_source "
        "has no virtual IP in that link's network ({network})"
    )
    step = (
        "run `nefia tunnel gateway {service} --nat-source {nat_source},ADDRESS`, where ADDRESS is "
        "a virtual IP in that network. If there is none, first add an address service before "
        "{service}"
    )
    service: Public[str]
    interface: Public[str]
    network: str
    """The node's network on that interface."""
    sources: list[str]
    """The present `nat_source`."""

    @property
    def nat_source(self) -> str:
        return ",".join(self.sources)


class GatewaySourceOverridden(Notice, tag="gateway_source_overridden"):
    """A NAT rule other than the gateway's has given open connections the leader's own address."""

    headline = "{service}: some open connections would end at a failover"
    says = (
        "{service}: {count} open connections would end at a failover, since NAT has given them "
        "{address}, which is not a virtual IP"
    )
    step = (
        "unless you have just changed `nat` or `nat_source`, look for another MASQUERADE or SNAT "
        "rule, as in `PostUp` or ufw. If one translates them before the gateway does, remove that "
        "rule for {service}"
    )
    service: Public[str]
    address: Public[str]
    count: int


class GatewayUnclamped(Notice, tag="gateway_mss_not_clamped"):
    """The kernel does not let a gateway clamp TCP's MSS, as in an unprivileged container."""

    headline = "{service}: TCP's MSS is not clamped"
    says = (
        "{service}: TCP's MSS is not clamped, since nftables refuses: {error}. Downloads to a "
        "network behind a peer can hang if the server drops ICMP"
    )
    step = "clamp TCP's MSS on each peer that has a network behind it"
    service: Public[str]
    error: str


class ConnectionsAtRisk(StatusWarning, tag="connections_at_risk"):
    """This node cannot read a gateway's open connections, or could not take them over."""

    step = "check that the kernel of that node has the module nf_conntrack_netlink"
    says = "{service}: open connections may not survive a failover, since {error}"
    service: Public[str]
    error: str


class ConnectionCopyBehind(StatusWarning, tag="connection_copy_behind"):
    """A standby is connected, but its copy of the open connections has been behind for 10 s."""

    headline = "{service}: connections may not survive a failover to {node}"
    step = (
        "check the link between the leader and {node}, and that standby's load. Postpone planned "
        "switchovers to it"
    )
    scope = "cluster"
    follows_from = ("member_unreachable",)
    says = (
        "{service}: open connections may not survive a failover to {node}, whose copy is not "
        "current: {cause}"
    )
    service: Public[str]
    node: Public[str]
    cause: str


class ConnectionsOverCap(Notice, tag="connections_over_cap"):
    """Some open connections are not copied, since a device or the tunnel has too many."""

    headline = "{service}: {count} connections would not survive a failover"
    step = "raise `net.netfilter.nf_conntrack_max` on all nodes, since the caps grow with it"
    service: Public[str]
    count: int
    """The connections that a standby lacks for that reason."""
    devices: str
    """The names of the first few devices that are at their own cap. Empty if none is."""

    def fact(self) -> str:
        cause = "there are more than the standbys may copy"
        if self.devices:
            cause = f"{self.devices} reached the cap for one device"
        return (
            f"{self.service}: {self.count} connections would not survive a failover, since {cause}"
        )


class ConnectionsRefused(StatusWarning, tag="connections_refused"):
    """The leader's conntrack table is nearly full, so the gateway refuses some new connections."""

    headline = "{service}: new connections of some devices are refused"
    step = "find out what opens them, or raise `net.netfilter.nf_conntrack_max` on all nodes"
    scope = "cluster"
    says = (
        "{service}: the conntrack table is nearly full, so new connections from {devices} are "
        "refused"
    )
    service: Public[str]
    devices: Public[str]
    """The names of the first few refused devices, or `all devices`."""


class GatewayWithoutNat(StatusWarning, tag="gateway_without_nat"):
    """The kernel refuses the table that translates addresses for a gateway."""

    headline = "{service}: the gateway has no NAT"
    step = (
        "run `modprobe -a nft_chain_nat nft_nat nft_masq nft_ct` on each server, or on the host of "
        "its container"
    )
    impact = Impact.OUTAGE
    says = "{service}: what its peers send is not masqueraded, since nftables refuses: {error}"
    service: Public[str]
    error: str


class GatewayBlocked(StatusWarning, tag="gateway_blocked"):
    """A firewall drops what a gateway forwards, and nefia cannot or may not change it."""

    headline = "a firewall blocks the devices of {service}"
    step = "admit them on each node, and save that with your rules: `{command}`"
    impact = Impact.OUTAGE
    service: Public[str]
    firewall: Public[str]
    """The program or the chain."""
    command: str
    """The shell command that admits the packets."""
    error: str
    """Why nefia has failed to admit them. It is empty for a chain that nefia leaves alone."""

    def fact(self) -> str:
        what = f"has refused to admit them ({self.error})" if self.error else "drops their packets"
        return f"{self.service}: its peers reach no other network, since {self.firewall} {what}"


class GatewayWouldBeBlocked(Notice, tag="gateway_would_be_blocked"):
    """A standby's firewall drops what a gateway would forward. It is only a notice, since a hook
    of the tunnel may open that firewall."""

    headline = "after a failover, a firewall would block the devices of {service}"
    says = (
        "{service}: after a failover to this node, its peers would reach no other network, since "
        "{firewall} drops their packets"
    )
    step = "unless a hook does that, admit them, and save that with your rules: `{command}`"
    service: Public[str]
    firewall: Public[str]
    """The chain."""
    command: str
    """The shell command that admits the packets."""


class GatewayPassesNothing(StatusWarning, tag="gateway_passes_nothing"):
    """Since the ruleset last changed, a firewall has dropped each new connection of the peers."""

    headline = "{service}: a firewall drops all connections of its peers"
    says = (
        "{service}: a firewall has dropped all {packets} attempts of its peers to reach other "
        "networks"
    )
    step = "unless you deny them on purpose, admit them in the leader's firewall: `{command}`"
    impact = Impact.SUSPECTED_OUTAGE
    service: Public[str]
    packets: int
    """The packets that have tried to open a connection."""
    commands: dict[str, str]
    """For each firewall that may be the cause, the shell command that admits them."""

    @property
    def command(self) -> str:
        return " ; ".join(self.commands.values())

    def chosen_step(self) -> str:
        if self.commands:
            return self.step
        return "unless you deny them on purpose, see `nft list ruleset`"


class HookNatGone(StatusWarning, tag="tunnel_hook_nat_gone"):
    """The NAT rules that a tunnel's hooks have added are gone, as after a firewall's reload."""

    headline = "{service}: its NAT is gone"
    step = (
        "run `nefia tunnel gateway {service}`, and nefia keeps the NAT in force. `nefia service "
        "restart {service}` helps until the next reload of the firewall"
    )
    impact = Impact.OUTAGE
    says = "{service}: the NAT that its hooks set up is gone, so its peers reach no other network"
    service: Public[str]
