"""The kinds of service, with the keys of wireguard, address, command and hook."""

import re
from collections.abc import Container, Iterable
from itertools import pairwise
from os.path import basename
from pathlib import Path
from typing import Self, TypeAlias, get_args
lazy import ipaddress

from attrs import evolve, field, fields, frozen

from nefia.base.text import InvalidValue
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.data import WithData
from nefia.config.schema.grants import keys_key, queues_key
from nefia.config.schema.keys import (
    BOOLEAN,
    DIAL_ADDRESS,
    PATH,
    TEXT,
    Items,
    Kind,
    Scalar,
    Texts,
    described,
    duration,
    optional,
    setting,
    shown,
    whole_number,
)
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.reactor import MAX_ATTEMPTS, ReactorConfig
from nefia.config.schema.service_base import (
    ABSOLUTE_PATH,
    ARGUMENTS,
    ENV_FILE,
    LONGEST_SECONDS,
    Cron,
    finishes_jobs_key,
    kind_of,
)
from nefia.config.schema.service_base import ServiceBase as ServiceBase
from nefia.config.schema.systemd import SystemdConfig
lazy from nefia.base.timetable import checked_cron, zone_named

SHORTEST_KEEPALIVE = "1s"
LONGEST_KEEPALIVE = "18h"
MAX_INTERFACE_CHARACTERS = 127
"""The kernel's limit for an altname. An interface's main name has at most 15."""
MAX_ADDRESSES = 1000
MAX_ROUTES = 100
MAX_NAT_SOURCES = 16
MAX_ROUTE_NUMBER = 2**32 - 1
"""The largest metric, and the largest number of a routing table."""
MAIN_TABLE = 254
DEFAULT_ROUTE = "default"
UTC = "UTC"
CONNTRACK_PROGRAMS = {"conntrackd": "conntrackd", "nft": "nftables"}
"""The programs that `flows` needs, and their packages."""
STOP_SIGNALS = ("TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH")
IN_DIRECTORY = ("migrate", "before_start", "run", "ready", "check")
"""The keys of the commands that run in `directory`. They run only on the leader, whereas a standby
may not have the directory mounted."""

_INTERFACE = re.compile(rf"[!-.0-9;-~]{{1,{MAX_INTERFACE_CHARACTERS}}}")


def _interface(raw: Scalar) -> str:
    is_name = isinstance(raw, str) and _INTERFACE.fullmatch(raw) and raw not in (".", "..")
    if not is_name:
        raise InvalidValue(
            f"{shown(raw)} is not an interface's name; write 1 to {MAX_INTERFACE_CHARACTERS} "
            'characters without "/", ":" and spaces, such as "eth0"'
        )
    return str(raw)


def _ip(raw: Scalar) -> str:
    try:
        if isinstance(raw, str):
            return str(ipaddress.ip_address(raw))
    except ValueError:
        pass
    raise InvalidValue(f'{shown(raw)} is not an IP address; write one such as "192.0.2.10"')


def _ip_with_prefix(raw: Scalar) -> str:
    try:
        if isinstance(raw, str) and "/" in raw:
            return str(ipaddress.ip_interface(raw))
    except ValueError:
        pass
    raise InvalidValue(
        f'{shown(raw)} is not an IP address with its prefix; write one such as "192.0.2.10/24"'
    )


def _destination(raw: Scalar) -> str:
    try:
        if isinstance(raw, str) and "%" not in raw:
            return raw if raw == DEFAULT_ROUTE else str(ipaddress.ip_network(raw))
    except ValueError:
        pass
    raise InvalidValue(
        f"{shown(raw)} is not a network; write {DEFAULT_ROUTE}, or a network without host bits "
        'such as "203.0.113.0/24"'
    )


def _route_ip(raw: Scalar) -> str:
    if "%" in (ip := _ip(raw)):
        raise InvalidValue(
            f"{shown(raw)} has a zone; leave it out, since `interface` names the link"
        )
    return ip


