"""The warnings about a hub's name server."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice, StatusWarning

_REMEDY = (
    "Check that the name server runs, that it accepts queries from each node's own address, and "
    "that it reaches its own forwarders. `nefia tunnel dns on --upstream` sets other upstreams, "
    "and needs no new files. With `--force`, it accepts one that has lost the internet on purpose."
)


class DnsCannotRun(StatusWarning, tag="tunnel_dns_cannot_run"):
    """This node could run the tunnel, but not its name server. So it has the lowest priority."""

    says = "{service}: this node cannot answer DNS, since {why}"
    headline = "{service}: this node cannot answer DNS"
    remedy = "Install `dnsmasq-base` on that node, or bind the other program to its own addresses."
    service: Public[str]
    why: Public[str]
    """The cause, and its remedy."""


class DnsPortClosed(Notice, tag="tunnel_dns_port_closed"):
    """This node's firewall drops by default, and nefia finds no rule for port 53 in it."""

    says = (
        "{service}: the firewall of {node} seems to drop the devices' DNS queries; admit port 53 "
        "from {interface}, as docs/guides/dns.md shows"
    )
    remedy = (
        "Add a rule such as `ufw allow in on wg0 to any port 53`. If a wider rule admits the "
        "queries already, put this code into `ignore_warnings`."
    )
    alerts = True
    service: Public[str]
    node: Public[str]
    interface: Public[str]
    """The tunnel's link."""


class UpstreamsFail(StatusWarning, tag="tunnel_dns_fails"):
    """The hub's name server has no working upstream for some names. The hub does not move."""

    says = "{service}: its devices cannot resolve {names}, since {why}"
    headline = "{service}: its devices cannot resolve {names}"
    remedy = _REMEDY
    scope = "cluster"
    is_outage = True
    is_partial = True
    subject_fields = ("service", "names")
    service: Public[str]
    names: Public[str]
    """Which names, in words."""
    why: Public[str]
    """What each upstream does."""


class UpstreamFails(StatusWarning, tag="tunnel_dns_upstream_fails"):
    """One upstream of the hub's name server does not work, but another one does."""

    says = "{service}: the upstream name server {address} {why}; another one still answers"
    remedy = _REMEDY
    scope = "cluster"
    subject_fields = ("service", "address")
    service: Public[str]
    address: Public[str]
    why: Public[str]
    """What it does instead of answering."""


class UpstreamOffline(Notice, tag="tunnel_dns_upstream_offline"):
    """An upstream has never resolved names of the internet, so nefia does not expect it to."""

    says = "{service}: the upstream name server {address} {why}, so it may know only its own names"
    remedy = (
        "Nothing, if the office has no internet. Otherwise check that the name server accepts "
        "queries from each node's own address, and that it reaches its own forwarders."
    )
    scope = "cluster"
    subject_fields = ("service", "address")
    service: Public[str]
    address: Public[str]
    why: Public[str]
    """What it does instead."""
