"""The keys that all services share, and the kinds wireguard, address, command and hook."""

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
MAX_WEIGHT = 253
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
CONNTRACK_PROGRAMS = {"conntrackd": "conntrackd", "nft": "nftables"}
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
            # The encoding rejects names that no resolver accepts, such as one with an empty label.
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
AUTO, RETRY, YIELD = "auto", "retry", "yield"


@frozen(kw_only=True)
class ServiceBase:
    """The keys that every kind of service has. Durations are in seconds."""

    name: str = field(
        metadata=described(name_of("a service"), None, "The service's name, unique in this file.")
    )
    start_timeout: float = setting(
        _STOP, "10s", "The start has failed if the service is not ready after this long."
    )
    stop_timeout: float = setting(
        _STOP, "10s", "How long a planned stop may take before the remaining processes are killed."
    )
    on_failure: str = setting(
        one_of(AUTO, RETRY, YIELD),
        AUTO,
        "What happens when the service fails. `retry` restarts it on this node, with backoff. "
        "`yield` makes the leader switch over to another node. `auto` switches over after three "
        "failures in a row, to each node once for each configuration, and then acts like `retry`.",
    )
    env: tuple[tuple[str, str], ...] = field(
        default=(),
        metadata=described(
            Pairs(TEXT, MAX_VARIABLES),
            "",
            "Environment variables for the service's commands and checks. From the daemon they "
            "inherit only `PATH`, `LANG`, `LC_ALL` and `TZ`.",
        ),
    )
    check: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "A health check: a command that exits with 0 while the service works. The service is "
            "ready when it first succeeds. Empty: the service is ready once it runs.",
        ),
    )
    check_tcp: str | None = setting(
        _TCP, "", "A health check that passes if this `host:port` accepts a TCP connection."
    )
    check_http: str | None = setting(
        _URL,
        "",
        "A health check that passes if a GET of this URL returns a status from 200 to 399.",
    )
    check_interval: float = setting(_STOP, "2s", "The pause between two health checks.")
    check_timeout: float = setting(
        _STOP, "2s", "A health check that takes longer than this has failed."
    )
    check_failures: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        3,
        "After this many failed health checks in a row, the service has failed and is killed.",
    )
    can_run: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "An eligibility check: a command that exits with 0 if this node could run the "
            "service. Every node runs it, with `check_interval` and `check_timeout`. A node "
            "where it fails leads only while no other node is eligible.",
        ),
    )
    can_run_tcp: str | None = setting(
        _TCP, "", "An eligibility check that passes if this `host:port` accepts a TCP connection."
    )
    can_run_http: str | None = setting(
        _URL,
        "",
        "An eligibility check that passes if a GET of this URL returns a status from 200 to 399.",
    )
    can_run_failures: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        3,
        "After this many failed eligibility checks in a row, the node is not eligible to lead. "
        "Before the first success, one failure is enough.",
    )
    can_run_successes: int = setting(
        whole_number(1, MAX_CHECK_FAILURES),
        1,
        "Once the eligibility checks count as failed, they must pass this many times in a row.",
    )
    can_run_weight: int = setting(
        whole_number(-MAX_WEIGHT, MAX_WEIGHT),
        0,
        "Unless it is 0, the eligibility checks change the node's `priority` and leave it "
        "eligible. A positive weight is added while they pass, and a negative one while they fail.",
    )

    @property
    def has_check(self) -> bool:
        return bool(self.check or self.check_tcp or self.check_http)

    @property
    def has_can_run(self) -> bool:
        return bool(self.can_run or self.can_run_tcp or self.can_run_http)


def kind_of(word: str) -> str:
    """Declare the key `kind`, which selects the service's class."""
    kind: str = variant(word, "The kind of service.")
    return kind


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
    source: str | None = setting(
        _IP,
        "",
        "The source address of the hub's packets: a virtual IP of an `address` service earlier "
        "in the list. Peers behind NAT need it. Empty: the kernel chooses.",
    )
    endpoint: str | None = setting(
        optional(DIAL_ADDRESS, absent=None),
        "",
        "The `host:port` at which clients reach the hub. `nefia tunnel add` prints it as their "
        "`Endpoint`. Empty: `source` with the file's `ListenPort`.",
    )
    keepalive: float = setting(
        duration(SHORTEST_KEEPALIVE, LONGEST_KEEPALIVE),
        "25s",
        "The keepalive interval for every peer whose endpoint is known. A new leader sends the "
        "first at once, so that peers reconnect after a failover.",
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
        """`all_addresses` without their prefixes, and without zones such as `%eth0`."""
        return [each.partition("/")[0].partition("%")[0] for each in self.all_addresses]

    @property
    def ip(self) -> str:
        """The first of `ips`."""
        return self.ips[0]


def with_flows(services: Iterable[ServiceBase]) -> list[AddressConfig]:
    """Return the address services that have `flows: true`."""
    return [each for each in services if isinstance(each, AddressConfig) and each.flows]


@frozen(kw_only=True)
class ProgramBase(ServiceBase):
    """The keys of the kinds that run the operator's own programs."""

    user: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The user that the service's commands run as, without supplementary groups. Empty: the "
        "daemon's user.",
    )
    group: str | None = setting(
        optional(TEXT, absent=None),
        "",
        "The group that the service's commands run as. Empty: the user's primary group.",
    )


@frozen(kw_only=True)
class CommandConfig(ProgramBase):
    """A long-running process, restarted with backoff while this node is the leader."""

    kind: str = kind_of("command")
    run: tuple[str, ...] = field(
        metadata=described(_ARGUMENTS, None, "The program and its arguments.")
    )
    ready: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "A readiness check: a command that is repeated during the start until it exits with "
            "0. Unlike `check`, it does not run afterwards.",
        ),
    )


@frozen(kw_only=True)
class HookConfig(ProgramBase):
    """Commands that run once when this node gains or loses leadership."""

    kind: str = kind_of("hook")
    on_promote: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "The command to run when this node becomes the leader. The service is ready when it "
            "exits with 0.",
        ),
    )
    on_demote: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _ARGUMENTS,
            "",
            "The command to run after this node has lost leadership. After a failover it can "
            "overlap with the next leader's `on_promote`.",
        ),
    )
