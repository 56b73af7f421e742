"""The warnings about a hub's name server."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Impact, Notice, StatusWarning


class DnsCannotRun(StatusWarning, tag="tunnel_dns_cannot_run"):
    """This node could run the tunnel, but not its name server. So it has the lowest priority."""

    says = "{service}: this node cannot answer DNS, since {why}"
    headline = "{service}: this node cannot answer DNS"
    step = "install dnsmasq on that node, or keep the other program to its own addresses"
    service: Public[str]
    why: Public[str]
    """The cause, and its remedy."""


class DnsPortClosed(Notice, tag="tunnel_dns_port_closed"):
    """A standby's firewall drops queries from the tunnel, or any node's drops those over TCP."""

    says = "{service}: the firewall of {node} seems to drop the devices' DNS queries"
    step = (
        "admit port 53 from {interface}, as with `ufw allow in on {interface} to any port 53` "
        "(docs/guides/dns.md). If a hook of the tunnel adds the rule, put this code into "
        "`ignore_warnings`"
    )
    alerts = True
    service: Public[str]
    node: Public[str]
    interface: Public[str]
    """The tunnel's link."""


class DnsDropped(StatusWarning, tag="tunnel_dns_dropped"):
    """The tunnel runs on this node, whose firewall drops the devices' queries."""

    says = (
        "{service}: its devices cannot resolve names, since the firewall of {node} drops their "
        "queries"
    )
    headline = "{service}: its devices cannot resolve names"
    step = (
        "admit port 53 from {interface} on every node, as with `ufw allow in on {interface} to any "
        "port 53` (docs/guides/dns.md)"
    )
    impact = Impact.PARTIAL_OUTAGE
    service: Public[str]
    node: Public[str]
    interface: Public[str]
    """The tunnel's link."""


class DnsFirewallUnknown(Notice, tag="tunnel_dns_firewall_unknown"):
    """Whether this node's firewall admits the devices' queries depends on a rule that nefia cannot
    read, or that covers only some devices."""

    headline = "{service}: nefia cannot tell whether {node} admits DNS"
    says = "{service}: nefia cannot tell whether the firewall of {node} admits DNS from {interface}"
    step = (
        "run `nefia tunnel test DEVICE` while that node leads. To end this notice, put a rule for "
        "port 53 from the tunnel before the others, or put this code into `ignore_warnings`"
    )
    service: Public[str]
    node: Public[str]
    interface: Public[str]
    """The tunnel's link."""


class DnsHidesSubdomains(Notice, tag="tunnel_dns_hides_subdomains"):
    """dnsmasq 2.85 cannot answer for a name itself, and forward the names below it."""

    says = "{service}: the dnsmasq 2.85 of {node} also denies all names below {names}"
    step = "if such names are in use, name them too, or install dnsmasq 2.86 or newer"
    service: Public[str]
    node: Public[str]
    names: Public[str]
    """The servers' names outside the devices' domain, or the first few."""


def _denial(service: str, group: str, devices: int, address: str) -> str:
    whose = f"of the group {group}" if group else "without a group"
    count = "1 device" if devices == 1 else f"{devices} devices"
    return (
        f"{service}: {count} {whose} cannot resolve names, since the access rules close port 53 of "
        f"the hub's name server {address}"
    )


class DnsDenied(StatusWarning, tag="tunnel_dns_denied"):
    """The files of admitted devices name the hub as their name server, and the rules deny it."""

    headline = "{service}: the access rules keep devices from the hub's DNS"
    step = (
        "if the group is to use the hub's DNS, run `nefia tunnel dns on --allow {group:sh}`. Add "
        "the lines that it prints to your file of rules. If the group is to do without, run `nefia "
        "tunnel dns on --without {group:sh}`, and give its devices new files. Devices without a "
        "group need one, or an access default that opens the port"
    )
    scope = "cluster"
    impact = Impact.PARTIAL_OUTAGE
    subject_fields = ("service", "group")
    service: Public[str]
    group: Public[str]
    """Empty for the devices without a group."""
    devices: int
    """How many admitted devices of the group have such a file."""
    address: Public[str]
    """The hub's address in the tunnel."""

    def fact(self) -> str:
        return _denial(self.service, self.group, self.devices, self.address)


class GroupWithoutDns(Notice, tag="tunnel_dns_group_closed"):
    """Like `tunnel_dns_denied`, for a group that reaches nothing at all, or that has been closed
    since before the upgrade to 0.8.0."""

    headline = "{service}: a group cannot use the hub's DNS"
    step = DnsDenied.step
    scope = "cluster"
    impact = Impact.LIMITATION
    subject_fields = ("service", "group")
    service: Public[str]
    group: Public[str]
    """Empty for the devices without a group."""
    devices: int
    """How many admitted devices of the group have a file that names the hub."""
    address: Public[str]
    """The hub's address in the tunnel."""

    def fact(self) -> str:
        return _denial(self.service, self.group, self.devices, self.address)


class UpstreamsFail(StatusWarning, tag="tunnel_dns_fails"):
    """The hub's name server has no working upstream for some names. The hub does not move."""

    says = "{service}: its devices cannot resolve {names}, since {why}"
    headline = "{service}: its devices cannot resolve {names}"
    step = (
        "check that the name server runs, that it accepts queries from each node's own address, "
        "and that it reaches its own forwarders. `nefia tunnel dns on --upstream` sets other "
        "upstreams, and needs no new files. With `--force`, it accepts one that has lost the "
        "internet on purpose"
    )
    scope = "cluster"
    impact = Impact.PARTIAL_OUTAGE
    subject_fields = ("service", "names")
    service: Public[str]
    names: Public[str]
    """Which names, in words."""
    why: Public[str]
    """What each upstream does."""


class UpstreamFails(StatusWarning, tag="tunnel_dns_upstream_fails"):
    """One upstream of the hub's name server does not work, but another one does."""

    headline = "{service}: the upstream name server {address} fails"
    says = "{service}: the upstream name server {address} {why}; another one still answers"
    step = UpstreamsFail.step
    scope = "cluster"
    subject_fields = ("service", "address")
    service: Public[str]
    address: Public[str]
    why: Public[str]
    """What it does instead of answering."""


class UpstreamsDiffer(StatusWarning, tag="tunnel_dns_upstreams_differ"):
    """One upstream resolves names of the internet, and another one never has. The hub asks them in
    order, so a lookup may get that upstream's denial, or need a retry."""

    says = (
        "{service}: its devices may fail to resolve names, since the upstream name server "
        "{address} resolves no names of the internet, and may be asked instead of {other}"
    )
    headline = "{service}: its devices may fail to resolve names"
    step = (
        "let that name server reach its own forwarders. If it is meant to know only its own "
        "domain, take it out of `--upstream`, and give it to `nefia tunnel dns on --upstream-for`"
    )
    scope = "cluster"
    subject_fields = ("service", "address")
    service: Public[str]
    address: Public[str]
    """The upstream without the internet."""
    other: Public[str]
    """An upstream with the internet."""


class UpstreamOffline(Notice, tag="tunnel_dns_upstream_offline"):
    """An upstream has never resolved names of the internet, so nefia does not expect it to."""

    headline = "{service}: {address} resolves no names of the internet"
    says = "{service}: the upstream name server {address} {why}, so it may know only its own names"
    step = (
        "unless the office has no internet, check that the name server allows recursion for each "
        "node's own address, and that it reaches its own forwarders"
    )
    scope = "cluster"
    subject_fields = ("service", "address")
    service: Public[str]
    address: Public[str]
    why: Public[str]
    """What it does instead."""
