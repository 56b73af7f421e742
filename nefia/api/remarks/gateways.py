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
    remedy = (
        "To keep them, let your firewalls admit the virtual IP as they admit the nodes, and then "
        "run `nefia tunnel gateway SERVICE --nat-source VIRTUAL_IP`."
    )
    service: Public[str]
    virtual_ips: list[str]
    """The addresses that `nat_source` could name. Empty if no service has one."""

    def advised(self) -> str:
        first = "" if self.virtual_ips else "add an address service before it, "
        ips = ",".join(self.virtual_ips) or "VIRTUAL_IP"
        return (
            f"to keep them, {first}let your firewalls admit {ips} as they admit the nodes, and "
            f"then run nefia tunnel gateway {self.service} --nat-source {ips}"
        )


class GatewayLinkWithoutSource(Notice, tag="gateway_link_without_source"):
    """A gateway sends by a link on which its `nat_source` has no virtual IP."""

    headline = "{service}: connections that leave by {interface} end at every failover"
    says = (
        "{service}: connections that leave by {interface} end at every failover, since nat_source "
        "has no virtual IP in that link's network ({network})"
    )
    remedy = (
        "Add a virtual IP in that network to `nefia tunnel gateway SERVICE --nat-source`. If there "
        "is none, first add an address service before the tunnel."
    )
    service: Public[str]
    interface: Public[str]
    network: str
    """The node's network on that interface."""
    sources: list[str]
    """The present `nat_source`."""

    def advised(self) -> str:
        ips = ",".join([*self.sources, "ADDRESS"])
        return (
            f"run nefia tunnel gateway {self.service} --nat-source {ips}, where ADDRESS is a "
            "virtual IP in that network. If there is none, first add an address service before "
            f"{self.service}"
        )


