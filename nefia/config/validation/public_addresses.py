"""Finds public addresses in the `cluster:` section of a node that has not decided on mTLS."""

from __future__ import annotations

from collections.abc import Iterator

from nefia.api.remarks.public_addresses import PublicName
from nefia.base.text import is_public, parse_address
from nefia.config.schema.top_level import ClusterConfig, Config
from nefia.config.validation.findings import Finding
from nefia.config.validation.loopback_names import LookUp, system_look_up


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