def _stop_signal(raw: Scalar) -> str:
    name = raw.upper().removeprefix("SIG") if isinstance(raw, str) else ""
    if name not in STOP_SIGNALS:
        raise InvalidValue(f"{shown(raw)} is no stop signal; write {' or '.join(STOP_SIGNALS)}")
    return name


def _umask(raw: Scalar) -> str | None:
    """Digits are octal as for systemd, with or without quotes and leading zeros."""
    if raw == "":
        return None
    if not re.fullmatch(r"0?[0-7]{1,3}", str(raw)):
        raise InvalidValue(f'{shown(raw)} is not a umask; write octal digits, such as "0027"')
    return str(raw).zfill(4)


def _cron(raw: Scalar) -> str:
    try:
        return checked_cron(str(raw))
    except InvalidValue as error:
        raise InvalidValue(
            f"{shown(raw)} is not a schedule, since {error}; write the minute, hour, day, month "
            'and weekday as for cron, such as "30 4 * * *"'
        ) from None


def _zone(raw: Scalar) -> str:
    try:
        return UTC if raw == UTC else zone_named(str(raw)).key
    except InvalidValue as error:
        raise InvalidValue(
            f'{shown(raw)} cannot be used, since {error}; write one such as "Europe/Berlin"'
        ) from None


_INTERFACE_NAME = Kind("interface", _interface)
_IP = optional(Kind("IP address", _ip), absent=None)
_ROUTE_IP = optional(Kind("IP address", _route_ip), absent=None)
_IP_WITH_PREFIX = Kind("IP address", _ip_with_prefix)


@frozen(kw_only=True)
class WireguardConfig(ServiceBase):
    """A WireGuard tunnel from a wg-quick file, run by the kernel or by wireguard-go."""

    kind: str = kind_of("wireguard")
    config: Path = field(
        metadata=described(
            PATH,
            None,
            "The wg-quick file, which must be equal on all nodes. Its name gives the "
            "interface: `wg0.conf` is `wg0`.",
        )
    )
    source: str | tuple[str, ...] | None = setting(
        evolve(_IP, most=2),
        "",
        "The source address of the hub's packets: a virtual IP of an `address` service earlier "
        "in the list, or a list with one of each IP version. Peers behind NAT need it. Empty: the "
        "kernel chooses.",
    )
    endpoint: str | None = setting(
        optional(DIAL_ADDRESS, absent=None),
        "",
        "The `host:port` at which clients reach the hub. `nefia tunnel add` prints it as their "
        "`Endpoint`. Empty: the first `source` with the file's `ListenPort`.",
    )
    keepalive: float = setting(
        duration(SHORTEST_KEEPALIVE, LONGEST_KEEPALIVE),
        "25s",
        "The keepalive interval for every peer whose endpoint is known. A new leader sends the "
        "first at once, so that peers reconnect after a failover.",
    )
    gateway: bool = setting(
        BOOLEAN,
        False,
        "Let the peers reach other networks: forward what they send, and admit it through "
        "[firewalls](../guides/firewalls.md).",
    )
    nat: bool = setting(
        BOOLEAN,
        True,
        "Whether a gateway replaces the peers' source addresses with an address of the hub. "
        "Without NAT, other networks see each peer's own address, and need a route to it by a "
        "virtual IP.",
    )
    nat_source: str | tuple[str, ...] | None = setting(
        evolve(_IP, most=MAX_NAT_SOURCES),
        "",
        "The address from which a gateway with NAT sends: a virtual IP of an `address` service "
        "earlier in the list, or a list with one for each link and IP version. Each address "
        "applies to the traffic that leaves by its link. On other links, and if this is empty, the "
        "gateway sends from the leader's own address, and those connections end at a failover.",
    )
    replicate_connections: bool = setting(
        BOOLEAN,
        True,
        "Copy a gateway's [open connections](../guides/open-connections.md) to the standbys, so "
        "that they survive a failover. With NAT, this needs `nat_source`.",
    )

    @property
    def interface(self) -> str:
        return self.config.name.removesuffix(".conf")

    @property
    def created_interface(self) -> str:
        return self.interface

    @property
    def sources(self) -> tuple[str, ...]:
        return _as_tuple(self.source)

    @property
    def nat_sources(self) -> tuple[str, ...]:
        return _as_tuple(self.nat_source)

    @property
    def sends_from_node(self) -> bool:
        """True for a gateway that masquerades everything as the leader."""
        return self.gateway and self.nat and not self.nat_source

    @property
    def keeps_connections(self) -> bool:
        """True for a gateway whose open connections are copied to the standbys."""
        return self.gateway and self.replicate_connections and not self.sends_from_node


