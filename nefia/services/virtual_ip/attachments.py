"""Describes the networks in which this node would put its virtual IPs, for its health report.

An `Attachment` lists the networks of this node's own addresses on the interface of a virtual IP.
The members compare them, to find a node that would use a wrong interface
(`node.monitors.virtual_ip_networks`).
"""

from collections.abc import Callable, Iterator, Sequence
from ipaddress import ip_address

from nefia.base.text import printable
from nefia.config.schema.services import AddressConfig
from nefia.guard.kinds.virtual_ip.address_table import AddressTable, configured
from nefia.linux.netlink import IPV4_BYTES, Address, unpacked
from nefia.node.placement.member_health import MAX_NETWORKS, MAX_REASON_CHARACTERS, Attachment


def attachments(
    configs: Sequence[AddressConfig],
    addresses: Sequence[Address],
    find_link: Callable[[str], int | None],
) -> Iterator[Attachment]:
    """Yield an attachment for each service. `addresses` are all addresses of this machine."""
    table = AddressTable(addresses)
    virtual = {config.name: configured(config) for config in configs}
    virtual_ips = {address.ip for of_service in virtual.values() for address in of_service}
    own = [each for each in addresses if each.ip not in virtual_ips and _is_in_network(each)]
    for config in configs:
        wanted = virtual[config.name]
        problem = ""
        try:
            links = _links(config, table, find_link)
        except OSError as error:
            links = set()
            problem = printable(str(error), MAX_REASON_CHARACTERS - len("..."))
        networks = {(each.network, each.prefix): each for each in own if each.link in links}
        inside = {
            network
            for network, address in networks.items()
            if any(address.covers(virtual_ip.ip) for virtual_ip in wanted)
        }
        # All nodes must cut a long list alike. The networks that contain a virtual IP come first,
        # and IPv4 comes before IPv6.
        kept = sorted(networks, key=lambda key: (key not in inside, len(key[0]), key))
        yield Attachment(
            service=config.name,
            address=str(wanted[0]),
            networks=tuple(f"{unpacked(ip)}/{prefix}" for ip, prefix in kept[:MAX_NETWORKS]),
            is_inside=bool(inside),
            needs_arp=any(len(each.ip) == IPV4_BYTES and not _is_host(each) for each in wanted),
            problem=problem,
        )


def _links(
    config: AddressConfig, table: AddressTable, find_link: Callable[[str], int | None]
) -> set[int]:
    """Return the indexes of the service's interfaces. Raises OSError."""
    if not config.interface:
        return set(map(table.link_for, configured(config)))
    if (link := find_link(config.interface)) is None:
        raise OSError(f"there is no interface {config.interface}")
    return {link}


def _is_host(address: Address) -> bool:
    return address.prefix == 8 * len(address.ip)


def _is_in_network(address: Address) -> bool:
    """Return True if the address says something about the link that its interface is on."""
    ip = ip_address(address.ip)
    return not (_is_host(address) or ip.is_loopback or ip.is_link_local)
