"""Checks of `wireguard` services and their wg-quick files, and the commands in those files."""

import os
import re
import shlex
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from glob import escape, glob
from ipaddress import IPv4Address, IPv6Address, ip_address
lazy import subprocess

from nefia.base.text import parse_address
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.services import MAIN_TABLE, WireguardConfig
from nefia.config.schema.top_level import Config
from nefia.config.tunnel.nat_source import missing_nat_source
from nefia.config.tunnel.references import competing_routes, files_read_by_hooks
from nefia.config.tunnel.wg_quick import (
    FILE_NAME,
    Interface,
    TunnelFile,
    WireguardPeer,
    read_tunnel_file,
)
from nefia.config.validation.findings import Finding, Messages, duplicates, services_of_kind

UNIT_LINKS = "/etc/systemd/system/*.wants/wg-quick@{}.service"
"""The links that `systemctl enable` creates."""
ASK_SECONDS = 5.0

_MAIN = ("main", str(MAIN_TABLE))
_ROUTING = re.compile(r"route|rule|^\S*/|\.sh\b")
"""Matches a hook that changes the routing, or runs a script that might."""
_SLEEP = re.compile(r"\bsleep\s+([0-9]{1,9})\b")


def _file_of(service: WireguardConfig) -> TunnelFile:
    with suppress(OSError, ValueError):  # `check_tunnels` reports this.
        return read_tunnel_file(service.config)
    return TunnelFile()


def command_lines(service: WireguardConfig) -> list[tuple[str, tuple[str, ...]]]:
    return [("config", ("sh", "-c", hook)) for hook in _file_of(service).hooks]


def start_scripts(service: WireguardConfig) -> Iterator[tuple[str, str]]:
    file = _file_of(service)
    for key, hooks in (("PreUp", file.pre_up), ("PostUp", file.post_up)):
        yield from ((key, hook.replace("%i", service.interface)) for hook in hooks)


def files_read(service: WireguardConfig) -> list[str]:
    return sorted(files_read_by_hooks(_file_of(service).hooks, service.interface))


def check_tunnels(config: Config) -> Iterator[Finding]:
    """Check the `wireguard` services and their files."""
    services = services_of_kind(config, WireguardConfig)
    repeats = duplicates((number, service.interface) for number, service in services)
    for number, service in services:
        key = f"services[{number}].config"
        if number in repeats:
            yield Finding((key,), f"names the same interface as services[{repeats[number]}]")
        yield from (Finding((key,), message) for message in _check_tunnel_file(config, service))
        yield from _source(config, number, service)
        yield from _nat_source(config, number, service)


def _check_tunnel_file(config: Config, service: WireguardConfig) -> Messages:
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
        cure = f"chmod 0600 {shlex.quote(str(path))}"
        yield f"{path} holds the private key, but other users can access it; {cure}"
    if glob(UNIT_LINKS.format(escape(service.interface))):
        yield (
            f"systemd would start the tunnel too, on every node; run "
            f"systemctl disable --now wg-quick@{service.interface}"
        )
    for rule in HUB_RULES:
        yield from (f"{path} {message}" for message in rule(hub))
    if config.cluster.enabled:
        yield from (f"{path} {message}" for message in _raft_inside(config, hub))
        yield from (f"{path} {message}" for message in _raft_by_default_route(config, hub))

    routes = competing_routes(hub, service.interface, config.services)
    for peer in hub.peers:
        for network in sorted(peer.networks & routes.keys()):
            yield (
                f"{path} gives {network} to the peer {peer.name}, but the service "
                f"{routes[network]} has a route to it; remove one of the two"
            )


def _hub_settings(hub: TunnelFile) -> Messages:
    if hub.saves_config:
        yield (
            "has SaveConfig = true, so a stopping leader would overwrite a file that must be "
            "equal on all nodes; remove that line"
        )
    if hub.dns and shutil.which("resolvconf") is None:
        yield (
            "has DNS, which needs resolvconf, and that is not in the PATH; remove DNS, or "
            "install resolvconf"
        )
    if hub.listen_port is None:
        yield (
            "has no ListenPort, so the port would change at each failover; add one, such as "
            "ListenPort = 51820"
        )


def _default_route(hub: TunnelFile) -> Messages:
    if hub.table == "auto" and any(_is_everything(ip) for p in hub.peers for ip in p.allowed_ips):
        yield (
            "has a peer with AllowedIPs of prefix /0, which would route all of this node's "
            "traffic through the tunnel, including the cluster's; set Table = off, or list the "
            "networks behind that peer"
        )


def _faulty_peers(hub: TunnelFile) -> Messages:
    return hub.peer_errors()


def _is_everything(network: Interface) -> bool:
    return network.network.prefixlen == 0


HUB_RULES: tuple[Callable[[TunnelFile], Messages], ...] = (
    _hub_settings,
    _default_route,
    _faulty_peers,
)


def _raft_inside(config: Config, hub: TunnelFile) -> Messages:
    """Find node addresses that would be routed through the tunnel, which only the leader has.

    Host names are not resolved. AllowedIPs matter only if wg-quick adds routes for them.
    """
    routed = [ip for peer in _routed(hub) for ip in peer.allowed_ips if not _is_everything(ip)]
    for name, address, ip in _node_addresses(config):
        if any(ip in each.network for each in (*hub.addresses, *routed)):
            yield (
                f"has the cluster's {name}, {address}, inside the tunnel. Only the leader has the "
                "tunnel, so the nodes could not reach each other; use an address outside it"
            )


