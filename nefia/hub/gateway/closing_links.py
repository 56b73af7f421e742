"""Finds what a machine forwards under 0.10.0, and will not after the upgrade.

That release has kept apart only the links that it found when it turned forwarding on, and has let
anybody open connections to the devices. All functions block.
"""

from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network

from nefia.hub.gateway import guest_links, isolation
from nefia.hub.gateway.isolation_table import IsolationTable
from nefia.linux.netlink import named_addresses


def changing_versions() -> list[int]:
    """Return the IP versions that nefia has turned on here, and does not limit yet."""
    versions = []
    for version in isolation.SWITCHES:
        with suppress(OSError):  # Without nftables, nothing will be dropped.
            if isolation.is_wanted(version) and not IsolationTable(version).drops_the_rest():
                versions.append(version)
    return versions


def networks_by_link(
    version: int, tunnels: Collection[str]
) -> dict[str, set[IPv4Network | IPv6Network]]:
    """Return the links whose packets will be limited, with their networks. Raises OSError."""
    found: dict[str, set[IPv4Network | IPv6Network]] = {}
    for link, _, address in named_addresses():
        is_routed = not (address.is_loopback or address.is_link_local)
        is_exempt = link == "lo" or link in tunnels or guest_links.is_of_guests(link)
        if address.version == version and is_routed and not is_exempt:
            found.setdefault(link, set()).add(address.network)
    return found


def routing_links(version: int, links: Collection[str]) -> list[str]:
    """Return those of `links` that 0.10.0 has not kept apart from the others. Raises OSError."""
    if len(links) <= 1:
        return []
    listing = b"".join(IsolationTable(version).rules())
    return sorted(link for link in links if f"{link}\0".encode() not in listing)
