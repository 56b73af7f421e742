"""What no single value shows: whether the settings go together, and with this machine.

Each check yields findings. A finding about a key that is faulty in itself is dropped, so that one
slip gives one message. What is wrong with a service would else show only at the first failover.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from fnmatch import fnmatchcase
from glob import escape, glob
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias, TypeVar

from attrs import frozen

from nefia.base.errors import TLSFailed
from nefia.base.text import format_duration, ip_of, parse_address, quoted
from nefia.config.parsing.reactor_files import mistakes_of
from nefia.config.parsing.reader import Report
from nefia.config.schema.reactor import (
    AlertConfig,
    ExecConfig,
    ReactorConfig,
    RuleConfig,
    why_no_header,
)
from nefia.config.schema.services import (
    SET_BY_NEFIA,
    AddressConfig,
    CommandConfig,
    ProgramBase,
    ServiceBase,
    WireguardConfig,
)
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.schema.top_level import ClusterConfig, Config

if TYPE_CHECKING:
    from nefia.config.tunnel.wg_quick import Hub, HubPeer, Interface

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


def check(config: Config, report: Report, *, is_root: bool) -> None:
    """Note in `report` every mistake that shows only in the whole.

    `is_root`: whether it is for a daemon of root's.
    """
    for find in (*CHECKS, *(AS_ROOT if is_root else AS_ANOTHER)):
        # What is wrong already makes no second mistake, but one check may find several of one key.
        known = [f for f in find(config) if not any(report.is_faulty(key) for key in f.keys)]
        for finding in known:
            report.add(finding.keys[0], finding.sentence)


def advice(config: Config) -> Sentences:
    """What is allowed, and seldom meant."""
    for number, reactor in _of_kind(config, ReactorConfig):
        types = [rule.match.type for rule in reactor.rules]
        if number and any(t.startswith("nefia.") or fnmatchcase("nefia.", t) for t in types):
            before = " or ".join(each.name for each in config.services[:number])
            yield (
                f"The Reactor {reactor.name} tells of none of the cluster's events while {before} "
                "does not start. Put it first in services:, unless it needs what is before it."
            )


def _repeated(values: Iterable[tuple[int, str]]) -> dict[int, int]:
    """Of numbered values: by the number of each that stood before, the number of the first."""
    first_with: dict[str, int] = {}
    return {
        number: first
        for number, value in values
        if (first := first_with.setdefault(value, number)) != number
    }


def _of_kind(config: Config, kind: type[S]) -> list[tuple[int, S]]:
    """The services of one kind with their numbers in the list."""
    return [(n, each) for n, each in enumerate(config.services) if isinstance(each, kind)]


def _needed_if_enabled(config: Config) -> Iterator[Finding]:
    cluster = config.cluster
    examples = {
        "node_id": (cluster.node_id, "node-1"),
        "bind_addr": (cluster.bind_addr, "0.0.0.0:9700"),
        "advertise_addr": (cluster.advertise_addr, "10.99.0.1:9700"),
    }
    for name, (value, example) in examples.items():
        if cluster.enabled and not value:
            yield Finding(
                (f"cluster.{name}", "cluster.enabled"),
                f'is missing; a cluster needs it, such as {name}: "{example}"',
            )


def _timeouts(config: Config) -> Iterator[Finding]:
    raft = config.cluster.raft
    lease, heartbeat, election = "leader_lease", "heartbeat_timeout", "election_timeout"
    if raft.leader_lease >= raft.heartbeat_timeout:
        yield Finding(
            (f"cluster.raft.{lease}", f"cluster.raft.{heartbeat}"),
            f"{format_duration(raft.leader_lease)} is not shorter than {heartbeat}, "
            f"{format_duration(raft.heartbeat_timeout)}; a leader's lease has to end before "
            f"the others may elect a new one, so write a shorter {lease} or a longer {heartbeat}",
        )
    if raft.heartbeat_timeout > raft.election_timeout:
        yield Finding(
            (f"cluster.raft.{heartbeat}", f"cluster.raft.{election}"),
            f"{format_duration(raft.heartbeat_timeout)} is longer than {election}, "
            f"{format_duration(raft.election_timeout)}; write a shorter {heartbeat} or a "
            f"longer {election}",
        )


def _stop_budget(config: Config) -> Iterator[Finding]:
    raft = config.cluster.raft
    budget = round(raft.heartbeat_timeout - raft.leader_lease, 6)  # 0.35 - 0.15 < 0.2
    if config.services and raft.leader_lease < raft.heartbeat_timeout and budget < MIN_STOP_BUDGET:
        yield Finding(
            ("cluster.raft.leader_lease", "cluster.raft.heartbeat_timeout", "services"),
            f"leaves {format_duration(budget)} until heartbeat_timeout; services need at least "
            f"{format_duration(MIN_STOP_BUDGET)} to stop once the lease is lost, so write a "
            "shorter leader_lease or a longer heartbeat_timeout",
        )


def _service_names(config: Config) -> Iterator[Finding]:
    names = [service.name for service in config.services]
    for number, first in _repeated(enumerate(names)).items():
        yield Finding(
            (f"services[{number}].name",),
            f'"{names[number]}" is also the name of services[{first}]',
        )


def _peers(config: Config) -> Iterator[Finding]:
    cluster = config.cluster
    alike = _repeated(enumerate(peer.id for peer in cluster.peers))
    for number, peer in enumerate(cluster.peers):
        key = f"cluster.peers[{number}]"
        if number in alike:
            yield Finding(
                (f"{key}.id",),
                f'"{peer.id}" is also the id of peers[{alike[number]}]; every node has an '
                "id of its own",
            )
        if peer.id == cluster.node_id and peer.address != cluster.advertise_addr:
            yield Finding(
                (f"{key}.id", f"{key}.address", "cluster.node_id", "cluster.advertise_addr"),
                f'"{peer.id}" is this node\'s own id, but {peer.address} is not its '
                "advertise_addr; write the other node's id, or leave this peer out",
            )


def _tls(config: Config) -> Iterator[Finding]:
    if not config.cluster.tls_enabled:
        return
    cluster = config.cluster
    files = {
        "tls_cert_file": cluster.tls_cert_file,
        "tls_key_file": cluster.tls_key_file,
        "tls_ca_file": cluster.tls_ca_file,
    }
    unusable = {name: why for name, path in files.items() if (why := _why_unusable(path))}
    for name, why in unusable.items():
        yield Finding(
            (f"cluster.{name}",), f"{why}; tls_enabled needs a file that this user may read"
        )
    if not unusable:
        yield from _credentials(cluster)


def _credentials(cluster: ClusterConfig) -> Iterator[Finding]:
    """What is in the files: whether others would accept it, and nobody else may read the key."""
    from nefia.tls.credentials import load_credentials, tls_files

    try:
        load_credentials(tls_files(cluster), cluster.node_id)
    except TLSFailed as error:
        yield Finding((f"cluster.{error.details['key']}",), error.message)


def _why_unusable(path: Path | None) -> str | None:
    if path is None:
        return "is missing"
    if not os.path.isfile(path):
        return f"{path} is not a file"
    if not os.access(path, os.R_OK, effective_ids=True):
        return f"{path} is not readable"
    return None


def _admin_group(config: Config) -> Iterator[Finding]:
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
    from nefia.config.tunnel.wg_quick import FILE_NAME, read_hub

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
        hub = read_hub(path)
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


def _hub_settings(hub: Hub) -> Sentences:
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


def _default_route(hub: Hub) -> Sentences:
    if hub.table == "auto" and any(_is_everything(ip) for p in hub.peers for ip in p.allowed_ips):
        yield (
            "has a peer with AllowedIPs of prefix /0, by which wg-quick would send all traffic of "
            "this node through the tunnel, the cluster's too; write Table = off, or the networks "
            "behind that peer"
        )


def _faulty_peers(hub: Hub) -> Sentences:
    return hub.faulty_peers()


def _is_everything(network: Interface) -> bool:
    return network.network.prefixlen == 0


HUB_RULES: tuple[Callable[[Hub], Sentences], ...] = (
    _hub_settings,
    _default_route,
    _faulty_peers,
)


def _raft_inside(config: Config, hub: Hub) -> Sentences:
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


def _routed(hub: Hub) -> tuple[HubPeer, ...]:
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
    """Whether somebody else could decide what root runs."""
    from nefia.config.validation.ownership import MADE_BY_THE_DAEMON, deciding, why_others_decide

    for key, path in deciding(config):
        if why := why_others_decide(path, is_made_by_us=key in MADE_BY_THE_DAEMON):
            yield Finding((key,), f"{why}: whoever can change it decides what root runs")
    for place in os.get_exec_path() if config.services else ():
        if why := why_others_decide(Path(place)):
            sentence = f"{why}: it is in the PATH, in which root's programs are looked for"
            yield Finding(("services",), sentence)


def _accounts(config: Config) -> Iterator[Finding]:
    """Whether the users and groups that commands are to run as are there."""
    import grp
    import pwd

    for number, service in _of_kind(config, ProgramBase):
        for name, look_up in (("user", pwd.getpwnam), ("group", grp.getgrnam)):
            value = getattr(service, name)
            try:
                _ = value is None or look_up(value)
            except KeyError:
                sentence = f'"{value}" is not a {name} of this machine; create it, or write another'
                yield Finding((f"services[{number}].{name}",), sentence)


def _no_accounts(config: Config) -> Iterator[Finding]:
    for number, service in _of_kind(config, ProgramBase):
        for name in ("user", "group"):
            if getattr(service, name) is not None:
                sentence = "needs a daemon that runs as root; leave it out, or run the daemon so"
                yield Finding((f"services[{number}].{name}",), sentence)


CHECKS: tuple[Callable[[Config], Iterator[Finding]], ...] = (
    _needed_if_enabled,
    _timeouts,
    _stop_budget,
    _service_names,
    _peers,
    _tls,
    _admin_group,
    _tunnels,
    _addresses,
    _routes,
    _flows,
    _commands,
    _environments,
    _units,
    _one_reactor,
    _reactor_files,
    _rules,
)
AS_ROOT, AS_ANOTHER = (_accounts, _owners), (_no_accounts,)
