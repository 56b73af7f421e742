"""Finds the interfaces that virtual IPs need and this machine lacks, before any service starts."""

import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing

from nefia.config import ServiceConfig
from nefia.config.schema.services import AddressConfig
from nefia.linux.ip_versions import why_no_ipv6
from nefia.linux.netlink import NETLINK_ROUTE, Netlink


def on_tunnels(services: Sequence[ServiceConfig]) -> set[str]:
    """Return the address services on a tunnel's interface, which only the leader has."""
    tunnels = {each.created_interface for each in services} - {None}
    return {e.name for e in services if isinstance(e, AddressConfig) and e.interface in tunnels}


def ip_versions_on(interface: str, services: Iterable[ServiceConfig]) -> set[int]:
    """Return the IP versions of the virtual IPs that name this interface."""
    addresses = (each for each in services if isinstance(each, AddressConfig))
    ips = (ip for each in addresses if each.interface == interface for ip in each.ips)
    return {6 if ":" in ip else 4 for ip in ips}


def ipv6_refusals(services: Iterable[ServiceConfig]) -> list[str]:
    """Return a clause for each virtual IP whose interface would refuse its IPv6 address."""
    addresses = [each for each in services if isinstance(each, AddressConfig)]
    if not addresses:
        return []
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return [why for each in addresses if (why := why_ipv6_is_refused(each, netlink))]


def why_ipv6_is_refused(config: AddressConfig, netlink: Netlink) -> str:
    """Return why the interface that a service names would refuse its IPv6 address, or "".

    Without `interface`, the address goes to an interface that has IPv6 already.
    """
    if not config.interface or not any(":" in ip for ip in config.ips):
        return ""
    link = netlink.find_link(config.interface)
    if link is None:
        return ""
    try:
        why = why_no_ipv6(socket.if_indextoname(link))  # The service may give an altname.
    except OSError:
        return ""  # The interface has just gone, which is reported as such.
    return why and f"{config.interface} could not get an IPv6 address: {why}"


def missing_interfaces(services: Sequence[ServiceConfig]) -> Iterator[str]:
    """Yield a clause for each virtual IP whose interface is missing.

    A tunnel's interface does not count, since it exists only while the tunnel runs.
    """
    addresses = [each for each in services if isinstance(each, AddressConfig)]
    if not addresses:
        return
    from nefia.guard.kinds.virtual_ip.address_table import AddressTable, configured

    tunnels = {each.created_interface for each in services}
    with closing(Netlink(NETLINK_ROUTE)) as netlink:  # Unlike `socket`, it also finds altnames.
        table = AddressTable(netlink.dump_addresses())
        for service in addresses:
            for name in filter(None, (service.interface, service.flows_interface)):
                if name not in tunnels and netlink.find_link(name) is None:
                    yield f"service {service.name}: there is no interface {name}"
            if service.interface:
                continue
            for address in configured(service):  # The interface follows from the address.
                try:
                    table.link_for(address)
                except OSError as error:
                    yield f"service {service.name}: {error}"
