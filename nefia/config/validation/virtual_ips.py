"""Checks of `address` services: virtual IPs, their routes, and connection tracking."""

from collections.abc import Iterator
lazy from ipaddress import ip_interface

from nefia.base.container import is_container
from nefia.base.text import ip_of, parse_address
from nefia.config.schema.services import AddressConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, services_of_kind


def check_addresses(config: Config) -> Iterator[Finding]:
    """Check that each service has a virtual IP, and that no address is used twice."""
    owners: dict[tuple[str, str | None], int] = {}
    own = _host(config.cluster.advertise_addr) if config.cluster.enabled else None
    for number, service in services_of_kind(config, AddressConfig):
        one = f"services[{number}].address"
        many = f"services[{number}].addresses"
        if not service.all_addresses:
            yield Finding((one, many), "is missing; write `address:` or `addresses:`")
        for position, ip in enumerate(service.ips):
            is_listed = position > 0 or not service.address
            key, subject = (many, f"{ip} ") if is_listed else (one, "")
            is_link_local = ip.startswith("fe80:")  # Each link may have the same one.
            place = (ip, service.interface if is_link_local else None)
            if place in owners:
                yield Finding((key,), f"{subject}is already used by services[{owners[place]}]")
            owners.setdefault(place, number)
            if is_link_local and not service.interface:
                message = f"{ip} is link-local, so it fits every interface; set `interface`"
                yield Finding((key, f"services[{number}].interface"), message)
            if ip == own:
                yield Finding(
                    (key, "cluster.advertise_addr"),
                    f"{ip} is also this node's advertise_addr; a virtual IP moves with the "
                    "leader, so the two must differ",
                )


def unusual_addresses(config: Config) -> Iterator[str]:
    """Yield a note for each virtual IP that is its network's own or broadcast address.

    Linux accepts such an address, and a configuration may rely on that, so it is not an error.
    """
    for _, service in services_of_kind(config, AddressConfig):
        for address in map(ip_interface, service.all_addresses):
            network = address.network
            is_broadcast = address.version == 4 and address.ip == network.broadcast_address
            # Both addresses of a point-to-point link are hosts: RFC 3021.
            if network.num_addresses > 2 and (is_broadcast or address.ip == network[0]):
                yield (
                    f"The virtual IP {address.ip} of {service.name} is the "
                    f"{'broadcast' if is_broadcast else 'network'} address of {network}, which "
                    "other hosts may not reach. Use the address of a host, or the prefix "
                    f"/{network.max_prefixlen}."
                )


def check_routes(config: Config) -> Iterator[Finding]:
    """Check the routes. A duplicate is refused, since stopping one service would remove it."""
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


def check_container(config: Config) -> Iterator[Finding]:
    for number, service in services_of_kind(config, AddressConfig):
        if service.flows and is_container():
            yield Finding(
                (f"services[{number}].flows",),
                "nefia runs in a container, from where it cannot start conntrackd's unit; remove "
                "the key, which a tunnel's gateway does not need, or install nefia on the machine",
            )


def check_conntrack(config: Config) -> Iterator[Finding]:
    """Check `flows`. A machine has only one connection table and one conntrackd."""
    named = ""
    for number, service in services_of_kind(config, AddressConfig):
        flows = f"services[{number}].flows"
        key = f"services[{number}].flows_interface"
        if service.flows and not config.cluster.enabled:
            message = (
                "needs a cluster to replicate connections to; remove it, or set cluster.enabled"
            )
            yield Finding((flows, "cluster.enabled"), message)
        if service.flows_interface is None:
            continue
        named = named or service.flows_interface
        if not service.flows:
            yield Finding((key, flows), "has no effect without `flows: true`")
        elif service.flows_interface != named:
            yield Finding(
                (key,), f"differs from {named} above; all services must use the same interface"
            )


CHECKS = (check_addresses, check_routes, check_conntrack)


def _host(address: str) -> str | None:
    try:
        host = parse_address(address)[0]
    except ValueError:
        return None
    return str(ip_of(host) or host)  # One IPv6 address has many spellings.