def _as_tuple(value: str | tuple[str, ...] | None) -> tuple[str, ...]:
    return (value,) if isinstance(value, str) else value or ()


@frozen(kw_only=True)
class RouteConfig:
    """A route that moves with the addresses of its service."""

    to: str = field(
        metadata=described(
            Kind("network", _destination), None, "The destination: `default`, or a network."
        )
    )
    via: str | None = setting(
        _ROUTE_IP, "", "The gateway. Empty: the destination is on the service's interface."
    )
    metric: int = setting(
        whole_number(0, MAX_ROUTE_NUMBER),
        0,
        "The route's metric. The kernel prefers the lower one.",
    )
    table: int = setting(
        whole_number(1, MAX_ROUTE_NUMBER), MAIN_TABLE, "The routing table; 254 is the main one."
    )
    src: str | None = setting(
        _ROUTE_IP,
        "",
        "The source address for this node's own packets on the route. Empty: the kernel chooses.",
    )

    @property
    def network(self) -> str:
        """The destination with its prefix. A default route takes its gateway's IP version."""
        if self.to != DEFAULT_ROUTE:
            return self.to
        return "::/0" if ":" in (self.via or self.src or "") else "0.0.0.0/0"


@frozen(kw_only=True)
class AddressConfig(ServiceBase):
    """Virtual IPs and their routes. They move with the leader, which announces them."""

    per_node = ("interface", "flows_interface")

    kind: str = kind_of("address")
    address: str = setting(
        optional(_IP_WITH_PREFIX, absent=""),
        "",
        "A virtual IP (VIP, floating IP) with its prefix, such as `192.0.2.10/24`. Required "
        "without `addresses`.",
    )
    addresses: tuple[str, ...] = field(
        default=(),
        metadata=described(
            Texts(_IP_WITH_PREFIX, MAX_ADDRESSES), "", "Several virtual IPs, which move together."
        ),
    )
    interface: str | None = setting(
        optional(_INTERFACE_NAME, absent=None),
        "",
        "The name or altname of the interface for the virtual IPs. It may differ between nodes. "
        "Empty: for each virtual IP, the interface on which the node has its own address in that "
        "network.",
    )
    routes: tuple[RouteConfig, ...] = field(
        default=(),
        metadata=described(
            Items(RouteConfig, MAX_ROUTES),
            "",
            "Routes that move with the virtual IPs. They are restored if they disappear.",
        ),
    )
    announce_interval: float = setting(
        duration("1s", "24h"),
        "10s",
        "How often the leader repeats its gratuitous ARP or neighbour advertisement, and probes "
        "for an address conflict.",
    )
    flows: bool = setting(
        BOOLEAN,
        False,
        "Replicate connection tracking, so that connections through this gateway survive a "
        "failover. It covers all of the machine's connections, whichever service sets it. "
        "Requires conntrackd and nftables on every node.",
    )
    flows_interface: str | None = setting(
        optional(_INTERFACE_NAME, absent=None),
        "",
        "The interface for replicating connection tracking. It carries multicast that is neither "
        "encrypted nor authenticated. Empty: the interface that has `advertise_addr`.",
    )

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """The virtual IPs from `address` and `addresses`, with their prefixes."""
        return (self.address, *self.addresses) if self.address else self.addresses

    @property
    def ips(self) -> list[str]:
        return [each.partition("/")[0].partition("%")[0] for each in self.all_addresses]

    @property
    def ip(self) -> str:
        """The first of `ips`."""
        return self.ips[0]

    def destinations(self, table: str, but: str) -> list[str]:
        routes = self.routes if self.interface != but else ()
        return [route.network for route in routes if str(route.table) == table]


