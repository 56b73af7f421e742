"""Checks of `wireguard` services and of their wg-quick files."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterator
from glob import escape, glob
from typing import TYPE_CHECKING

from nefia.base.text import parse_address
from nefia.config.schema.services import (
    AddressConfig,
    ServiceBase,
    WireguardConfig,
)
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, Sentences, duplicates, services_of_kind

if TYPE_CHECKING:
    from nefia.config.tunnel.wg_quick import Interface, TunnelFile, WireguardPeer


UNIT_LINKS = "/etc/systemd/system/*.wants/wg-quick@{}.service"
"""What `systemctl enable` leaves."""


def check_tunnels(config: Config) -> Iterator[Finding]:
    """All that is wrong with the `wireguard` services."""
    services = services_of_kind(config, WireguardConfig)
    alike = duplicates((number, service.interface) for number, service in services)
    for number, service in services:
        key = f"services[{number}].config"
        if number in alike:
            yield Finding((key,), f"is the interface of services[{alike[number]}] too")
        yield from (Finding((key,), sentence) for sentence in _of_tunnel(config, service))
        yield from _source(config, number, service)


def _of_tunnel(config: Config, service: WireguardConfig) -> Sentences:
    from nefia.config.tunnel.wg_quick import FILE_NAME, read_tunnel_file

    for tool, package in (("wg", "wireguard-tools"), ("ip", "iproute2"), ("bash", "bash")):
        if shutil.which(tool) is None:
            yield f"needs the program {tool}, which is not in the PATH; install {package}"
    path = service.config
    if not FILE_NAME.fullmatch(path.name):
        yield (
            f"{path.name} does not name an interface; write 1 to 15 letters, digits and the "
            "characters _=+.- before .conf, such as wg0.conf"
        )
    try:
        mode = os.stat(path).st_mode
        hub = read_tunnel_file(path)
    except (OSError, ValueError) as error:
        yield f"{path} cannot be used: {getattr(error, 'strerror', None) or error}"
        return
    if stat.S_IMODE(mode) & stat.S_IRWXO:
        yield f"{path} is open to everyone, and has the private key; chmod 0600 {path}"
    if glob(UNIT_LINKS.format(escape(service.interface))):
        yield (
            f"systemd would start the tunnel too, on every node; run "
            f"systemctl disable --now wg-quick@{service.interface}"
        )
    for judge in HUB_RULES:
        yield from (f"{path} {sentence}" for sentence in judge(hub))
    if config.cluster.enabled:
        yield from (f"{path} {sentence}" for sentence in _raft_inside(config, hub))


def _hub_settings(hub: TunnelFile) -> Sentences:
    if hub.saves_config:
        yield (
            "has SaveConfig = true, with which a leader that stops would write over the file that "
            "is the same on every node; leave it out"
        )
    if hub.dns and shutil.which("resolvconf") is None:
        yield (
            "has DNS, which is set through resolvconf, and that is not in the PATH; leave "
            "DNS out, or install resolvconf"
        )
    if hub.listen_port is None:
        yield (
            "has no ListenPort, so that every leader would have another; write one, such as "
            "ListenPort = 51820"
        )


def _default_route(hub: TunnelFile) -> Sentences:
    if hub.table == "auto" and any(_is_everything(ip) for p in hub.peers for ip in p.allowed_ips):
        yield (
            "has a peer with AllowedIPs of prefix /0, by which wg-quick would send all traffic of "
            "this node through the tunnel, the cluster's too; write Table = off, or the networks "
            "behind that peer"
        )


def _faulty_peers(hub: TunnelFile) -> Sentences:
    return hub.peer_errors()


def _is_everything(network: Interface) -> bool:
    return network.network.prefixlen == 0


HUB_RULES: tuple[Callable[[TunnelFile], Sentences], ...] = (
    _hub_settings,
    _default_route,
    _faulty_peers,
)


def _raft_inside(config: Config, hub: TunnelFile) -> Sentences:
    """Whether nodes would reach each other through the tunnel, which only the leader has.

    Host names are not looked up. Without routes of wg-quick's own, AllowedIPs lead nowhere.
    """
    from ipaddress import ip_address

    cluster = config.cluster
    named = {"advertise_addr": cluster.advertise_addr}
    named |= {f"peers[{number}]": peer.address for number, peer in enumerate(cluster.peers)}
    routed = [ip for peer in _routed(hub) for ip in peer.allowed_ips if not _is_everything(ip)]
    for name, address in named.items():
        try:
            ip = ip_address(parse_address(address)[0])
        except ValueError:
            continue
        if any(ip in each.network for each in (*hub.addresses, *routed)):
            yield (
                f"has the cluster's {name}, {address}, inside the tunnel. Only the leader has the "
                "tunnel, so nobody could follow or succeed it; write the node's own address there"
            )


def _routed(hub: TunnelFile) -> tuple[WireguardPeer, ...]:
    return hub.peers if hub.table in ("auto", "main") else ()


def _source(config: Config, number: int, service: WireguardConfig) -> Iterator[Finding]:
    if service.source is None:
        return
    key = f"services[{number}].source"
    before = config.services[:number]
    if any(type(each) is ServiceBase for each in before):
        return  # one that is faulty, and may be it
    floating = [ip for each in before if isinstance(each, AddressConfig) for ip in each.ips]
    if service.source not in floating:
        yield Finding(
            (key,),
            f"{service.source} is not the address of an address service that stands before; write "
            "such a service into the list above this one",
        )
