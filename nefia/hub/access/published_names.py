"""Keeps the names in the hub's DNS in step with those of the access policy.

The rules keep staff from `payroll`, and DNS leads them to `payroll.vpn.internal`. If those are two
addresses, the rules guard the wrong one. A *published* name cannot differ, because DNS stores only
which of the policy's names it follows. A name with addresses of its own is compared instead.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_network

from msgspec.structs import replace

from nefia.api.hub import access as api
from nefia.api.hub.dns import MAX_ADDRESSES, parse_ip
from nefia.api.remarks import Remark
from nefia.api.remarks.access import NamesDiffer, PublishedNameUnanswered
from nefia.base.errors import Conflict, InvalidArgument, NotFound, Permission
from nefia.base.text import listed
from nefia.hub.access.spans import Spans
from nefia.state.records import (
    AccessPolicy,
    NamedAddresses,
    TunnelDns,
)
from nefia.state.tunnels.validation import is_host


def published(dns: TunnelDns | None) -> dict[str, str]:
    """Map the full name of each published name to the policy's name that it follows."""
    if dns is None:
        return {}
    return {dns.full_name(each.name): each.follows for each in dns.servers if each.follows}


def resolved(dns: TunnelDns, policy: AccessPolicy) -> TunnelDns:
    """Return the settings with the addresses of the published names. Never store the result.

    After a restore, the policy may have nothing for a name. That name then has no addresses.
    """
    names = policy.networks_by_name

    def with_addresses(server: NamedAddresses) -> NamedAddresses:
        networks = names.get(server.follows, ())
        if not server.follows or _obstacle(server.follows, networks):
            return server
        return replace(server, addresses=tuple(map(api.in_short, networks)))

    return replace(dns, servers=tuple(map(with_addresses, dns.servers)))


def _obstacle(name: str, networks: Sequence[str]) -> str:
    """Return a clause on why DNS cannot hold one of the policy's names, or ""."""
    if not networks:
        return f"the access rules have no name {name}"
    if len(networks) > MAX_ADDRESSES:
        return f"{name} has {len(networks)} addresses, and a name in DNS may have {MAX_ADDRESSES}"
    for network in networks:
        if not _is_server(network):
            return f"{name} has {api.in_short(network)}, which is not the address of one server"
    return ""


def _is_server(network: str) -> bool:
    address = api.in_short(network)
    with suppress(InvalidArgument):
        return parse_ip(address) == address
    return False


def require_publishable(policy: AccessPolicy, name: str) -> None:
    """Raises NotFound and Conflict."""
    names = policy.networks_by_name
    if why := _obstacle(name, names.get(name, ())):
        if name in names:
            raise Conflict(why, hint="publish a name that has only a server's own addresses")
        hint = f"first run nefia tunnel access name {name} ADDRESS"
        raise NotFound(why, hint=f"they have {listed([*names])}; or {hint}" if names else hint)


def require_followable(dns: TunnelDns | None, before: AccessPolicy, after: AccessPolicy) -> None:
    """Raise Conflict if DNS could not follow a change. One that is broken already stops nothing."""
    for full_name, name in _changed(dns, before, after):
        networks = after.networks_by_name.get(name, ())
        if why := _obstacle(name, networks):
            raise Conflict(
                f"{full_name} follows {name}, and could not be answered: afterwards, {why}",
                hint=f"keep the name as it is, or first run nefia tunnel dns unname {full_name}",
                entry=next((str(each) for each in after.names if each.name == name), ""),
            )


def require_unchanged(dns: TunnelDns | None, before: AccessPolicy, after: AccessPolicy) -> None:
    """Raise Permission if the portal's change would lead the devices to another server."""
    for full_name, name in _changed(dns, before, after):
        raise Permission(
            f"{name} is published as {full_name}, and the portal cannot change DNS",
            hint="only an operator can do that, with nefia tunnel access name",
        )


def _changed(
    dns: TunnelDns | None, before: AccessPolicy, after: AccessPolicy
) -> Iterator[tuple[str, str]]:
    old = before.networks_by_name
    new = after.networks_by_name
    for full_name, name in published(dns).items():
        if old.get(name) != new.get(name):
            yield full_name, name


def changes(dns: TunnelDns | None, before: AccessPolicy, after: AccessPolicy) -> Iterator[str]:
    """Yield a clause for each name in DNS that follows a change."""
    for full_name, name in _changed(dns, before, after):
        addresses = ", ".join(map(api.in_short, after.resolved(name)))
        yield f"in DNS, {full_name} follows to {addresses}"


def warnings(dns: TunnelDns | None, policy: AccessPolicy) -> Iterator[Remark]:
    if dns is None:
        return
    names = policy.networks_by_name
    for full_name, name in published(dns).items():
        if why := _obstacle(name, names.get(name, ())):
            yield PublishedNameUnanswered(dns.service, full_name, why)
    yield from namesakes(dns, policy)


def namesakes(dns: TunnelDns, policy: AccessPolicy) -> Iterator[NamesDiffer]:
    """Yield the names that mean one thing in the devices' domain, and another in the policy."""
    labels = {each.name.lower() for each in policy.names}
    alike = tuple([each for each in dns.servers if each.name in labels])
    servers = resolved(replace(dns, servers=alike), policy).servers
    in_dns = {each.name: each.addresses for each in servers}
    for each in policy.names:
        label = each.name.lower()
        if in_dns.get(label) and _differ(in_dns[label], each.networks):
            yield NamesDiffer(
                service=dns.service,
                name=each.name,
                dns_name=dns.full_name(label),
                in_dns=", ".join(in_dns[label]),
                in_rules=listed([*map(api.in_short, each.networks)]),
            )


def _differ(addresses: Sequence[str], networks: Sequence[str]) -> bool:
    """DNS cannot hold a network, so an address within it counts as the same."""
    in_dns = Spans.of_networks(str(ip_network(each)) for each in addresses)
    only_in_dns = in_dns - Spans.of_networks(networks)
    only_in_rules = Spans.of_networks(filter(is_host, networks)) - in_dns
    return bool(only_in_dns or only_in_rules)
