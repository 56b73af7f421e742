"""The leader's services in nefia.yaml: one class for each kind but the Reactor (SPEC 9)."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from attrs import field, frozen

from nefia.base.text import InvalidValue
from nefia.config.schema.keys import (
    BOOLEAN,
    DIAL_ADDRESS,
    PATH,
    TEXT,
    Items,
    Kind,
    Pairs,
    Scalar,
    Texts,
    described,
    duration,
    name_of,
    one_of,
    optional,
    setting,
    shown,
    variant,
    whole_number,
)

MAX_ARGUMENTS = 100
MAX_VARIABLES = 100
SHORTEST = "10ms"
LONGEST = "10m"
MAX_CHECK_FAILURES = 100
SHORTEST_KEEPALIVE = "1s"
LONGEST_KEEPALIVE = "18h"
MAX_INTERFACE_CHARACTERS = 127
"""The kernel's limit for an altname. An interface's main name has at most 15."""
MAX_ADDRESSES = 1000
MAX_ROUTES = 100
MAX_ROUTE_NUMBER = 2**32 - 1
"""The largest metric, and the largest number of a routing table."""
MAIN_TABLE = 254
DEFAULT_ROUTE = "default"
SET_BY_NEFIA = frozenset(
    f"NEFIA_{name}" for name in ("NODE_ID", "CLUSTER_ID", "ROLE", "TERM", "REASON", "SERVICE_RUN")
)
"""The variables that `env` cannot set."""
FLOWS_NEED = {"conntrackd": "conntrackd", "nft": "nftables"}
"""The programs that `flows` needs, and their packages."""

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
    import ipaddress

    try:
        if isinstance(raw, str):
            return str(ipaddress.ip_address(raw))
    except ValueError:
        pass
    raise InvalidValue(f'{shown(raw)} is not an IP address; write one such as "192.0.2.10"')


def _ip_with_prefix(raw: Scalar) -> str:
    import ipaddress

    try:
        if isinstance(raw, str) and "/" in raw:
            return str(ipaddress.ip_interface(raw))
    except ValueError:
        pass
    raise InvalidValue(
        f'{shown(raw)} is not an IP address with its prefix; write one such as "192.0.2.10/24"'
    )


def _destination(raw: Scalar) -> str:
    import ipaddress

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


def _url(raw: Scalar) -> str:
    from urllib.parse import urlsplit

    try:
        if isinstance(raw, str) and re.fullmatch(r"https?://[!-~]+", raw):
            parts = urlsplit(raw)
            # Encoding refuses what no resolver takes, such as an empty label.
            if (parts.hostname or "").encode("idna") and parts.port != 0 and parts.username is None:
                return raw
    except ValueError:
        pass
    raise InvalidValue(
        f"{shown(raw)} is not an HTTP URL; write one in ASCII, without spaces and without a user, "
        'such as "http://192.0.2.10/health"'
    )


_INTERFACE_NAME = Kind("interface", _interface)
_IP = optional(Kind("IP address", _ip), absent=None)
_ROUTE_IP = optional(Kind("IP address", _route_ip), absent=None)
_IP_WITH_PREFIX = Kind("IP address", _ip_with_prefix)
_TCP = optional(DIAL_ADDRESS, absent=None)
_URL = optional(Kind("URL", _url), absent=None)
_STOP = duration(SHORTEST, LONGEST)
_ARGUMENTS = Texts(TEXT, MAX_ARGUMENTS)
RETRY, YIELD = "retry", "yield"


@frozen(kw_only=True)
class ServiceBase:
    """What all kinds have. Durations in seconds."""

    name: str = field(
        metadata=described(name_of("a service"), None, "Unique among the services of this node.")
    )
    start_timeout: float = setting(
        _STOP, "10s", "A service that is not ready after so long has failed to start."
    )
    stop_timeout: float = setting(
        _STOP, "10s", "How long a planned stop may take before what is left is killed."
    )
    on_failure: str = setting(
        one_of(RETRY, YIELD),
        RETRY,
        "What happens when it fails: it is started again with back-off, or the leader hands over "
        "to a node where it may work.",
    )
    env: tuple[tuple[str, str], ...] = field(
        default=(),
        metadata=described(
            Pairs(TEXT, MAX_VARIABLES),
            "",
            "Environment variables for all that this service runs, its checks included. Of the "
            "daemon's own, commands inherit only `PATH`, `LANG`, `LC_ALL` and `TZ`.",
        ),
    )
    check: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "A command that exits with 0 while the service works. At the start it is repeated "
            "until it does: the service is ready then. Empty: it is ready once it runs.",
        ),
    )
    check_tcp: str | None = setting(
        _TCP, "", "A check without a command: this `host:port` accepts a TCP connection."
    )
    check_http: str | None = setting(
        _URL, "", "A check without a command: this URL answers a GET with a status of 200 to 399."
    )
    check_interval: float = setting(_STOP, "2s", "From the end of one check to the next.")
    check_timeout: float = setting(_STOP, "2s", "A check that takes longer has failed.")
    check_failures: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        3,
        "So many failed checks in a row are a failure of the service: it is killed.",
    )
    can_run: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "A command that exits with 0 where the service could run. Every node repeats it, as "
            "often as `check` and within its time; a node where it fails leads only while no "
            "other can.",
        ),
    )
    can_run_tcp: str | None = setting(_TCP, "", "Like `check_tcp`, but for `can_run`.")
    can_run_http: str | None = setting(_URL, "", "Like `check_http`, but for `can_run`.")
    can_run_failures: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        3,
        "So many failures of `can_run` in a row make a node unfit. Until its first success, one "
        "failure does.",
    )

    @property
    def has_check(self) -> bool:
        return bool(self.check or self.check_tcp or self.check_http)

    @property
    def has_can_run(self) -> bool:
        return bool(self.can_run or self.can_run_tcp or self.can_run_http)


def kind_of(word: str) -> str:
    """The field `kind`: in the file it names the class, so that it can have no other value."""
    kind: str = variant(word, "What kind of service this is.")
    return kind


@frozen(kw_only=True)
class WireguardConfig(ServiceBase):
    """A tunnel from a file of wg-quick, by WireGuard in the kernel or of wireguard-go."""

    kind: str = kind_of("wireguard")
    config: Path = field(
        metadata=described(
            PATH, None, "wg-quick's file, the same on every node; it names the interface."
        )
    )
    source: str | None = setting(
        _IP,
        "",
        "The address from which the hub's packets leave: that of an `address` service that stands "
        "before. Peers behind NAT need it. Empty: as the kernel routes.",
    )
    endpoint: str | None = setting(
        optional(DIAL_ADDRESS, absent=None),
        "",
        "Where clients reach the hub, as `host:port`: the `Endpoint` in what `nefia tunnel add` "
        "prints. Empty: `source` with the file's `ListenPort`.",
    )
    keepalive: float = setting(
        duration(SHORTEST_KEEPALIVE, LONGEST_KEEPALIVE),
        "25s",
        "A new leader sends to every peer whose endpoint is known so often, beginning at once: "
        "that is how they find it.",
    )

    @property
    def interface(self) -> str:
        return self.config.name.removesuffix(".conf")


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
        "Of two routes to one destination, the kernel uses the one with the lower metric.",
    )
    table: int = setting(
        whole_number(1, MAX_ROUTE_NUMBER), MAIN_TABLE, "The routing table; 254 is the main one."
    )
    src: str | None = setting(
        _ROUTE_IP,
        "",
        "The source address of this node's own packets on the route. Empty: the kernel's.",
    )

    @property
    def network(self) -> str:
        """The destination with its prefix. A default route has its gateway's IP version."""
        if self.to != DEFAULT_ROUTE:
            return self.to
        return "::/0" if ":" in (self.via or self.src or "") else "0.0.0.0/0"


