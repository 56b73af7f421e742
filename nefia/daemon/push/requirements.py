"""Finds what pushed services need and this machine lacks, although the files are valid.

A leader that lacked it would become ineligible, so the push would cause a failover.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing

from nefia.config import Config
from nefia.config.push.plan import lacking
from nefia.config.schema.services import AddressConfig, WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.services.systemd_units import why_cannot_run


def new_obstacles(running: Config, pushed: Config, missing: Sequence[str]) -> list[str]:
    """Return the obstacles that `pushed` adds. `missing` is what it is `lacking`.

    An obstacle that the node has already must not block a push that fixes something else.
    """
    known = {*lacking(running), *_without_interface(running)}
    return [each for each in (*missing, *_without_interface(pushed)) if each not in known]


async def why_new_units_cannot_run(running: Config, pushed: Config) -> str:
    """Return why this machine could not run a systemd unit that `pushed` adds, or ""."""
    old, new = (
        {s.unit for s in c.services if isinstance(s, SystemdConfig)} for c in (running, pushed)
    )
    return await why_cannot_run(sorted(new - old)) if new - old else ""


def _without_interface(config: Config) -> Iterator[str]:
    """Yield a sentence for each virtual IP that has no interface on this machine."""
    services = [each for each in config.services if isinstance(each, AddressConfig)]
    if not services:
        return
    from nefia.guard.kinds.virtual_ip.address_table import AddressTable, configured
    from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink

    tunnels = [each.interface for each in config.services if isinstance(each, WireguardConfig)]
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        table = AddressTable(netlink.dump_addresses())
        for service in services:
            for name in filter(None, (service.interface, service.flows_interface)):
                if name not in tunnels and netlink.find_link(name) is None:
                    yield (
                        f"service {service.name}: there is no interface {name}; leave the key "
                        "out, or first add the service to this node's file with its own interface"
                    )
            for address in () if service.interface else configured(service):
                try:
                    table.link_for(address)
                except OSError as error:
                    yield f"service {service.name}: {error}"
