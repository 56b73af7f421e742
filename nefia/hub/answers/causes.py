"""Looks for the reason why a hub's clients get no answers, such as a missing route.

The reason becomes a part of the warning about the outage. Status warns even if no reason is found.
"""

import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from attrs import frozen

from nefia.hub.gateway import chains
from nefia.hub.link.route_lookup import link_state, way_to
from nefia.linux import nftables as nft
from nefia.linux.netlink import IPV4_BYTES, NETLINK_ROUTE, Netlink, unpacked

SYSCTLS = Path("/proc/sys/net")
FULL_SHARE = 0.98
"""A full conntrack table has a few free entries from time to time."""
_IP_FAMILIES = {4: 2, 6: 10}


@frozen(kw_only=True)
class Unanswered:
    """One example of what gets no answer. The addresses are packed."""

    service: str
    interface: str
    is_gateway: bool
    source: bytes
    host: bytes
    is_for_hub: bool
    is_for_peer: bool
    is_lost_on_link: bool
    """Answers come, but the tunnel's link does not send them."""


def cause_of(case: Unanswered) -> str:
    """Return a clause, or "". Blocks."""
    with suppress(OSError), closing(Netlink(NETLINK_ROUTE)) as netlink:
        return next(_causes(case, netlink), "")
    return ""


def cause_of_lost_packets(sender: bytes) -> str:
    """Say why the tunnel's own UDP packets from or to `sender` are lost, or return "". Blocks."""
    with suppress(OSError), closing(Netlink(NETLINK_ROUTE)) as netlink:
        return _full_conntrack() or _no_way(netlink, sender)
    return ""


def _causes(case: Unanswered, netlink: Netlink) -> Iterator[str]:
    """Yield the certain causes before the likely ones."""
    if case.is_lost_on_link:
        link = case.interface
        yield f"the answers come, but {link} does not send them: see tc -s qdisc show dev {link}"
    if full := _full_conntrack():
        yield full
    tunnel = socket.if_nametoindex(case.interface)
    back = way_to(netlink, case.source)
    if back is None or back.link != tunnel:
        yield f"the route back to {unpacked(case.source)} does not lead into {case.interface}"
    if case.is_for_hub:
        return
    if lost := _no_way(netlink, case.host):
        yield lost
    way = way_to(netlink, case.host)
    if way and way.link == tunnel and not case.is_for_peer:
        yield f"the route to {unpacked(case.host)} leads back into {case.interface}"
    version = 4 if len(case.host) == IPV4_BYTES else 6
    links = (case.interface, socket.if_indextoname(way.link if way else tunnel))
    for link in links if version == 4 else ("all",):
        if _read(f"ipv{version}/conf/{link}/forwarding") == 0:
            yield f"forwarding is off (net.ipv{version}.conf.{link}.forwarding is 0)"
    if not case.is_gateway:
        yield _of_plain_hub(case, version)


def _of_plain_hub(case: Unanswered, version: int) -> str:
    advice = f"run nefia tunnel gateway {case.service}"
    for chain in nft.base_chains(nft.FORWARD, only_dropping=True):
        if chain.family in (nft.INET, _IP_FAMILIES[version]):
            return f"{chains.described(chain)} drops by default, as with Docker or ufw: {advice}"
    if case.is_for_peer:
        return ""
    return (
        f"{case.service} is not a gateway, so check that your firewall admits its peers and that "
        f"the hosts have a route back to them, or {advice}"
    )


def _no_way(netlink: Netlink, ip: bytes) -> str:
    way = way_to(netlink, ip)
    if way is None:
        return f"this node has no route to {unpacked(ip)}"
    link = link_state(netlink, way.link)
    return link.fault if link else ""


def _full_conntrack() -> str:
    count, most = (_read(f"netfilter/nf_conntrack_{name}") for name in ("count", "max"))
    if count and most and count >= FULL_SHARE * most:
        return f"the conntrack table is full: raise net.netfilter.nf_conntrack_max from {most}"
    return ""


def _read(sysctl: str) -> int | None:
    with suppress(OSError, ValueError):
        return int((SYSCTLS / sysctl).read_bytes())
    return None
