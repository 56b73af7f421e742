"""Works out the hub's new DNS settings for `nefia tunnel dns on`, `name` and `unname`.

It refuses settings that would break name resolution. For example, the devices' domain must not
contain the hub's public name, or the devices would no longer find the hub.
"""

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_network

from msgspec.structs import replace

from nefia.api.hub import dns as api
from nefia.api.hub.tunnels import Hub
from nefia.base.errors import Conflict, InvalidArgument, InvalidConfiguration
from nefia.config.tunnel.client_routes import EVERYTHING, endpoint_host, is_within
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.access import published_names
from nefia.hub.access.spans import Spans
from nefia.hub.dns.dnsmasq import own_domains
from nefia.hub.dns.upstreams import names_in, upstreams_of
from nefia.hub.peers.dns_names import is_in_domain, is_nefias
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.state.records import NamedAddresses, PeerState, TunnelDns

FIRST_COMMAND = "nefia tunnel dns on --upstream ADDRESS"


def switched_on(directory: PeerDirectory, hub: Hub, asked: api.DnsOn) -> TunnelDns:
    """Merge the request into the present settings.

    Raises InvalidArgument, InvalidConfiguration and TooLarge.
    """
    own = [str(it.ip) for it in sorted(directory.hub.addresses, key=lambda it: it.version)]
    if not own:
        hint = "write an Address into its file"
        raise InvalidConfiguration(f"the hub has no address in {hub.service}", hint=hint)
    old = directory.dns or TunnelDns(hub.service, own[0], api.DEFAULT_DOMAIN, ())
    new = replace(
        old,
        address=old.address if old.address in own else own[0],
        domain=asked.domain or old.domain,
        upstreams=asked.upstreams or old.upstreams,
        forwards=_changed(old.forwards, asked.forwards),
        without=old.without if asked.without is None else asked.without,
    )
    if not new.upstreams:
        hint = f"run {FIRST_COMMAND}, with the office's name server or a public one"
        raise InvalidArgument("the hub needs a name server to ask for other names", hint=hint)
    _require_harmless_domain(new.domain, hub)
    for each in new.servers:
        if each.name.partition(".")[2] == new.domain:
            hint = f"first run nefia tunnel dns unname {each.name}, and name it again afterwards"
            raise InvalidArgument(f"{each.name} could meet the name of a device", hint=hint)
    never_forwarded = own_domains(new, directory.hub.addresses)
    for domain, address in upstreams_of(new):
        if address in own:
            raise InvalidArgument(f"{address} is the hub itself", hint="give another upstream")
        if any(is_in_domain(domain, each) for each in never_forwarded):
            raise InvalidArgument(f"the hub answers for {domain} itself, and never forwards it")
    new.check()
    return new


def is_behind_device(directory: PeerDirectory, address: str) -> bool:
    """Tell whether the hub reaches this address through the tunnel, as in a branch office."""
    return directory.census.routed.overlaps(Spans.of_networks([str(ip_network(address))]))


def lost_upstreams(dns: TunnelDns | None, old: KnownPeer | None, new: KnownPeer) -> tuple[str, ...]:
    """Warn of each upstream that this change of a device takes from the hub, now or later."""
    if dns is None:
        return ()
    warnings = []
    for domain, listed in dns.upstreams_by_domain.items():
        lost = [each for each in listed if _is_behind(old, each) and not _is_behind(new, each)]
        if not lost:
            continue
        said = f"The hub's DNS has reached its upstream {', '.join(lost)} through {new.name}."
        if len(lost) == len(listed):
            said += f" Devices no longer resolve {names_in(domain)}."
        warnings.append(f"{said} nefia tunnel dns on sets other upstreams.")
    if old is None or (old.expires_ms, old.allowed_ips) != (new.expires_ms, new.allowed_ips):
        warnings += _expiring(new, _addresses_of_upstreams(dns))
    return tuple(warnings)


def expiring_upstreams(directory: PeerDirectory, dns: TunnelDns) -> Iterator[str]:
    """No command runs at the moment of an expiry, so the warning has to come beforehand."""
    if routed := [it for it in _addresses_of_upstreams(dns) if is_behind_device(directory, it)]:
        for peer in directory.census.active:
            yield from _expiring(peer, routed)


