"""The actions on a tunnel's access rules."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_interface
from typing import Annotated, Self, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Change, Read, ReadResult
from nefia.api.values import Name
from nefia.base.errors import InvalidArgument
from nefia.base.text import PEER_NAME, quoted

# The state enforces these too, so they may change only with a new feature level.
MAX_RULES = 1_000
MAX_GROUP_RULES = 200
ANY, NONE, HUB, PEERS, INTERNET = "any", "none", "hub", "peers", "internet"
NAMED_TARGETS = (ANY, HUB, PEERS, INTERNET)
OF_GROUP = "group:"

_PORTS = re.compile(r"(?:([1-9][0-9]{0,4})(?:-([1-9][0-9]{0,4}))?/)?(tcp|udp)|(icmp)")
ALL_PORTS = 0, 65_535

Tunnel: TypeAlias = Annotated[
    str, Meta(description="The name of the tunnel. Optional if there is only one.")
]
Targets: TypeAlias = Annotated[tuple[str, ...], Meta(max_length=MAX_GROUP_RULES)]
Default: TypeAlias = Annotated[
    str,
    Meta(
        description="What peers without a group may reach: `any`, `none`, or `group:NAME` for "
        "the same as that group."
    ),
]


def named_group(text: str) -> str:
    """Return the NAME of `group:NAME`, or "" for any other target or default."""
    return text.removeprefix(OF_GROUP) if re.fullmatch(OF_GROUP + PEER_NAME, text) else ""


def parse_ports(text: str) -> tuple[str, int, int]:
    """Return the protocol, and the first and last port. Raises InvalidArgument."""
    if found := _PORTS.fullmatch(text):
        first, last = (int(found[1]), int(found[2] or found[1])) if found[1] else ALL_PORTS
        if first <= last <= ALL_PORTS[1]:
            return found[3] or found[4], first, last
    raise InvalidArgument(
        'Ports are written as "443/tcp", "8000-8100/udp", "tcp", "udp" or "icmp".'
    )


def _ports(text: str) -> str:
    """Return ports as they are stored. Raises InvalidArgument, which names the value."""
    with suppress(InvalidArgument):
        parse_ports(text.lower())
        return text.lower()
    hint = "write 443/tcp, 8000-8100/udp, tcp, udp or icmp"
    if not all(0 < int(each) <= ALL_PORTS[1] for each in re.findall("[0-9]{1,9}", text)):
        cause = f"is out of range: ports go from 1 to {ALL_PORTS[1]}"
    elif _PORTS.fullmatch(text.lower()):
        cause = "ends before it begins"
    elif _PORTS.fullmatch(f"{text}/tcp"):
        cause, hint = "names no protocol", f"write {text}/tcp or {text}/udp"
    elif "," in text:
        cause, hint = "is a list", "give each port separately, as in --port 80/tcp --port 443/tcp"
    else:
        cause = "is not a port with its protocol"
    raise InvalidArgument(f"{quoted(text)} {cause}", hint=hint)


def check_default(text: str) -> None:
    if text not in (ANY, NONE) and not named_group(text):
        raise InvalidArgument('The default is "any", "none" or "group:NAME".')


def _target(text: str) -> str:
    if text in NAMED_TARGETS or named_group(text):
        return text
    try:
        given = ip_interface(text.replace("%", " "))  # This refuses a scope.
    except ValueError:
        hint = "give an address, a network, hub, peers, group:NAME, internet or any"
        raise InvalidArgument(f"{quoted(text)} is not a valid target", hint=hint) from None
    if given.ip != given.network.network_address:
        hint = f"give {given.network} for the network, or {given.ip} for that host"
        raise InvalidArgument(f"{quoted(text)} has host bits", hint=hint)
    return str(given.network)


class Rule(Struct, frozen=True):
    """Something to which a peer may open connections."""

    to: str
    """A network, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    ports: str | None = None
    """Such as `443/tcp`, `8000-8100/udp`, `tcp` or `icmp`. Null means all protocols."""


def described(rules: Iterable[Rule]) -> str:
    """Return what these rules open, such as `10.1.0.0/16 (22/tcp, icmp), hub`."""
    ports: dict[str, list[str | None]] = {}
    for rule in rules:
        ports.setdefault(rule.to, []).append(rule.ports)
    parts = (
        to if None in some else f"{to} ({', '.join(filter(None, some))})"
        for to, some in ports.items()
    )
    return ", ".join(parts) or "nothing"


class GroupAccess(Struct):
    """A group that has rules or peers."""

    group: str
    """Its name."""
    peers: int
    """The number of its peers that are not removed."""
    rules: tuple[Rule, ...]
    """What they may reach. Without any, they reach nothing."""


class AccessRules(ReadResult):
    """A tunnel's access rules."""

    service: str
    """The name of the tunnel."""
    default: str | None
    """What peers without a group may reach: `any`, `none` or `group:NAME`. Null if access is not
    restricted at all."""
    ungrouped_peers: int
    """The number of peers without a group that are not removed, with those of the tunnel's file."""
    groups: list[GroupAccess]
    """The groups, sorted by name."""


class AccessResult(Struct):
    """A tunnel's access rules after a change."""

    access: AccessRules
    """The rules as they are now."""
    changed: bool
    """False if they were so already."""
    in_effect: bool
    """If false, the change is committed, but the hub is down or has not applied it yet."""


class AccessShow(Read[AccessRules]):
    """Return a tunnel's access rules."""

    action = "tunnel_access"

    service: Tunnel = ""


class _OnRules(Change[AccessResult]):
    group: Name
    """The group of peers that the rules are for."""
    to: Targets = ()
    """Addresses and networks, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    ports: Targets = ()
    """Such as `443/tcp`, `8000-8100/udp`, `tcp` or `icmp`."""
    service: Tunnel = ""

    def check(self) -> Self:
        self.to = tuple(map(_target, self.to))
        self.ports = tuple(map(_ports, self.ports))
        return self


class AccessAllow(_OnRules):
    """Add a rule for each target and port. Without `ports`, they open all protocols. The first
    rule restricts all peers of the tunnel, and needs `default` if some have no group."""

    action = "tunnel_access_allow"

    to: Annotated[tuple[str, ...], Meta(min_length=1, max_length=MAX_GROUP_RULES)]
    """Addresses and networks, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    default: Default = ""

    def check(self) -> Self:
        check_default(self.default or NONE)
        return super().check()


class AccessRevoke(_OnRules):
    """Remove a group's rules: those with these targets and ports, or else all. This also cuts open
    connections. It is refused if a target or port has no such rule."""

    action = "tunnel_access_revoke"


class AccessSetDefault(Change[AccessResult]):
    """Set what peers without a group may reach. Like a first rule, it restricts all peers."""

    action = "tunnel_access_default"

    default: Default
    service: Tunnel = ""

    def check(self) -> Self:
        check_default(self.default)
        return self


class AccessOff(Change[AccessResult]):
    """Delete a tunnel's rules and its default, so that all its peers reach everything again."""

    action = "tunnel_access_off"

    service: Tunnel = ""
