"""Warns when a hub is meant to be a router and the kernel does not forward."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from nefia.config.wg_quick import Hub
from nefia.state.tunnel_terms import is_host

SYSCTLS = Path("/proc/sys/net")

_IPV4_ROUTER = re.compile(r"\biptables\b[^;]*\b(MASQUERADE|SNAT|FORWARD)\b|\bmasquerade\b")


def forwarding_trouble(interface: str, hub: Hub, routes: Iterable[str]) -> str:
    """A clause for the status, or "" if all is well.

    A hub counts as a router if a network lies behind a peer, or if its hooks set up NAT or
    forwarding for IPv4. Tools write such hooks for IPv6 whether or not it is in use.
    """
    versions = {6 if ":" in network else 4 for network in routes if not is_host(network)}
    has_ipv4 = any(address.version == 4 for address in hub.addresses)
    if has_ipv4 and any(map(_IPV4_ROUTER.search, (*hub.pre_up, *hub.post_up))):
        versions.add(4)
    switches = {
        4: (f"ipv4/conf/{interface}/forwarding", "net.ipv4.ip_forward"),
        6: ("ipv6/conf/all/forwarding", "net.ipv6.conf.all.forwarding"),
    }
    off = [switches[each][1] for each in sorted(versions) if _is_off(switches[each][0])]
    if not off:
        return ""
    return f"peers are routed, but forwarding is off (set {' and '.join(off)} to 1)"


def _is_off(path: str) -> bool:
    with suppress(OSError):
        return (SYSCTLS / path).read_bytes().strip() == b"0"
    return False