def _expiring(peer: KnownPeer, upstreams: Iterable[str]) -> Iterator[str]:
    if peer.expires_ms and (behind := [each for each in upstreams if _is_behind(peer, each)]):
        yield (
            f"The hub's DNS reaches its upstream {', '.join(behind)} through {peer.name}, and "
            "loses it when that device expires. Let neither the device nor its person expire."
        )


def _addresses_of_upstreams(dns: TunnelDns) -> list[str]:
    return sorted({each.address for each in upstreams_of(dns)})


def _is_behind(peer: KnownPeer | None, address: str) -> bool:
    if peer is None or peer.state is not PeerState.ACTIVE:
        return False
    return is_within(address, [each for each in peer.allowed_ips if each not in EVERYTHING])


def unknown_groups(directory: PeerDirectory, asked: api.DnsOn) -> list[str]:
    """Warn of each group that is to do without, although nothing has it. It may be a typo."""
    access = directory.registry.access.get(directory.service)
    unknown = {*(asked.without or ())} - directory.groups - (access.groups if access else set())
    return [f"The group {each} has neither devices nor rules." for each in sorted(unknown)]


def unknown_forwards(old: TunnelDns | None, asked: api.DnsOn) -> list[str]:
    """Warn of each domain whose upstreams are to end, although it has none. It may be a typo."""
    known = {each.name for each in old.forwards} if old else set()
    ended = {domain for domain, addresses in asked.forwards.items() if not addresses}
    return [f"{domain} has no upstreams of its own." for domain in sorted(ended - known)]


def _require_harmless_domain(domain: str, hub: Hub) -> None:
    """The hub denies every name in its domain that it does not have."""
    hint = f"choose a domain that nothing else uses, such as {api.DEFAULT_DOMAIN}"
    if "." not in domain:
        raise InvalidArgument(f"{domain} is a top-level domain", hint=hint)
    if is_in_domain(domain, "local"):
        raise InvalidArgument("many devices ask no name server for .local", hint=hint)
    for host in (endpoint_host(hub), hub.portal_host or ""):
        if is_in_domain(host.lower().rstrip("."), domain):
            raise InvalidArgument(f"devices would no longer find {host} in {domain}", hint=hint)


def with_server(directory: PeerDirectory, asked: api.DnsName) -> TunnelDns:
    """Set a server's name, publish it or delete it. Raises Conflict, NotFound and TooLarge."""
    names = directory.dns_names
    if names is None:
        raise Conflict(f"{directory.service} does not answer DNS", hint=f"run {FIRST_COMMAND}")
    old = names.dns
    full_name = old.full_name(asked.name)
    label, _, domain = full_name.partition(".")
    name = label if domain == old.domain else full_name
    server = NamedAddresses(name, asked.addresses, as_stored(asked.follows))
    if server.follows:
        published_names.require_publishable(directory.policy, server.follows)
    added = [server] if server.addresses or server.follows else []
    if added and all(each.name != name for each in old.servers):
        if is_nefias(name):
            raise Conflict(f"nefia gives {full_name} away itself", hint="choose another name")
        if names.has_device(name):
            hint = "choose another name, or first run nefia tunnel rename"
            raise Conflict(f"{full_name} is the name of a device", hint=hint)
    others = [each for each in old.servers if each.name != name]
    new = replace(old, servers=tuple(sorted([*others, *added])))
    new.check()
    return new


def _changed(
    old: Iterable[NamedAddresses], changes: Mapping[str, tuple[str, ...]]
) -> tuple[NamedAddresses, ...]:
    """A name without addresses is deleted."""
    merged = {each.name: each.addresses for each in old} | dict(changes)
    return tuple(sorted(NamedAddresses(name, ips) for name, ips in merged.items() if ips))


def shown(dns: TunnelDns) -> api.DnsSettings:
    return api.DnsSettings(
        address=dns.address,
        domain=dns.domain,
        upstreams=dns.upstreams,
        forwards={each.name: each.addresses for each in dns.forwards},
        names={dns.full_name(each.name): each.addresses for each in dns.servers},
        follows=published_names.published(dns),
        without=dns.without,
    )