@frozen(kw_only=True)
class AddressConfig(ServiceBase):
    """Virtual IPs and their routes: they move with the leader, which announces them."""

    kind: str = kind_of("address")
    address: str = setting(
        optional(_IP_WITH_PREFIX, absent=""),
        "",
        "A virtual IP with its prefix, such as `192.0.2.10/24`. Needed without `addresses`.",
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
        "The name or altname of the interface that gets them; it may differ between nodes. Empty: "
        "for each address, the interface on which the node has its own address in that network.",
    )
    routes: tuple[RouteConfig, ...] = field(
        default=(),
        metadata=described(
            Items(RouteConfig, MAX_ROUTES),
            "",
            "Routes that move with the addresses, and are put back when they disappear.",
        ),
    )
    announce_interval: float = setting(
        duration("1s", "24h"),
        "10s",
        "How often the leader announces the addresses again, and probes for other owners.",
    )
    flows: bool = setting(
        BOOLEAN,
        False,
        "Connections through this gateway survive a failover: all of them, whichever address says "
        "so. It needs conntrackd and nftables on every node.",
    )
    flows_interface: str | None = setting(
        optional(_INTERFACE_NAME, absent=None),
        "",
        "Where the nodes tell each other of connections, by multicast that is neither encrypted "
        "nor authenticated. Empty: the interface that has `advertise_addr`.",
    )

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """Those of `address` and `addresses`, with their prefixes."""
        return (self.address, *self.addresses) if self.address else self.addresses

    @property
    def ips(self) -> list[str]:
        """`all_addresses` without their prefixes, and without zones such as `%eth0`."""
        return [each.partition("/")[0].partition("%")[0] for each in self.all_addresses]

    @property
    def ip(self) -> str:
        """The first of `ips`."""
        return self.ips[0]


def with_flows(services: Iterable[ServiceBase]) -> list[AddressConfig]:
    """The addresses that say `flows: true`."""
    return [each for each in services if isinstance(each, AddressConfig) and each.flows]


@frozen(kw_only=True)
class ProgramBase(ServiceBase):
    """What the kinds have that run programs of the operator's."""

    user: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The user that its commands run as, without supplementary groups. Empty: the daemon's.",
    )
    group: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The group that its commands run as. Empty: the user's.",
    )


@frozen(kw_only=True)
class CommandConfig(ProgramBase):
    """A long-running child, started again with back-off while this node leads."""

    kind: str = kind_of("command")
    run: tuple[str, ...] = field(
        metadata=described(_ARGUMENTS, None, "The program and its arguments.")
    )
    ready: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "A command that is repeated at the start until it exits with 0: the service is ready "
            "then. Unlike `check`, it is not repeated afterwards.",
        ),
    )


@frozen(kw_only=True)
class HookConfig(ProgramBase):
    """One-shot commands at the beginning and the end of leadership."""

    kind: str = kind_of("hook")
    on_promote: tuple[str, ...] = field(
        default=(),
        metadata=described(_ARGUMENTS, "", "Run when this node begins to lead; ready at exit 0."),
    )
    on_demote: tuple[str, ...] = field(
        default=(), metadata=described(_ARGUMENTS, "", "Run when it has ceased to lead.")
    )
