"""Parses a tunnel's file, which has the format of wg-quick(8) and wg(8).

Messages name a line by its number and never quote it, since it may hold a secret key. Each message
is a predicate, such as "has too many peers", that the caller puts after the file's path.
"""

import re
import socket
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import TypeAlias

from attrs import define, evolve, field, frozen

from nefia.base.encodings import GARBLED, ZERO_WIDTH, NotText, decode_text
from nefia.base.secret_files import OversizedFile, read_file
from nefia.config.tunnel.hub_key import HubKeys
from nefia.config.tunnel.peer_names import former_name_in, name_in

MAX_FILE_BYTES = 8 * 1024 * 1024
MAX_PEERS = 10_000
MAX_LINES = 500_000
"""Blank lines do not count."""
MAX_HOOK_BYTES = 40 * 1024
"""The limit for all hooks together, since they are part of one message to the guard."""
MAX_PARSED_FILES = 4
"""This many parsed files are cached, so that a new hub need not parse thousands of peers."""

Interface: TypeAlias = IPv4Interface | IPv6Interface

FILE_NAME = re.compile(r"(?P<interface>[a-zA-Z0-9_=+.-]{1,15})\.conf")
"""Fifteen is the kernel's limit for the name of an interface."""
MOVED = "# Moved to the cluster:"
"""Precedes the key of a peer that `nefia tunnel import` has taken out of the file."""

_MOVED_KEY = re.compile(rf"^{MOVED} (\S+)", re.MULTILINE)
_HOOKS = ("preup", "postup", "predown", "postdown")
_OWN = ("privatekey", "listenport", "fwmark", "address", "dns", "mtu", "table", "saveconfig")
_PEER = ("publickey", "presharedkey", "allowedips", "endpoint", "persistentkeepalive")
_KNOWN = {"[interface]": (*_OWN, *_HOOKS), "[peer]": _PEER}
_AMNEZIA = re.compile(r"jc|jmin|jmax|[shi][1-5]")
_KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
"""Base64 of 32 bytes."""
_NO_KEY = "has a {name} that is not a key of 44 characters of base64"
_FORMS = {
    "privatekey": (_KEY, _NO_KEY),
    "presharedkey": (_KEY, _NO_KEY),
    "mtu": (re.compile(r"[0-9]{0,5}"), "has an MTU that is not a number"),
    "table": (re.compile(r"[\w.-]{0,64}", re.ASCII), "has a Table that is not a name or a number"),
    "fwmark": (
        re.compile(r"(?i)|off|[0-9]{1,10}|0x[0-9a-f]{1,8}"),
        "has a FwMark that is not a number",
    ),
}
_ENDPOINT = re.compile(r".+:[A-Za-z0-9-]+")
_WORD = re.compile("[a-z][a-z0-9]{0,19}")
"""The name of a setting that is safe to quote. Anything else may be a secret key."""
_LINE = re.compile(r"\S[^\n]*")
_ODD_SPACE = re.compile("[\u00a0\u2000-\u200a\u202f\u205f\u3000]")
"""Text from a web page has these, and joined files have a byte order mark in the middle."""
_RAW_BYTE = re.compile("[\udc80-\udcff]")
_DISABLED = "#[disabled]"
"""PiVPN puts this before each line of a disabled peer."""
_OLD_ADDRESSES = re.compile(
    rf"(?:{re.escape(_DISABLED)})?[#\s]*allowedips\s*=([^#]*)", re.IGNORECASE
)
_END_OF_PEER = re.compile(
    r"[#\s]*(?:end[\s_]|\[peer\]|publickey\s*=|allowedips\s*=)", re.IGNORECASE
)


@frozen(kw_only=True)
class WireguardPeer:
    """One [Peer] section. Keys are in base64, and "" means that a value is not set."""

    public_key: str
    name: str
    """From a comment, or else made up from the address or the key."""
    former_name: str = field(default="", eq=False)
    """Its name in version 0.1, which commands still accept."""
    allowed_ips: tuple[Interface, ...] = ()
    preshared_key: str = field(default="", repr=False)
    endpoint: str = ""
    """"host:port", where the host may be a name."""
    keepalive: str = ""
    """The interval in seconds."""
    second_key_line: int = field(default=0, eq=False)
    """The line at which its section gets another PublicKey, which replaces the first; or 0."""
    is_two_peers: bool = False
    """True if the replaced PublicKey has AllowedIPs of its own, as when a [Peer] line is missing.
    wg would give those networks to this peer, but nefia does not.
    """

    @cached_property
    def networks(self) -> frozenset[str]:
        """`allowed_ips`, as wg and ip show them."""
        return frozenset(map(network_text, self.allowed_ips))

    @property
    def error(self) -> str:
        """The reason why wg would refuse this peer, and all others in the same call; or ""."""
        if not _KEY.fullmatch(self.public_key):
            return "no PublicKey of 44 characters of base64"
        if not re.fullmatch("[0-9]{0,5}", self.keepalive) or int(self.keepalive or 0) > 65535:
            return "a PersistentKeepalive that is not from 0 to 65535"
        if self.endpoint and not _ENDPOINT.fullmatch(self.endpoint):
            return "an Endpoint that is not host:port"
        return ""


