"""What `nefia setup` finds out about this machine's networks."""

from __future__ import annotations

import json
import socket
import subprocess
from contextlib import suppress
from ipaddress import ip_address, ip_interface
from typing import Any

from nefia.base.errors import ServiceFailed
from nefia.cli.node_client import poll_until
from nefia.config.tunnel.wg_quick import Interface

IP_SECONDS = 5.0
ANSWER_SECONDS, POLL_SECONDS = 1.2, 0.3
DISCARD_PORT = 9


def own_addresses() -> list[Interface]:
    """Return the global addresses. Those on the default route's interface come first, IPv4 too."""
    routed = {route.get("dev") for route in _ip("route", "show", "default")}
    links = sorted(_ip("address"), key=lambda link: link["ifname"] not in routed)
    found = (each for link in links for each in link["addr_info"] if each["scope"] == "global")
    return [ip_interface((each["local"], each["prefixlen"])) for each in found]


def parse_own_address(text: str) -> Interface:
    """Raises ValueError."""
    own = {each.ip: each for each in own_addresses()}
    if (ip := ip_address(text)) not in own:
        raise ValueError(f"this machine does not have {ip}, but {', '.join(map(str, own))}")
    return own[ip]


def parse_virtual_ip(text: str) -> Interface:
    """Return the address with the prefix of its network. Raises ValueError unless it is free."""
    given, own = ip_interface(text), own_addresses()
    ip, networks = given.ip, dict.fromkeys(each.network for each in own)
    network = next((each for each in networks if ip in each), None)
    if network is None or ("/" in text and given.network != network):
        listed = ", ".join(map(str, networks))
        raise ValueError(f"{text} is in none of this machine's networks, which are {listed}")
    if ip in (network[0], network[-1]):
        raise ValueError(f"no machine can have {ip}, which is at an end of {network}")
    if any(ip == each.ip for each in own) or is_answered(given):
        raise ValueError(f"{ip} is in use; the hub needs an address that no machine has")
    return ip_interface((str(ip), network.prefixlen))


def is_answered(address: Interface) -> bool:
    """A packet makes the kernel ask for its neighbour, which answers even behind a firewall."""
    ip, family = str(address.ip), socket.AF_INET if address.version == 4 else socket.AF_INET6
    _ip("neighbour", "flush", "to", ip)
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.sendto(b"", (ip, DISCARD_PORT))
    ask = ("neighbour", "show", "to", ip, "nud", "reachable")
    return poll_until(lambda: bool(_ip(*ask)), ANSWER_SECONDS, POLL_SECONDS)


def _ip(*words: str) -> Any:
    try:
        said = subprocess.check_output(("ip", "-json", *words), timeout=IP_SECONDS)
        return json.loads(said or "[]")
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise ServiceFailed(f"ip {words[0]} has failed: {error}") from None
