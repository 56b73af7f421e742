"""Finds what would cross the internet in plain text: Raft, on a node that has not decided on mTLS,
and the Reactor's tokens."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address

from nefia.api.remarks.public_addresses import PublicName
from nefia.api.remarks.reactor import ReactorPublicWithoutTLS
from nefia.base.text import ip_of, is_public, parse_address
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.top_level import ClusterConfig, Config
from nefia.config.validation.findings import Finding
from nefia.config.validation.loopback_names import LookUp, system_look_up
lazy from nefia.linux.netlink import named_addresses


def check_public_addresses(config: Config) -> Iterator[Finding]:
    """The finding is about `tls_enabled`, so that `cluster init --tls` can still add that key."""
    if public := [(key, host) for key, host in _hosts(config.cluster) if is_public(host)]:
        key, host = public[0]
        yield Finding(
            ("cluster.tls_enabled", key),
            f"is missing, and {host} in {key} is a public address, where anybody could take part "
            "in the cluster; create it with nefia cluster init --tls, or convert it "
            "(docs/operate/certificates.md). Only if a firewall admits nobody but the members, "
            "write tls_enabled: false",
        )


def public_names(config: Config, look_up: LookUp = system_look_up) -> Iterator[PublicName]:
    """A name may change at any time, so it does not make the file invalid. By default it blocks."""
    for key, host in _hosts(config.cluster):
        if ip := next(filter(is_public, look_up(host)), None):
            yield PublicName(key, host, ip)


def _hosts(cluster: ClusterConfig) -> Iterator[tuple[str, str]]:
    """Yield each key that must not have a public address, with its host."""
    if not cluster.refuses_public_addresses:
        return
    addresses = {"bind_addr": cluster.bind_addr, "advertise_addr": cluster.advertise_addr}
    addresses |= {f"peers[{number}].address": it.address for number, it in enumerate(cluster.peers)}
    for key, address in addresses.items():
        if address:
            yield f"cluster.{key}", parse_address(address)[0]


def of_reactor(
    reactor: ReactorConfig, services: Iterable[ServiceBase]
) -> Iterator[ReactorPublicWithoutTLS]:
    """Yield a fault if the Reactor has no certificate, and a public address. Blocks."""
    if reactor.is_beyond_loopback and reactor.tls_cert_file is None:
        host, _ = parse_address(reactor.listen)
        if address := next(filter(is_public, _addresses_of(host, services)), None):
            yield ReactorPublicWithoutTLS(reactor.name, address)


def _addresses_of(host: str, services: Iterable[ServiceBase]) -> list[str]:
    """Return the addresses that a listener on `host` has on the leader. `::` takes only IPv6."""
    ip = ip_of(host)
    if ip is None or not ip.is_unspecified:
        return system_look_up(host)
    own = [ip_address(each) for service in services for each in service.ips]
    with suppress(OSError):
        own += [address.ip for _, _, address in named_addresses()]
    return [str(each) for each in own if each.version == ip.version]