def network_text(ip: Interface) -> str:
    """Format a network as wg and ip do. libc writes IPv4-mapped addresses unlike Python."""
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    return f"{socket.inet_ntop(family, ip.network.network_address.packed)}/{ip.network.prefixlen}"


@frozen(kw_only=True)
class TunnelFile:
    """The settings in a tunnel's file. Hooks are lines of bash in which `%i` is the interface."""

    private_key: str = field(default="", repr=False)
    former_keys: tuple[str, ...] = field(default=(), repr=False)
    """The private keys that `private_key` has replaced (`hub_key`)."""
    listen_port: int | None = None
    fwmark: str = ""
    addresses: tuple[Interface, ...] = ()
    mtu: int | None = None
    table: str = "auto"
    """The routing table for the peers' networks: "auto", "off", a name or a number."""
    dns: tuple[str, ...] = ()
    """Name servers and search domains."""
    saves_config: bool = False
    pre_up: tuple[str, ...] = field(default=(), repr=False)
    post_up: tuple[str, ...] = field(default=(), repr=False)
    pre_down: tuple[str, ...] = field(default=(), repr=False)
    post_down: tuple[str, ...] = field(default=(), repr=False)
    peers: tuple[WireguardPeer, ...] = ()
    reserved: tuple[Interface, ...] = ()
    """The addresses of peers that are commented out. They may come back."""
    moved_keys: frozenset[str] = field(default=frozenset(), eq=False)
    """The peers that are marked as `MOVED`."""

    @property
    def hooks(self) -> tuple[str, ...]:
        return (*self.pre_up, *self.post_up, *self.pre_down, *self.post_down)

    def peer_errors(self) -> Iterator[str]:
        """Yield a message about the file for each faulty peer."""
        return (f"has a peer, {p.name}, with {p.error}" for p in self.peers if p.error)


def read_tunnel_file(path: Path) -> TunnelFile:
    """Read and parse a tunnel's file. Raises OSError, and ValueError with a message."""
    try:
        content = read_file(path, MAX_FILE_BYTES)
    except OversizedFile:
        raise ValueError(f"is longer than {MAX_FILE_BYTES} bytes") from None
    return parse_tunnel_bytes(content)


def parse_tunnel_bytes(content: bytes) -> TunnelFile:
    """Raises ValueError with a message."""
    # Comments and hooks may be in any encoding: wg ignores the former, and bash takes bytes.
    try:
        text = decode_text(content, "surrogateescape")
    except NotText:  # It is UTF-16 or UTF-32.
        text = decode_text(content, "replace")
    return parse_tunnel_file(text)


@lru_cache(maxsize=MAX_PARSED_FILES)
def parse_tunnel_file(text: str) -> TunnelFile:
    """Parse the text of a tunnel's file. Raises ValueError with a message."""
    reader = _Reader()
    for number, line, follows_blank in _lines(_normalized(text)):
        line = line if line.isascii() else _without_raw_bytes(line)
        try:
            reader.read(number, line, follows_blank)
        except ValueError as error:
            is_garbled = GARBLED in line.partition("#")[0]
            cause = "is not UTF-8 text" if is_garbled else error
            raise ValueError(f"{cause} (line {number})") from None
    own = reader.own
    hooks = {name: tuple(filter(None, own.values[name])) for name in _HOOKS}
    if sum([len(hook.encode()) for each in hooks.values() for hook in each]) > MAX_HOOK_BYTES:
        raise ValueError(f"has more than {MAX_HOOK_BYTES} bytes of hooks; move them into a script")
    return TunnelFile(
        private_key=own.last("privatekey"),
        former_keys=HubKeys.of(text.encode(errors="replace")).former,
        listen_port=int(own.last("listenport") or 0) or None,
        fwmark=own.last("fwmark"),
        addresses=tuple(own.networks),
        mtu=int(own.last("mtu") or 0) or None,
        table=own.last("table") or "auto",
        dns=tuple(_words(" ".join(own.values["dns"]))),
        saves_config=own.last("saveconfig").lower() == "true",
        pre_up=hooks["preup"],
        post_up=hooks["postup"],
        pre_down=hooks["predown"],
        post_down=hooks["postdown"],
        peers=_without_stolen_names([*map(_peer, reader.peers)]),
        reserved=tuple(reader.reserved),
        moved_keys=frozenset(_MOVED_KEY.findall(text)),
    )


