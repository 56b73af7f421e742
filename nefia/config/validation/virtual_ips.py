"""Checks of `address` services: virtual IPs, their routes, and connection tracking."""

from __future__ import annotations

from collections.abc import Iterator

from nefia.base.text import ip_of, parse_address
from nefia.config.schema.services import (
    AddressConfig,
)
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, services_of_kind


def check_addresses(config: Config) -> Iterator[Finding]:
    """All that is wrong with the virtual IPs."""
    owners: dict[tuple[str, str | None], int] = {}
    own = _host(config.cluster.advertise_addr) if config.cluster.enabled else None
    for number, service in services_of_kind(config, AddressConfig):
        one, many = f"services[{number}].address", f"services[{number}].addresses"
        if not service.all_addresses:
            yield Finding((one, many), "is missing; write `address:` or `addresses:`")
        for position, ip in enumerate(service.ips):
            is_listed = position > 0 or not service.address
            key, subject = (many, f"{ip} ") if is_listed else (one, "")
            is_link_local = ip.startswith("fe80:")  # Each link may have the same one.
            place = (ip, service.interface if is_link_local else None)
            if place in owners:
                yield Finding((key,), f"{subject}is also that of services[{owners[place]}]")
            owners.setdefault(place, number)
            if is_link_local and not service.interface:
                sentence = f"{ip} is link-local, and so in every interface's network; name one"
                yield Finding((key, f"services[{number}].interface"), sentence)
            if ip == own:
                yield Finding(
                    (key, "cluster.advertise_addr"),
                    f"{ip} is this node's advertise_addr too; a floating address moves with "
                    "the leader, so write another for one of them",
                )


def check_routes(config: Config) -> Iterator[Finding]:
    """One service would remove a route that another has too."""
    first_with: dict[tuple[str, str | None, int, int], str] = {}
    for number, service in services_of_kind(config, AddressConfig):
        for position, route in enumerate(service.routes):
            key = f"services[{number}].routes[{position}]"
            keys = (key, f"{key}.via", f"{key}.src", f"{key}.metric", f"{key}.table")
            if len({":" in each for each in (route.network, route.via, route.src) if each}) > 1:
                yield Finding(keys, "mixes IPv4 and IPv6; write to, via and src in one version")
            identity = (route.network, route.via, route.metric, route.table)
            if (first := first_with.setdefault(identity, key)) != key:
                yield Finding(keys, f"is the same route as {first}; keep one, or change its metric")


def check_conntrack(config: Config) -> Iterator[Finding]:
    """A machine has one table of connections, and one conntrackd."""
    named = ""
    for number, service in services_of_kind(config, AddressConfig):
        flows, key = f"services[{number}].flows", f"services[{number}].flows_interface"
        if service.flows and not config.cluster.enabled:
            sentence = "needs a cluster, whose nodes could take them over; leave it out"
            yield Finding((flows, "cluster.enabled"), sentence)
        if service.flows_interface is None:
            continue
        named = named or service.flows_interface
        if not service.flows:
            yield Finding((key, flows), "does nothing by itself; write flows: true beside it")
        elif service.flows_interface != named:
            yield Finding((key,), f"is not {named}, as above; all flows go one way, so name one")


def _host(address: str) -> str | None:
    try:
        host = parse_address(address)[0]
    except ValueError:
        return None
    return str(ip_of(host) or host)  # One IPv6 address has many spellings.
