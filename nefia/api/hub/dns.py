"""The actions on the name server that a hub runs for its devices."""

import re
from ipaddress import IPv6Address, ip_address
from typing import Annotated, Self, TypeAlias

from msgspec import Meta, Struct, field

from nefia.api.action import Change, Read, ReadResult
from nefia.api.hub.access import checked_group, checked_name
from nefia.api.hub.tunnels import TunnelName
from nefia.api.losses import Accept
from nefia.base.errors import InvalidArgument
from nefia.base.text import quoted

DEFAULT_DOMAIN = "vpn.internal"

# The state enforces these too, so they may change only with a new feature level.
MAX_ADDRESSES = 4
MAX_FORWARDED_DOMAINS = 32
MAX_SERVER_NAMES = 500
MAX_GROUPS_WITHOUT = 100
MAX_NAME_CHARACTERS = 100

_LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")

Addresses: TypeAlias = Annotated[tuple[str, ...], Meta(max_length=MAX_ADDRESSES)]


def service_name(tunnel: str) -> str:
    """Return the name of a tunnel's name server among the services."""
    return f"{tunnel}:dns"  # No name in nefia.yaml has a colon.


def parse_name(text: str) -> str:
    """Return a host's name or a domain in its stored form. Raises InvalidArgument."""
    name = text.lower().removesuffix(".")
    labels = name.split(".")
    is_valid = text.isascii() and all(map(_LABEL.fullmatch, labels)) and not labels[-1].isdigit()
    if not is_valid or len(name) > MAX_NAME_CHARACTERS:
        raise InvalidArgument(
            f"{quoted(text)} is no DNS name",
            hint=f"write one like ad.example.com, in up to {MAX_NAME_CHARACTERS} characters",
        )
    return name


def parse_ip(text: str) -> str:
    """Return a host's address in its stored form. Raises InvalidArgument."""
    try:
        ip = ip_address(text)
    except ValueError:
        hint = "write one such as 10.99.0.53, without a port or a prefix"
        raise InvalidArgument(f"{quoted(text)} is no IP address", hint=hint) from None
    if isinstance(ip, IPv6Address) and ip.ipv4_mapped:
        return parse_ip(str(ip.ipv4_mapped))
    needs_scope = isinstance(ip, IPv6Address) and (ip.is_link_local or ip.scope_id)
    if ip.is_unspecified or ip.is_multicast or needs_scope:
        raise InvalidArgument(f"{quoted(text)} is not the address of one host for all nodes")
    return str(ip)


def _parse_ips(texts: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(parse_ip, texts)))


class DnsSettings(Struct):
    """What a hub's name server answers, and whom it asks for the rest."""

    address: str
    """The hub's address in the tunnel, which the devices' files name."""
    domain: str
    """The domain of the devices' names."""
    upstreams: tuple[str, ...]
    """The name servers that the hub asks."""
    forwards: dict[str, tuple[str, ...]]
    """The domains that have upstreams of their own."""
    names: dict[str, tuple[str, ...]]
    """The addresses of the servers that were given a name."""
    follows: dict[str, str] = {}
    """For each of those that is published, the name in the access policy that it follows."""
    without: tuple[str, ...] = ()
    """The groups whose new files do not name the hub."""


class HubDns(ReadResult):
    """The name server of one tunnel."""

    service: str
    """The name of the tunnel."""
    dns: DnsSettings | None
    """Null while it is off."""
    new_files: tuple[str, ...] = ()
    """The name servers and search domains that a new file has by default."""
    devices: int = 0
    """How many devices the tunnel has, without the removed ones."""
    files: int = 0
    """How many of those have a file that names the hub as a name server."""
    unknown_files: int = 0
    """How many more may have one: nefia has no record of their files' name servers."""
    closed_groups: tuple[str, ...] = ()
    """The groups that have access rules, but none for the hub's port 53."""
    error: str | None = None
    """Why it does not run on the leader, although it is on."""
    warnings: tuple[str, ...] = ()
    """What else keeps devices from getting answers."""


class DnsResult(Struct):
    """A tunnel's name server after a change."""

    hub: HubDns
    """As it is now."""
    changed: bool
    """False if it was so already."""


class DnsShow(Read[HubDns]):
    """Show a tunnel's name server, and how many files name it."""

    action = "tunnel_dns"

    service: TunnelName = ""


class DnsOn(Change[DnsResult]):
    """Let the hub answer its devices' DNS, and name it in new files (feature level 8). If it does
    already, change the given settings. Without any, name it in new files again."""

    action = "tunnel_dns_on"
    is_slow = True

    service: TunnelName = ""
    upstreams: Addresses = ()
    """The name servers that the hub asks. They are required the first time."""
    forwards: Annotated[dict[str, Addresses], Meta(max_length=MAX_FORWARDED_DOMAINS)] = field(
        default_factory=dict
    )
    """Upstreams for single domains. An empty list deletes those of a domain."""
    domain: str = ""
    """An unused domain for the devices' names. At first it is `vpn.internal`."""
    force: bool = False
    """Accept a new upstream that does not answer the leader, or a domain that an upstream knows.
    The given upstreams then need not resolve the internet's names, even if they once did."""
    without: Annotated[tuple[str, ...], Meta(max_length=MAX_GROUPS_WITHOUT)] | None = None
    """All groups that do without the hub's DNS (feature level 9). Their new files do not name the
    hub, whoever adds the device. The access rules still decide who may ask."""

    def check(self) -> Self:
        self.upstreams = _parse_ips(self.upstreams)
        self.forwards = {parse_name(name): _parse_ips(ips) for name, ips in self.forwards.items()}
        self.domain = self.domain and parse_name(self.domain)
        self.without = self.without and tuple(sorted({*map(checked_group, self.without)}))
        return self


class DnsName(Change[DnsResult]):
    """Give a server a name in the hub's DNS, or delete that name."""

    action = "tunnel_dns_name"
    is_slow = True

    name: str
    """A name without a dot is in the devices' domain."""
    addresses: Addresses = ()
    """The server's addresses. Without any, and without `follows`, the name is deleted."""
    service: TunnelName = ""
    follows: str = ""
    """Publish this name of the access policy: the server has its addresses, now and after each
    change (feature level 9)."""

    def check(self) -> Self:
        self.name = parse_name(self.name)
        self.addresses = _parse_ips(self.addresses)
        self.follows = self.follows and checked_name(self.follows)
        if self.addresses and self.follows:
            raise InvalidArgument("a name has its own addresses or follows the policy, not both")
        return self


class DnsOff(Change[DnsResult]):
    """Stop the hub's name server, and delete its settings. New files name its upstreams. Its losses
    are `devices_dns` if a file may name the hub, and `server_names` if a server has a name."""

    action = "tunnel_dns_off"

    service: TunnelName = ""
    accept: Accept = ()
