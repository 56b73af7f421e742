"""Finds the interfaces that virtual IPs need and this machine lacks, before any service starts."""

from collections.abc import Iterator, Sequence
from contextlib import closing

from nefia.config import ServiceConfig
from nefia.config.schema.services import AddressConfig


def on_tunnels(services: Sequence[ServiceConfig]) -> set[str]:
    """Return the address services on a tunnel's interface, which only the leader has."""
    tunnels = {each.created_interface for each in services} - {None}
    return {e.name for e in services if isinstance(e, AddressConfig) and e.interface in tunnels}


def missing_interfaces(services: Sequence[ServiceConfig]) -> Iterator[str]:
    """Yield a clause for each virtual IP whose interface is missing.

    A tunnel's interface does not count, since it exists only while the tunnel runs.
    """
    addresses = [each for each in services if isinstance(each, AddressConfig)]
    if not addresses:
        return
    from nefia.guard.kinds.virtual_ip.address_table import AddressTable, configured
    from nefia.linux.netlink import NETLINK_ROUTE, Netlink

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