def _normalized(text: str) -> str:
    """Undo what editors do invisibly. bash would take a non-breaking space for part of a word."""
    if "\n" not in text:
        text = text.replace("\r", "\n")
    return text if text.isascii() else ZERO_WIDTH.sub("", _ODD_SPACE.sub(" ", text))


def _without_raw_bytes(line: str) -> str:
    """Replace the bytes that are not UTF-8. A hook becomes ASCII that gives bash the same bytes."""
    name, _, hook = line.partition("=")
    if name.strip().lower() not in _HOOKS or not _RAW_BYTE.search(hook):
        return _RAW_BYTE.sub(GARBLED, line)
    quoted = re.sub(r"[\\']", r"\\\g<0>", hook.strip())
    escaped = _RAW_BYTE.sub(lambda found: f"\\x{ord(found[0]) & 0xFF:x}", quoted)
    return f"{name}= eval $'{escaped}'"


def _lines(text: str) -> Iterator[tuple[int, str, bool]]:
    """Yield the number and text of each non-blank line, and whether a blank line is above it."""
    number = 1
    position = 0
    for count, found in enumerate(_LINE.finditer(text)):
        if count == MAX_LINES:
            raise ValueError(f"has more than {MAX_LINES} lines")
        skipped = text.count("\n", position, found.start())
        number += skipped
        position = found.end()
        yield number, found[0].rstrip(), skipped > 1


@define
class _Section:
    values: defaultdict[str, list[str]] = field(factory=lambda: defaultdict(list))
    networks: list[Interface] = field(factory=list)
    """The values of Address, or of AllowedIPs."""
    comments_on_top: list[str] = field(factory=list)
    """The comments after the section's title and before its first setting."""
    comments_within: list[str] = field(factory=list)
    comments_above: list[str] = field(factory=list)
    next_to_title: list[str] = field(factory=list)
    """The comment behind the title, the line below it, and the line above it."""
    second_key_line: int = 0
    networks_before_keys: list[int] = field(factory=list)
    """For each PublicKey, how many of `networks` are above it."""

    def networks_of_last_key(self) -> list[Interface]:
        """Return the networks that belong to the section's last PublicKey.

        If a [Peer] line is missing, one section has the keys and the networks of two peers.
        """
        if not self.second_key_line:
            return self.networks
        counts = self.networks_before_keys
        are_networks_above_keys = counts[0] > 0
        first = counts[-2] if are_networks_above_keys else counts[-1]
        return self.networks[first:] or self.networks

    def add_comments(self, comments: list[str]) -> None:
        if self.values:
            self.comments_within.extend(comments)
        else:
            self.comments_on_top.extend(comments)

    def last(self, name: str) -> str:
        """Return a value as wg reads it: the last one counts, and spaces are ignored."""
        return "".join(next(reversed(self.values[name]), "").split())


class _Reader:
    """Parses a file line by line.

    Keys are case-insensitive. `#` begins a comment anywhere but in a hook, as in wireguard-tools
    since 2026.
    """

    def __init__(self) -> None:
        self.own = self._section = _Section()
        self.peers: list[_Section] = []
        self.reserved: list[Interface] = []
        self._title = ""
        self._comments: list[str] = []
        """The comments since the last setting. The next line decides their section."""
        self._is_trailing = False
        """True until a blank line follows the last setting."""
        self._last_line = ""

    def read(self, number: int, line: str, follows_blank: bool) -> None:
        """Parse one line. Raises ValueError with a message."""
        if "\0" in line:
            raise ValueError("is not a text file: it has a zero byte")
        text, sign, comment = line.partition("#")
        above = "" if follows_blank else self._last_line
        self._last_line = line
        if above.startswith("["):
            self._section.next_to_title.insert(1, line)
        if follows_blank and self._is_trailing:
            self._keep_comments()
        if not text:
            if follows_blank:
                self._is_trailing = False
            self._comment(line)
            return
        if text.startswith("["):
            self._begin("".join(text.lower().split()))
            self._section.next_to_title = [sign + comment, above]
        else:
            self._keep_comments()
            self._setting(text, line)
            if len({*self._section.values.get("publickey", ())}) > 1:
                self._section.second_key_line = self._section.second_key_line or number
        if sign:
            self._section.add_comments([comment])
        self._is_trailing = True

    def _keep_comments(self) -> None:
        self._section.add_comments(self._comments)
        self._comments = []

    def _comment(self, line: str) -> None:
        if old := _OLD_ADDRESSES.match(line):
            with suppress(ValueError):
                networks = map(ip_interface, _words(old[1]))
                self.reserved += [ip for ip in networks if ip.network.num_addresses == 1]
        if line.startswith(_DISABLED) or _END_OF_PEER.match(line):
            if self._section.values:  # Comments right below [Peer] name that peer, so they stay.
                self._comments = []
        else:
            self._comments.append(line)

    def _begin(self, title: str) -> None:
        if title not in _KNOWN:
            raise ValueError("has a section that is neither [Interface] nor [Peer]")
        self._title = title
        self._section = self.own if title == "[interface]" else _Section()
        if self._section is not self.own:
            if len(self.peers) == MAX_PEERS:
                raise ValueError(f"has too many peers; the limit is {MAX_PEERS}")
            self.peers.append(self._section)
        self._section.comments_above = self._comments
        self._comments = []

    def _setting(self, text: str, line: str) -> None:
        name, _, value = text.partition("=")
        name = name.strip().lower()
        if name not in _KNOWN.get(self._title, ()):
            raise ValueError(_unknown(name, self._title))
        value = (line.partition("=")[2] if name in _HOOKS else value).strip()
        self._section.values[name].append(value)
        if name in _FORMS:
            form, sentence = _FORMS[name]
            if not form.fullmatch(self._section.last(name)):
                raise ValueError(sentence.format(name=name))
        elif name == "publickey":
            self._section.networks_before_keys.append(len(self._section.networks))
        elif name == "listenport":
            _require_port(value)
        elif name in ("address", "allowedips"):
            self._section.networks += map(_network, _words(value))


