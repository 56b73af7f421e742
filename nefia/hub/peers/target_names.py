"""Finds what the target in a question means: a name of the policy, or else of the hub's DNS.

Call it in a thread, since it may go through all peers.
"""

from collections.abc import Iterator, Sequence
from ipaddress import ip_network
from typing import NamedTuple

from nefia.api.hub import access as api
from nefia.base.errors import NotFound
from nefia.base.text import listed
from nefia.hub.access import published_names
from nefia.hub.peers.dns_names import HUB, Names, single_addresses
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.state.records import AccessPolicy


class Meaning(NamedTuple):
    targets: Sequence[str]
    """As in flat rules."""
    dns_name: str = ""
    """The full name, if it was found in DNS."""


def look_up(directory: PeerDirectory, policy: AccessPolicy, to: str) -> Meaning:
    """Raises NotFound."""
    is_word = to in api.NAMED_TARGETS or api.named_group(to)
    if is_word or api.is_network(to) or to in policy.networks_by_name:
        return Meaning(policy.resolved(to))
    if in_dns := directory.dns_names:
        full_name = in_dns.dns.full_name(to.lower().removesuffix("."))
        if addresses := _hosts(directory, policy, in_dns).get(full_name):
            return Meaning([str(ip_network(each)) for each in addresses], full_name)
    names = listed([each.name for each in policy.names])
    hint = f"the names are {names}" if names else "give an IP address or a network"
    if in_dns:
        hint += "; of the names in DNS, only the hub's own are looked up"
    raise NotFound(f'"{to}" is neither an address nor a defined name', hint=hint)


def _hosts(directory: PeerDirectory, policy: AccessPolicy, names: Names) -> dict[str, list[str]]:
    """Return the addresses of each name that the hub answers by itself."""
    dns = published_names.resolved(names.dns, policy)
    hosts = {dns.full_name(each.name): [*each.addresses] for each in dns.servers}
    hosts[dns.full_name(HUB)] = [str(each.ip) for each in directory.hub.addresses]
    for device in directory.census.active:
        addresses = single_addresses(device.allowed_ips)
        if name := names.of_device(device.name, addresses):
            hosts[name] = addresses
    return hosts


def other_meanings(directory: PeerDirectory, policy: AccessPolicy, to: str) -> Iterator[str]:
    """Warn if one of the policy's names has other addresses in DNS."""
    if directory.dns is None:
        return
    for each in published_names.namesakes(directory.dns, policy):
        if each.name == to:
            yield (
                f"This answer is about {to} in the access rules. DNS leads the devices to "
                f"{each.in_dns}, so ask about {each.dns_name} too."
            )
