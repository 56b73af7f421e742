"""Says whether the access rules let a group open a connection, without asking the kernel.

The kernel decides by `layout`. This module repeats its verdict, so that nefia can explain a failure
and tell a denial from an outage. A test compares the two. The members' ports and the link-local
addresses, which are closed whatever wider rule there is, are left to the caller.
"""

from ipaddress import IPv4Address, IPv6Address, ip_network

from attrs import frozen

from nefia.api.hub import access as api
from nefia.hub.access.spans import Spans
from nefia.hub.access.targets import PUBLIC_ADDRESSES
from nefia.state.records import FlatRule, TunnelAccess


@frozen(kw_only=True)
class Host:
    """The address to which a connection goes, and what the hub knows about it."""

    ip: IPv4Address | IPv6Address
    is_hub: bool
    is_in_tunnel: bool
    """The hub routes it into the tunnel, to a peer or to a network behind one."""
    peer_group: str | None
    """The group of the admitted peer whose own address it is. It is "" for a peer without a group,
    and None for any other address."""


def allows(access: TunnelAccess, group: str, host: Host, ports: str) -> bool:
    """`ports` are written as in a rule, and one rule has to allow all of them."""
    rules = access.rules_of(group)
    return any(_has_ports(each.ports, ports) and _has_host(each, host) for each in rules)


def names_port(access: TunnelAccess, group: str, host: Host, port: str) -> bool:
    """Tell whether a rule allows just this port, which is what opens a port of the members."""
    rules = (each for each in access.rules_of(group) if each.ports)
    wanted = api.parse_ports(port)
    return any(api.parse_ports(each.ports) == wanted and _has_host(each, host) for each in rules)


def _has_ports(of_rule: str, wanted: str) -> bool:
    if not of_rule:
        return True
    protocol, first, last = api.parse_ports(of_rule)
    wanted_protocol, wanted_first, wanted_last = api.parse_ports(wanted)
    return protocol == wanted_protocol and first <= wanted_first and wanted_last <= last


def _has_host(rule: FlatRule, host: Host) -> bool:
    return _covers(rule.to, host) and not any(_covers(each, host) for each in rule.excluded)


def _covers(target: str, host: Host) -> bool:
    if target == api.ANY:
        return True
    if target == api.HUB:
        return host.is_hub
    if target == api.INTERNET:
        return not host.is_hub and not host.is_in_tunnel and _is_public(host.ip)
    if target == api.PEERS:
        return not host.is_hub and host.peer_group is not None
    if group := api.named_group(target):
        return not host.is_hub and host.peer_group == group
    return host.ip in ip_network(target)


def _is_public(ip: IPv4Address | IPv6Address) -> bool:
    return PUBLIC_ADDRESSES.overlaps(Spans.of_networks([str(ip_network(ip.packed))]))
