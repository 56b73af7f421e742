"""What `nefia setup` finds out about this machine's networks."""

import json
import socket
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address, ip_interface
from typing import Any

from nefia.base.errors import ServiceFailed
from nefia.cli.node_client import poll_until
from nefia.config.tunnel.wg_quick import Interface

IP_SECONDS = 5.0
ANSWER_SECONDS = 1.2
POLL_SECONDS = 0.3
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
    given = ip_interface(text)
    own = own_addresses()
    ip = given.ip
    if any(ip == each.ip for each in own):
        raise ValueError(
            f"{ip} is in use on this machine; a virtual IP is an address that no machine has. "
            "If it is a floating IP, take it out of this machine's network settings"
        )
    networks = dict.fromkeys(each.network for each in own)
    network = next((each for each in networks if ip in each), None)
    if network is None and "/" in text and is_floating(given):
        return given
    if network is None:
        listed = ", ".join(map(str, networks))
        raise ValueError(
            f"{text} is in none of this machine's networks, which are {listed}. "
            f"If it is a floating IP that your provider routes here, write {ip}/{ip.max_prefixlen}"
        )
    if "/" in text and given.network != network:
        raise ValueError(f"{ip} is in this machine's network {network}; leave out the prefix")
    if ip in (network[0], network[-1]):
        raise ValueError(f"no machine can have {ip}, which is at an end of {network}")
    if is_answered(given):
        raise ValueError(f"{ip} is in use; a virtual IP is an address that no machine has")
    return ip_interface((str(ip), network.prefixlen))


def is_floating(address: Interface) -> bool:
    """A provider routes a floating IP to a machine, so the address is a network of its own."""
    return address.network.num_addresses == 1


def floating_among(virtual_ips: Iterable[str]) -> str | None:
    """Return the first that is outside this machine's networks, so that ARP cannot move it."""
    networks = [each.network for each in own_addresses() if not is_floating(each)]
    return next((ip for ip in virtual_ips if not any(ip_address(ip) in n for n in networks)), None)


def uplink_for(address: Interface) -> str:
    """Return the interface for a floating IP, which no network of this machine points to."""
    routes = _ip(f"-{address.version}", "route", "show", "default")
    if not routes:
        raise ServiceFailed(
            f"this machine has no default route for IPv{address.version}, so {address.ip} could "
            "answer nobody",
            hint="add the route that your provider names",
        )
    return str(routes[0].get("nexthops", routes)[0]["dev"])


def is_answered(address: Interface) -> bool:
    """A packet makes the kernel ask for its neighbour, which answers even behind a firewall."""
    ip = str(address.ip)
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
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