def _raft_by_default_route(config: Config, hub: TunnelFile) -> Messages:
    """Find nodes that only a default route reaches, if the tunnel would take that route over."""
    if any(_ROUTING.search(hook) for hook in (*hub.pre_up, *hub.post_up)):
        return  # It may give the nodes routes of their own.
    versions = _default_routes_in_main(hub)
    for name, address, ip in _node_addresses(config):
        if ip.version in versions and _route_to(ip).startswith("default "):
            yield (
                f"has Table = {hub.table} and a peer with AllowedIPs of prefix /0, which would "
                f"route the cluster's {name}, {address}, into the tunnel; set Table = off, list "
                "the networks behind that peer, or add a route to that node"
            )


def _default_routes_in_main(hub: TunnelFile) -> set[int]:
    """Return the IP versions whose default route in the main table would lead into the tunnel."""
    peers = hub.peers if hub.table in _MAIN else ()
    return {ip.version for peer in peers for ip in peer.allowed_ips if _is_everything(ip)}


def _route_to(ip: IPv4Address | IPv6Address) -> str:
    """Return the route that the kernel would use now, as ip lists it, or ""."""
    argv = ("ip", "route", "get", "fibmatch", str(ip))
    with suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(argv, capture_output=True, check=True, timeout=ASK_SECONDS)
        return done.stdout.decode(errors="replace")
    return ""


def _node_addresses(config: Config) -> Iterator[tuple[str, str, IPv4Address | IPv6Address]]:
    """Yield the key, text and IP address of each node that is not given by a host name."""
    cluster = config.cluster
    named = {"advertise_addr": cluster.advertise_addr}
    named |= {f"peers[{number}]": peer.address for number, peer in enumerate(cluster.peers)}
    for name, address in named.items():
        with suppress(ValueError):
            yield name, address, ip_address(parse_address(address)[0])


def _routed(hub: TunnelFile) -> tuple[WireguardPeer, ...]:
    return hub.peers if hub.table in ("auto", *_MAIN) else ()


def advice(config: Config) -> Messages:
    """Yield notes on tunnels that are valid, but may not do what their operator expects."""
    for _, service in services_of_kind(config, WireguardConfig):
        hub = _file_of(service)
        for note in (*_file_advice(hub), *_hook_advice(service, hub)):
            yield f"{service.config}: {note}."
        yield from map(str, missing_nat_source(service, config.services))


def _file_advice(hub: TunnelFile) -> Messages:
    if _default_routes_in_main(hub):
        yield (
            f"with Table = {hub.table}, a peer's AllowedIPs of prefix /0 become the leader's "
            "default route, so a node without a route of its own is cut off; unless you need that, "
            "set Table = off"
        )
    for peer in hub.peers:
        if peer.second_key_line:
            yield (
                f"the PublicKey in line {peer.second_key_line} replaces the one before it, whose "
                "client is not admitted; add the missing [Peer] line, or remove the earlier key"
            )


def _syntax_errors(hook: str) -> Messages:
    """bash's own message is left out, since it quotes the line, which may have a key."""
    argv = ("bash", "-n", "-O", "extglob")
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        done = subprocess.run(argv, input=hook.encode(), capture_output=True, timeout=ASK_SECONDS)
        if done.returncode:
            yield "is not valid in bash, and would fail; check its quotes, and that it has no #"


def _hook_advice(service: WireguardConfig, hub: TunnelFile) -> Messages:
    stages = ("PreUp", "PostUp", "PreDown", "PostDown")
    all_hooks = (hub.pre_up, hub.post_up, hub.pre_down, hub.post_down)
    for stage, hooks in zip(stages, all_hooks, strict=True):
        for number, hook in enumerate(hooks, 1):
            line = hook.replace("%i", service.interface)
            found = [*_syntax_errors(line)]
            if "WG_CONFIG" in line:  # It would be empty, and the hook would not even fail.
                found.append("reads $WG_CONFIG, which only wg-quick sets; use wg-quick strip")
            yield from (f"{stage} {number} of {len(hooks)} {each}" for each in found)
        waits = [
            wait
            for hook in hooks
            if "&" not in hook.replace("&&", "")
            for wait in _SLEEP.findall(hook)
        ]
        key = "start_timeout" if stage.endswith("Up") else "stop_timeout"
        if (seconds := sum(map(int, waits))) >= getattr(service, key):
            yield f"{stage} sleeps for {seconds} s, and would be killed first; raise {key}"


def _source(config: Config, number: int, service: WireguardConfig) -> Iterator[Finding]:
    key = f"services[{number}].source"
    if len({":" in each for each in service.sources}) < len(service.sources):
        yield Finding((key,), "has two addresses of one IP version; write at most one of each")
    yield from _unless_virtual(config, number, key, service.sources)


def _nat_source(config: Config, number: int, service: WireguardConfig) -> Iterator[Finding]:
    key = f"services[{number}].nat_source"
    if service.nat_source and not service.nat:
        yield Finding((key,), "is for NAT, but nat is false; remove one of the two keys")
    elif service.nat_source and not service.gateway:
        yield Finding((key,), "is for a gateway; add gateway: true, or remove this key")
    yield from _unless_virtual(config, number, key, service.nat_sources)


def _unless_virtual(config: Config, number: int, key: str, ips: Sequence[str]) -> Iterator[Finding]:
    """Yield a finding for each of `ips` that is not a virtual IP of an earlier service."""
    before = config.services[:number]
    if any(type(each) is ServiceBase for each in before):
        return  # An earlier service is invalid, and it may be the one with this address.
    virtual_ips = [ip for each in before for ip in each.ips]
    for source in ips:
        if source not in virtual_ips:
            yield Finding(
                (key,),
                f"{source} is not a virtual IP of an earlier address service; add such a "
                "service above this one",
            )
