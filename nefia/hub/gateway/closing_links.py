"""Finds what a machine forwards under 0.10.0, and will not after the upgrade.

That release has kept apart only the links that it found when it turned forwarding on, and has let
anybody open connections to the devices. All functions block.
"""

import json
import subprocess
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from nefia.hub.gateway import guest_links, isolation
from nefia.hub.gateway.isolation_table import VERSIONS, IsolationTable

IP_SECONDS = 10.0


class Route(NamedTuple):
    link: str
    network: IPv4Network | IPv6Network
    is_on_link: bool
    """False if a router leads there."""


def changing_versions() -> list[int]:
    """Return the IP versions that nefia has turned on here, and does not limit yet."""
    versions = []
    for version in isolation.SWITCHES:
        with suppress(OSError):  # Without nftables, nothing will be dropped.
            if isolation.is_wanted(version) and not IsolationTable(version).drops_the_rest():
                versions.append(version)
    return versions


def limited_routes(version: int, tunnels: Collection[str]) -> set[Route]:
    """Return the routes to the hosts whose packets will be limited. Raises OSError.

    The links' addresses would tell less, since a pod's link or a tunnel need not have one.
    """
    command = ("ip", f"-{version}", "-json", "route", "show", "table", "all", "type", "unicast")
    try:
        listing = json.loads(subprocess.check_output(command, timeout=IP_SECONDS) or "[]")
    except (ValueError, subprocess.SubprocessError) as error:
        raise OSError(f"ip route has failed: {error}") from None
    routes = set()
    for entry in listing:
        network = ip_network(entry["dst"].replace("default", VERSIONS[version].everything))
        if network.is_link_local or network.is_multicast:
            continue
        for hop in entry.get("nexthops", [entry]):
            link = hop.get("dev", "lo")
            if link != "lo" and link not in tunnels and not guest_links.is_of_guests(link):
                routes.add(Route(link, network, is_on_link=not {"gateway", "via"} & hop.keys()))
    return routes


def routing_links(version: int, links: Collection[str]) -> list[str]:
    """Return those of `links` that 0.10.0 has not kept apart from the others. Raises OSError."""
    if len(links) <= 1:
        return []
    listing = b"".join(IsolationTable(version).rules())
    return sorted(link for link in links if f"{link}\0".encode() not in listing)
