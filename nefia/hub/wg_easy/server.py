"""What either version of wg-easy knows, in nefia's terms. It has no client's private key."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from ipaddress import ip_network
from typing import Annotated, TypeAlias

from attrs import Factory, define, field
from msgspec import Meta

from nefia.api.hub import tunnels as api
from nefia.api.hub.access import Rule
from nefia.base.text import format_address, parse_address, printable, quoted
from nefia.config.tunnel.wg_quick import Interface, without_keys
from nefia.tls.tunnel_keys import public_key_of

Key: TypeAlias = Annotated[str, Meta(pattern=r"^[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=\Z")]
Port: TypeAlias = Annotated[int, Meta(ge=1, le=65_535)]
Mtu: TypeAlias = Annotated[int, Meta(ge=api.MIN_MTU, le=api.MAX_MTU)]
Keepalive: TypeAlias = Annotated[int, Meta(ge=0, le=65_535)]

_USUAL_HOOK = re.compile(
    r"ip6?tables (-t nat -[AD] POSTROUTING -s \S+ -o \S+ -j MASQUERADE"
    r"|-[AD] (INPUT -p udp -m udp --dport \S+|FORWARD -[io] wg0) -j ACCEPT)"
)
"""The commands of wg-easy's own hooks, which a gateway replaces."""
_BLOCKING = re.compile(r"\b(drop|reject|deny|blackhole|unreachable|prohibit)\b", re.IGNORECASE)
"""The words with which iptables, nft, ufw and ip block packets."""
_PLAIN_COMMAND = re.compile(
    r"(/\S+/)?(ip6?tables(-legacy|-nft)?|nft add|ip|tc|wg|sysctl|modprobe|echo|logger|true)( .*)?"
)
"""A command whose whole effect is in its words. A script or a loaded ruleset may block anything."""


@define
class Client:
    peer: api.ImportedPeer
    """It has wg-easy's name, and all the settings of the client's file."""
    limits: tuple[Rule, ...] | None = None
    """What wg-easy's firewall lets it reach, or None for everything."""
    notes: list[str] = Factory(list)
    """A clause about each thing that is not kept."""

    def disable(self, why: str) -> None:
        self.peer.disabled = True
        self.notes.append(f"it arrives disabled, since {why}")

    def expire_at(self, text: str | None) -> None:
        """As in JavaScript, a date without a time is midnight in UTC."""
        try:
            if text is not None:
                time = datetime.fromisoformat(text)
                seconds = time.replace(tzinfo=time.tzinfo or UTC).timestamp()
                self.peer.expires_at = max(int(seconds), 1)
        except ValueError:
            self.disable(f"its expiry {quoted(text or '')} is no ISO date")


@define(kw_only=True)
class Server:
    """Raises ValueError if its parts contradict each other."""

    private_key: str = field(repr=False)
    public_key: str
    addresses: list[Interface]
    host: str
    """What the clients dial, or "" if that is unknown."""
    port: int
    """The port that they dial. The hub listens there, since no Docker maps it to another."""
    mtu: int | None = None
    has_nat: bool = True
    defaults: api.ClientParams
    clients: list[Client] = field(repr=False)
    notes: list[str]
    """A sentence about each thing that is not kept."""
    has_firewall: bool = False
    """wg-easy limits its clients, also those that it gets later."""

    def __attrs_post_init__(self) -> None:
        if public_key_of(self.private_key) != self.public_key:
            raise ValueError("the server's private key does not belong to its public key")
        if self.host:
            parse_address(self.endpoint)
        peers = [each.peer for each in self.clients]
        keys = Counter(peer.public_key for peer in peers)
        if twice := [quoted(peer.name) for peer in peers if keys[peer.public_key] > 1]:
            raise ValueError(f"the client {twice[0]} has the public key of another")

    @property
    def endpoint(self) -> str:
        return self.host and format_address(self.host.strip("[]"), self.port)


def words(texts: Iterable[str]) -> list[str]:
    """wg-easy joins a list with commas, so one item may hold several."""
    return " ".join(texts).replace(",", " ").split()


def networks(texts: Iterable[str]) -> tuple[str, ...]:
    """Drop host bits, as wg and iptables do. Raises ValueError."""
    return tuple(dict.fromkeys(str(ip_network(each, strict=False)) for each in words(texts)))


def settings(
    routes: Iterable[str], dns: Iterable[str], mtu: int | None, keepalive: int
) -> api.ClientParams:
    """wg-easy's usual keepalive of 0 gives way to nefia's, for failovers. Raises ValueError."""
    servers = tuple(map(api.server_or_domain, words(dns)))
    return api.ClientParams(networks(routes), servers, mtu, keepalive or None)


def hook_notes(hooks: Mapping[str, str]) -> Iterator[str]:
    for name, text in hooks.items():
        if own := "; ".join(_own_commands(text)):
            yield f"The hook {name} is not run: {printable(without_keys(own), 1000)}"


def disable_if_blocking(clients: Iterable[Client], up_hooks: Iterable[str]) -> None:
    """Disable the clients if a hook may have kept them from something, since nefia runs none."""
    commands = [each for hook in up_hooks for each in _own_commands(hook)]
    if any(_BLOCKING.search(each) or not _PLAIN_COMMAND.fullmatch(each) for each in commands):
        for client in clients:
            client.disable("a hook may block a network; write access rules, and then enable it")


def _own_commands(hook: str) -> list[str]:
    commands = (" ".join(each.split()) for each in re.split(r"[;\n]|&&|\|\|?", hook))
    return [each for each in commands if each and not _USUAL_HOOK.fullmatch(each)]
