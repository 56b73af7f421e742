"""Finds the ports that the members use among themselves."""

from collections.abc import Iterable
from contextlib import suppress
from typing import TypeAlias

from nefia.base.text import WILDCARDS, parse_address
from nefia.net.resolver import Resolver

MemberPorts: TypeAlias = frozenset[tuple[str, int]]
"""IP addresses with ports, for both TCP and UDP. A wildcard stands for all addresses of the hub."""


def member_ports(addresses: Iterable[str], resolver: Resolver) -> MemberPorts:
    """A host name stands for its last known addresses, so no name server is waited for."""
    found: set[tuple[str, int]] = set()
    for address in addresses:
        with suppress(ValueError):  # A node without a cluster has no address.
            host, port = parse_address(address)
            found |= {(ip.partition("%")[0], port) for ip in resolver.known(host)}
    return frozenset(found)


def is_member_port(ports: MemberPorts, ip: str, port: int, *, is_hub: bool) -> bool:
    if (ip, port) in ports:
        return True
    return is_hub and any((wildcard, port) in ports for wildcard in WILDCARDS)