def _unknown(name: str, title: str) -> str:
    if _AMNEZIA.fullmatch(name):
        return f'has "{name}", a setting of AmneziaWG, which WireGuard does not know'
    what = f'"{name}"' if _WORD.fullmatch(name) else "a line"
    if home := next((each for each, names in _KNOWN.items() if name in names), None):
        return f"has {what} outside {home.title()}, where it belongs"
    where = f"in {title}" if title else "before any section"
    return f"has {what} {where}, which neither wg nor wg-quick knows"


def _words(value: str) -> list[str]:
    return value.replace(",", " ").split()


def _network(word: str) -> Interface:
    with suppress(ValueError):
        if "%" not in word:
            return ip_interface(word)
    raise ValueError(f'has "{_shown(word)}", which is not an IP address or network')


def _require_port(value: str) -> None:
    if not re.fullmatch("[0-9]{1,5}", value) or not 1 <= int(value) <= 65535:
        raise ValueError(f'has "{_shown(value)}" for a ListenPort; write one from 1 to 65535')


def _shown(value: str) -> str:
    """Hide a value that might be a key on the wrong line."""
    return value if re.fullmatch(r"[0-9A-Fa-f:./]{1,43}|[ -~]{0,20}", value) else "..."


def is_name_server(word: str) -> bool:
    """wg-quick takes all other words of `DNS` for search domains."""
    return ":" in word or not word.strip("0123456789.")


def without_keys(text: str) -> str:
    return _KEY.sub("(key)", text)


def name_for(public_key: str, allowed_ips: tuple[Interface, ...] = ()) -> str:
    """Make up a name for an unnamed peer, from its first address or else its key."""
    mark = str(allowed_ips[0].ip)[-32:] if allowed_ips else public_key[:8]
    return "peer-" + re.sub("[^A-Za-z0-9.]+", "-", mark)


def _without_stolen_names(peers: list[WireguardPeer]) -> tuple[WireguardPeer, ...]:
    """Keep a name with the peer that had it in version 0.1, which understood fewer comments.

    Another peer whose comment now gives the same name keeps its own `former_name` instead.
    """
    taken = {peer.name for peer in peers if peer.name == peer.former_name}
    return tuple([evolve(p, name=p.former_name) if p.name in taken else p for p in peers])


def _peer(section: _Section) -> WireguardPeer:
    public_key = section.last("publickey")
    allowed_ips = tuple(section.networks_of_last_key())
    keepalive = section.last("persistentkeepalive")
    at_title = [*section.comments_on_top, *reversed(section.comments_above)]
    name = name_in(at_title) or name_in(section.comments_within)
    made_up = name_for(public_key, tuple(section.networks))
    return WireguardPeer(
        public_key=public_key,
        name=name or made_up,
        former_name=former_name_in(section.next_to_title) or made_up,
        allowed_ips=allowed_ips,
        preshared_key=section.last("presharedkey"),
        endpoint=section.last("endpoint"),
        keepalive="" if keepalive.lower() in ("off", "0") else keepalive,
        second_key_line=section.second_key_line,
        is_two_peers={*allowed_ips} != {*section.networks},
    )
