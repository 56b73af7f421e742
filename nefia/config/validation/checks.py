"""What no single value shows: whether the settings go together, and with this machine.

Each check yields findings. A finding about a key that is faulty in itself is dropped, so that one
slip gives one message. What is wrong with a service would else show only at the first failover.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from nefia.config.report import Report
from nefia.config.schema.top_level import Config
from nefia.config.validation.cluster import (
    check_peers,
    check_required_keys,
    check_stop_budget,
    check_timeouts,
    check_tls,
)
from nefia.config.validation.findings import Finding
from nefia.config.validation.reactor import (
    check_reactor_files,
    check_rules,
    check_single_reactor,
)
from nefia.config.validation.services import (
    check_accounts,
    check_commands,
    check_environments,
    check_names,
    check_no_accounts,
    check_units,
)
from nefia.config.validation.virtual_ips import check_addresses, check_conntrack, check_routes
from nefia.config.validation.wireguard import (
    check_tunnels,
)
<<<<<<< Updated upstream
=======
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.schema.top_level import ClusterConfig, Config

if TYPE_CHECKING:
    from nefia.config.tunnel.wg_quick import Interface, TunnelFile, WireguardPeer

MIN_STOP_BUDGET = 0.2
"""Seconds between the end of a lease and the earliest successor: what services have to stop in."""
UNIT_LINKS = "/etc/systemd/system/*.wants/wg-quick@{}.service"
"""What `systemctl enable` leaves."""

S = TypeVar("S", bound=ServiceBase)
Sentences: TypeAlias = Iterator[str]


@frozen
class Finding:
    """`keys` are those it rests on; it is reported at the first."""

    keys: tuple[str, ...]
    sentence: str
>>>>>>> Stashed changes


def check(config: Config, report: Report, *, is_root: bool) -> None:
    """Note in `report` every mistake that shows only in the whole.

    `is_root`: whether it is for a daemon of root's.
    """
    for find in (*CHECKS, *(AS_ROOT if is_root else AS_ANOTHER)):
        # What is wrong already makes no second mistake, but one check may find several of one key.
        known = [f for f in find(config) if not any(report.is_faulty(key) for key in f.keys)]
        for finding in known:
            report.add(finding.keys[0], finding.sentence)


def check_admin_group(config: Config) -> Iterator[Finding]:
    import grp

    if config.admin_group is not None:
        try:
            grp.getgrnam(config.admin_group)
        except KeyError:
            yield Finding(
                ("admin_group",),
                f'"{config.admin_group}" is not a group of this machine; create it, or leave the '
                "key out",
            )


<<<<<<< Updated upstream
def check_ownership(config: Config) -> Iterator[Finding]:
=======
def _tunnels(config: Config) -> Iterator[Finding]:
    """All that is wrong with the `wireguard` services."""
    services = _of_kind(config, WireguardConfig)
    alike = _repeated((number, service.interface) for number, service in services)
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


def _addresses(config: Config) -> Iterator[Finding]:
    """All that is wrong with the virtual IPs."""
    owners: dict[tuple[str, str | None], int] = {}
    own = _host(config.cluster.advertise_addr) if config.cluster.enabled else None
    for number, service in _of_kind(config, AddressConfig):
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


def _routes(config: Config) -> Iterator[Finding]:
    """One service would remove a route that another has too."""
    first_with: dict[tuple[str, str | None, int, int], str] = {}
    for number, service in _of_kind(config, AddressConfig):
        for position, route in enumerate(service.routes):
            key = f"services[{number}].routes[{position}]"
            keys = (key, f"{key}.via", f"{key}.src", f"{key}.metric", f"{key}.table")
            if len({":" in each for each in (route.network, route.via, route.src) if each}) > 1:
                yield Finding(keys, "mixes IPv4 and IPv6; write to, via and src in one version")
            identity = (route.network, route.via, route.metric, route.table)
            if (first := first_with.setdefault(identity, key)) != key:
                yield Finding(keys, f"is the same route as {first}; keep one, or change its metric")


def _flows(config: Config) -> Iterator[Finding]:
    """A machine has one table of connections, and one conntrackd."""
    named = ""
    for number, service in _of_kind(config, AddressConfig):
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


def _commands(config: Config) -> Iterator[Finding]:
    for number, service in _of_kind(config, CommandConfig):
        if not service.run:
            key = f"services[{number}].run"
            yield Finding((key,), "is empty; write the program and its arguments")


def _environments(config: Config) -> Iterator[Finding]:
    for number, service in enumerate(config.services):
        for name, _ in service.env:
            key = f"services[{number}].env.{name}"
            if not (name.isascii() and name.isidentifier()):
                sentence = "write letters, digits and underscores that do not begin with a digit"
                yield Finding((key,), f"is not a variable's name; {sentence}")
            elif name in SET_BY_NEFIA:
                yield Finding((key,), "is set by nefia; write another name")


def _units(config: Config) -> Iterator[Finding]:
    alike = _repeated((number, each.unit) for number, each in _of_kind(config, SystemdConfig))
    for number, first in alike.items():
        yield Finding((f"services[{number}].unit",), f"is also that of services[{first}]")


def _one_reactor(config: Config) -> Iterator[Finding]:
    """Two would take each other's orders for one's own."""
    for number, _ in _of_kind(config, ReactorConfig)[1:]:
        key = f"services[{number}].kind"
        yield Finding((key,), "is a second Reactor; one can have all rules, so keep one")


def _reactor_files(config: Config) -> Iterator[Finding]:
    for number, reactor in _of_kind(config, ReactorConfig):
        for name, sentence in mistakes_of(reactor):
            yield Finding((f"services[{number}].{name}",), sentence)


def _rules(config: Config) -> Iterator[Finding]:
    for service, reactor in _of_kind(config, ReactorConfig):
        alike = _repeated(enumerate(rule.name for rule in reactor.rules))
        for number, rule in enumerate(reactor.rules):
            key = f"services[{service}].rules[{number}]"
            if number in alike:
                sentence = f'"{rule.name}" is also the name of rules[{alike[number]}]'
                yield Finding((f"{key}.name",), sentence)
            yield from _rule(key, rule)


def _rule(key: str, rule: RuleConfig) -> Iterator[Finding]:
    if not rule.do:
        yield Finding((f"{key}.do",), "has no action; write at least one")
    for number, action in enumerate(rule.do):
        if isinstance(action, ExecConfig):
            name = f"{key}.do[{number}].run"
            if not action.run:
                yield Finding((name,), "is empty; write the program and its arguments")
            elif not action.run[0].is_plain or action.run[0].parts == ("",):
                yield Finding(
                    (name,), "begins with no fixed program; which one runs is not for an event"
                )
        elif isinstance(action, AlertConfig):
            yield from _alert(f"{key}.do[{number}]", action)


def _alert(key: str, alert: AlertConfig) -> Iterator[Finding]:
    for name in ("headers", "headers_file", "secret_file"):
        if getattr(alert, name) and not alert.webhook:
            yield Finding((f"{key}.{name}",), "is for a webhook; write `webhook`, or leave it out")
    for name, _ in alert.headers:
        if why := why_no_header(name):
            yield Finding((f"{key}.headers",), f"{quoted(name)} {why}")


def _owners(config: Config) -> Iterator[Finding]:
>>>>>>> Stashed changes
    """Whether somebody else could decide what root runs."""
    from nefia.config.validation.ownership import MADE_BY_THE_DAEMON, deciding, why_others_decide

    for key, path in deciding(config):
        if why := why_others_decide(path, is_made_by_us=key in MADE_BY_THE_DAEMON):
            yield Finding((key,), f"{why}: whoever can change it decides what root runs")
    for place in os.get_exec_path() if config.services else ():
        if why := why_others_decide(Path(place)):
            sentence = f"{why}: it is in the PATH, in which root's programs are looked for"
            yield Finding(("services",), sentence)


CHECKS: tuple[Callable[[Config], Iterator[Finding]], ...] = (
    check_required_keys,
    check_timeouts,
    check_stop_budget,
    check_names,
    check_peers,
    check_tls,
    check_admin_group,
    check_tunnels,
    check_addresses,
    check_routes,
    check_conntrack,
    check_commands,
    check_environments,
    check_units,
    check_single_reactor,
    check_reactor_files,
    check_rules,
)
AS_ROOT, AS_ANOTHER = (check_accounts, check_ownership), (check_no_accounts,)