class GatewaySourceOverridden(Notice, tag="gateway_source_overridden"):
    """A NAT rule other than the gateway's has given open connections the leader's own address."""

    headline = "{service}: some open connections would end at a failover"
    says = (
        "{service}: {count} open connections would end at a failover, since NAT has given them "
        "{address}, which is not a virtual IP"
    )
    advice = (
        "unless you have just changed nat or nat_source, look for another MASQUERADE or SNAT rule, "
        "as in PostUp or ufw. If one translates them before the gateway does, remove that rule for "
        "{service}"
    )
    remedy = (
        "Unless you have just changed `nat` or `nat_source`, look for another MASQUERADE or SNAT "
        "rule, as in `PostUp` or ufw. If one translates the tunnel's packets, remove it."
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
    advice = "clamp it on that peer"
    remedy = "Clamp TCP's MSS on each peer that has a network behind it."
    service: Public[str]
    error: str


class ConnectionsAtRisk(StatusWarning, tag="connections_at_risk"):
    """This node cannot read a gateway's open connections, or could not take them over."""

    remedy = (
        "Check that the kernel of that node has the module nf_conntrack_netlink. `nefia "
        "why` there has the error."
    )
    says = "{service}: open connections may not survive a failover, since {error}"
    service: Public[str]
    error: str


class ConnectionCopyBehind(StatusWarning, tag="connection_copy_behind"):
    """A standby is connected, but its copy of the open connections has been behind for 10 s."""

    headline = "{service}: connections may not survive a failover to {node}"
    remedy = (
        "Check the link between the leader and that standby, and the standby's load. Postpone "
        "planned switchovers to it."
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
    advice = "raise net.netfilter.nf_conntrack_max on all nodes, since the caps grow with it"
    remedy = "Raise `net.netfilter.nf_conntrack_max` on all nodes, since the caps grow with it."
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
    remedy = (
        "Find out what opens so many connections on those devices, or raise "
        "`net.netfilter.nf_conntrack_max` on all nodes."
    )
    scope = "cluster"
    says = (
        "{service}: the conntrack table is nearly full, so new connections from {devices} are "
        "refused"
    )
    advice = "find out what opens them, or raise net.netfilter.nf_conntrack_max on all nodes"
    service: Public[str]
    devices: Public[str]
    """The names of the first few refused devices, or `all devices`."""


class GatewayWithoutNat(StatusWarning, tag="gateway_without_nat"):
    """The kernel refuses the table that translates addresses for a gateway."""

    headline = "{service}: the gateway has no NAT"
    remedy = (
        "Run `modprobe -a nft_chain_nat nft_nat nft_masq nft_ct` on each server, or on the host of "
        "its container."
    )
    impact = Impact.OUTAGE
    says = "{service}: what its peers send is not masqueraded, since nftables refuses: {error}"
    advice = "run modprobe -a nft_chain_nat nft_nat nft_masq nft_ct"
    service: Public[str]
    error: str


class GatewayBlocked(StatusWarning, tag="gateway_blocked"):
    """A firewall drops what a gateway forwards, and nefia cannot or may not change it."""

    headline = "a firewall blocks the devices of {service}"
    remedy = (
        "Admit the peers' packets in the firewall of each node, and save that with your rules. "
        "`nefia why` on the leader prints the command."
    )
    advice = "admit them on each node, and save that with your rules: {command}"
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

    def first_step(self) -> str:
        """A period after the command would be pasted with it."""
        return super().first_step().removesuffix(".")


class GatewayWouldBeBlocked(Notice, tag="gateway_would_be_blocked"):
    """A standby's firewall drops what a gateway would forward. It is only a notice, since a hook
    of the tunnel may open that firewall."""

    headline = "after a failover, a firewall would block the devices of {service}"
    says = (
        "{service}: after a failover to this node, its peers would reach no other network, since "
        "{firewall} drops their packets"
    )
    advice = "unless a hook does that, admit them, and save that with your rules: {command}"
    remedy = (
        "Unless a hook of the tunnel does that, admit the peers' packets in that node's firewall, "
        "and save that with your rules. `nefia why` there prints the command. The notice then ends "
        "within a minute."
    )
    service: Public[str]
    firewall: Public[str]
    """The chain."""
    command: str
    """The shell command that admits the packets."""

    def first_step(self) -> str:
        """A period after the command would be pasted with it."""
        return super().first_step().removesuffix(".")


class GatewayPassesNothing(StatusWarning, tag="gateway_passes_nothing"):
    """Since the ruleset last changed, a firewall has dropped each new connection of the peers."""

    headline = "{service}: a firewall drops all connections of its peers"
    says = (
        "{service}: a firewall has dropped all {packets} attempts of its peers to reach other "
        "networks"
    )
    remedy = (
        "Unless you deny that traffic on purpose, admit it in the leader's firewall. `nefia "
        "why` there prints the commands."
    )
    impact = Impact.SUSPECTED_OUTAGE
    service: Public[str]
    packets: int
    """The packets that have tried to open a connection."""
    commands: dict[str, str]
    """For each firewall that may be the cause, the shell command that admits them."""

    def advised(self) -> str:
        steps = [f"admit them in {name}: {command}" for name, command in self.commands.items()]
        return f"unless you deny them on purpose, {' ; and '.join(steps) or 'see nft list ruleset'}"

    def first_step(self) -> str:
        """A period after the command would be pasted with it."""
        return super().first_step().removesuffix(".")


class HookNatGone(StatusWarning, tag="tunnel_hook_nat_gone"):
    """The NAT rules that a tunnel's hooks have added are gone, as after a firewall's reload."""

    headline = "{service}: its NAT is gone"
    remedy = (
        "Run `nefia tunnel gateway SERVICE`, so that nefia keeps the NAT in force. `nefia service "
        "restart SERVICE` helps until the next reload of the firewall."
    )
    impact = Impact.OUTAGE
    says = "{service}: the NAT that its hooks set up is gone, so its peers reach no other network"
    advice = (
        "run nefia tunnel gateway {service}, and nefia keeps it in force; nefia service restart "
        "{service} helps until the next firewall reload"
    )
    service: Public[str]