def with_flows(services: Iterable[ServiceBase]) -> list[AddressConfig]:
    """Return the address services that have `flows: true`."""
    return [each for each in services if isinstance(each, AddressConfig) and each.flows]


@frozen(kw_only=True)
class ProgramBase(WithData):
    """The keys of the kinds that run the operator's own programs."""

    user: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The user that the service's commands run as, with its supplementary groups. Empty: the "
        "daemon's user.",
    )
    group: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The group that the service's commands run as. Empty: the user's primary group.",
    )
    umask: str | None = setting(
        Kind("octal digits", _umask),
        "",
        "The umask of the service's commands, apart from its checks. Empty: the guard's, which is "
        "`0077` under the shipped units.",
    )

    @property
    def account(self) -> tuple[str | None, str | None]:
        return self.user, self.group


ISOLATED_NEFIA = ("-E", "-P", "-m", "nefia")
"""With these words, Python runs nefia and imports nothing from PYTHONPATH or the directory."""


@frozen(kw_only=True)
class CommandConfig(ProgramBase):
    """A process that the leader keeps running, or runs at the times of its `schedule`."""

    is_in_development: bool = field(default=False, eq=False, repr=False)
    """This is no key. The loader sets it for the nodes of `nefia dev` (`config.confinement`)."""
    repeats_failures: bool = field(default=False, repr=False)
    """This is no key either. It says that `max_attempts` is written."""

    kind: str = kind_of("command")
    run: tuple[str, ...] = field(
        metadata=described(ARGUMENTS, None, "The program and its arguments.")
    )
    migrate: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "A command that must exit with 0 [once for each pushed version]"
            "(../guides/command-services.md#migrations) that changes the service, before that "
            "starts. It is not repeated for a rollback. Otherwise it is like `before_start`.",
        ),
    )
    migrate_timeout: float = setting(
        duration("10ms", "24h"), "10m", "The start has failed if `migrate` takes longer."
    )
    before_start: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "A command that must exit with 0 before each start of `run`. It has the "
            "same user, directory and variables, and is fenced in the same way.",
        ),
    )
    before_start_timeout: float = setting(
        duration("10ms", "24h"),
        "10m",
        "The start has failed if `before_start` takes longer. `start_timeout` begins after it.",
    )
    ready: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "A readiness check: a command that is repeated during the start until it exits with "
            "0. Unlike `check`, it does not run afterwards.",
        ),
    )
    directory: str | None = setting(
        optional(ABSOLUTE_PATH, absent=None),
        "",
        "The working directory of `migrate`, `before_start`, `run`, `ready` and `check`. A standby "
        "may not have it mounted, so it does not apply to `can_run`, and to `validate` only if "
        "`files` have it or a part of it. Empty: the guard's, which is `/` under systemd.",
    )
    env_file: str | None = setting(
        optional(ENV_FILE, absent=None),
        "",
        "A file of [`NAME=value` lines](../guides/command-services.md#environment) with variables "
        "for the service's commands and checks. `env` wins over it. It counts as one of `files`.",
    )
    stop_signal: str = setting(
        Kind(" or ".join(STOP_SIGNALS), _stop_signal),
        "TERM",
        "The signal that asks the program to stop, with or without `SIG`. The time after which it "
        "is killed stays the same.",
    )
    schedule: str | None = setting(
        optional(Kind("cron expression", _cron), absent=None),
        "",
        "Makes it a [scheduled job](../guides/scheduled-jobs.md): `run` starts at these times, "
        "such as `30 4 * * *`, and ends by itself. The service is then a worker.",
    )
    zone: str = setting(
        Kind("time zone", _zone), UTC, "The time zone of `schedule`, such as `Europe/Berlin`."
    )
    time_limit: float = setting(
        duration("1s", "720h"),
        "1h",
        "With `schedule`: an attempt that takes longer is stopped, and has failed.",
    )
    max_attempts: int = setting(
        whole_number(1, MAX_ATTEMPTS),
        3,
        "With `schedule`: how often a run may start. If you write this key, a run that fails is "
        "repeated until then. Otherwise only a run that was interrupted is.",
    )
    finishes_jobs: bool = finishes_jobs_key()
    queues: tuple[str, ...] = queues_key()
    keys: tuple[str, ...] = keys_key()

    def with_own_limits(self, written: Container[str]) -> Self:
        # Unlike a unit, a command cannot say how long its database needs to save. So one whose data
        # must last decides that itself, by ending. If it fails its check, it is killed at once.
        must_save = bool(self.data or self.shared_data) and "stop_timeout" not in written
        return evolve(
            self,
            own_stop_seconds=LONGEST_SECONDS if must_save else 0.0,
            repeats_failures="max_attempts" in written,
        )

    def directory_for(self, key: str) -> str | None:
        if key == "validate" and self.directory and self.has_files_in(self.directory):
            return self.directory
        return self.directory if key in IN_DIRECTORY else None

    @property
    def environment_file(self) -> str | None:
        return self.env_file

    def with_file_variables(self, variables: dict[str, str]) -> Self:
        return evolve(self, env=tuple((variables | dict(self.env)).items()), env_file=None)

    @property
    def is_worker(self) -> bool:
        return self.finishes_jobs or self.works_on_queue

    @property
    def cron(self) -> Cron | None:
        if not self.schedule:
            return None
        return Cron(self.schedule, self.zone, self.max_attempts, self.repeats_failures)

    @property
    def works_on_queue(self) -> bool:
        """True if its main process is `nefia queue work`, as that of a scheduled job is too."""
        return self.is_queue_worker or bool(self.schedule)

    @property
    def is_queue_worker(self) -> bool:
        """True if it runs `nefia queue work` directly. A wrapper may not pass SIGTERM on."""
        if ("queue", "work") not in pairwise(self.run):
            return False
        is_module = self.run[1:3] == ("-m", "nefia") or self.run[1:5] == ISOLATED_NEFIA
        return basename(self.run[0]) == "nefia" or is_module


@frozen(kw_only=True)
class HookConfig(ProgramBase):
    """Commands that run once when this node gains or loses leadership."""

    kind: str = kind_of("hook")
    on_promote: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "The command to run when this node becomes the leader. The service is ready when it "
            "exits with 0.",
        ),
    )
    on_demote: tuple[str, ...] = field(
        default=(),
        metadata=described(
            ARGUMENTS,
            "",
            "The command to run after this node has lost leadership. After a failover it can "
            "overlap with the next leader's `on_promote`.",
        ),
    )


ServiceConfig: TypeAlias = (
    WireguardConfig
    | AddressConfig
    | CommandConfig
    | HookConfig
    | SystemdConfig
    | ComposeConfig
    | ReactorConfig
    | PortalConfig
)
"""Every kind of service. mypy then asks for its case in `config.kinds`, `services.kinds` and
`guard.kinds.factory`, and nothing else tells the kinds apart."""

KINDS: dict[str, type[ServiceConfig]] = {
    fields(each).kind.default: each for each in get_args(ServiceConfig)
}
