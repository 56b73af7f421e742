"""nftables in raw netlink: builders for tables, rules and sets, and a few queries.

`commit` waits for every other program's commit. From Linux 4.18, queries never wait.

Bare attribute numbers are those of linux/netfilter/nf_tables.h, each from an enum of its own: 2 in
the message of a set is NFTA_SET_NAME. Tests have nft itself read back what is built here.
"""

import errno
import os
import re
import struct
import threading
from collections.abc import Iterable
from itertools import batched
from typing import NamedTuple

from nefia.linux.netlink import (
    APPEND,
    CREATE,
    DUMP,
    NETLINK_NETFILTER,
    Netlink,
    attribute,
    attributes_in,
    each_attribute,
    each_message,
    message,
)

INET, ARP, NETDEV = 1, 3, 5
"""Families of tables."""
PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING = 0, 1, 2, 3, 4
"""Hooks of the family inet."""
ARP_INPUT, ARP_OUTPUT = 0, 1
EGRESS = 1
"""The hook of the family netdev at which packets leave a link, from Linux 5.16."""
RAW_PRIORITY = -300
META_ETHER_TYPE = 1
META_MARK, META_INCOMING_LINK, META_OUTGOING_LINK, META_FAMILY, META_PROTOCOL = 3, 4, 5, 15, 16
NETWORK_HEADER, TRANSPORT_HEADER = 1, 2
EQUAL, UNEQUAL, LESS, AT_LEAST = 0, 1, 2, 5
REGISTER = 1
SECOND_FIELD = 9
"""The register that follows four bytes in `REGISTER`, such as a key's first field."""

_SUBSYSTEM = 10
_BATCH_BEGIN, _BATCH_END = 16, 17
_NEW_TABLE, _GET_TABLE, _DELETE_TABLE = 0, 1, 2
_NEW_CHAIN, _GET_CHAIN, _DELETE_CHAIN, _NEW_RULE, _GET_RULE, _NEW_SET = 3, 4, 5, 6, 7, 9
_NEW_ELEMENT, _GET_ELEMENT, _DELETE_ELEMENT, _GET_GENERATION = 12, 13, 14, 16
_ACCEPT, _DROP = 1, 0
_ADD, _UPDATE = 0, 1
_VERDICT_REGISTER = 0
_TIMEOUT_FLAG = 0x10
_OWNER_FLAG = 0x2
_INVERTED = 1
_GENERIC = struct.Struct(">BBH")
_NESTED = 0x8000
_ELEMENTS = 1000
"""The most elements in one message, since an attribute has at most 64 KiB."""

_of_thread = threading.local()


class Chain(NamedTuple):
    family: int
    table: str
    name: str


class Table:
    """One table. Its messages take effect by `commit`, and its queries raise OSError.

    If it `is_owned`, only the thread that has made it can change it, and `flush ruleset` spares it.
    It then goes with that thread's socket.
    """

    def __init__(self, name: str, family: int = INET, *, is_owned: bool = False) -> None:
        self.family = family
        self.is_owned = is_owned
        self._table = attribute(1, _text(name))

    # Messages.

    def replace(self) -> bytes:
        """Create the table empty, whether or not it exists."""
        flags = number(2, _OWNER_FLAG) if self.is_owned else b""
        ensure = self._message(_NEW_TABLE, CREATE)
        return ensure + self.delete() + self._message(_NEW_TABLE, CREATE, flags)

    def delete(self) -> bytes:
        return self._message(_DELETE_TABLE, 0)

    def add_set(self, name: str, key_type: int, key_bytes: int, *, expires: bool = False) -> bytes:
        """Add an empty set. If its elements expire, packets can add them too.

        That needs no flag `dynamic`, with which kernels before 5.4 may refuse a lookup.
        """
        flags = number(3, _TIMEOUT_FLAG if expires else 0)
        key = number(4, key_type) + number(5, key_bytes)
        # The kernel insists on an id, although the rules find their sets by name.
        return self._message(_NEW_SET, CREATE, attribute(2, _text(name)), flags, key, number(10, 1))

    def fill_set(self, name: str, keys: Iterable[bytes]) -> bytes:
        """Make these the only elements of a set."""
        named = attribute(2, _text(name))
        return self._message(_DELETE_ELEMENT, 0, named) + b"".join(
            self._message(_NEW_ELEMENT, CREATE, named, nest(3, *some))
            for some in batched(map(_element, keys), _ELEMENTS)
        )

    def add_chain(
        self, name: str, hook: int, priority: int, kind: str = "filter", *, link: str = ""
    ) -> bytes:
        """Add a chain with a hook. In the family netdev, that is the hook of one `link`."""
        device = attribute(3, os.fsencode(link) + b"\0") if link else b""
        hooked = nest(4, number(1, hook), number(2, priority), device)
        details = hooked + number(5, _ACCEPT) + attribute(7, _text(kind))
        return self._message(_NEW_CHAIN, CREATE, attribute(3, _text(name)), details)

    def add_regular_chain(self, name: str) -> bytes:
        """Add a chain without a hook, to which rules can jump."""
        return self._message(_NEW_CHAIN, CREATE, attribute(3, _text(name)))

    def delete_chain(self, name: str) -> bytes:
        """Delete a chain with its rules."""
        return self._message(_DELETE_CHAIN, 0, attribute(3, _text(name)))

    def add_rule(self, chain: str, *expressions: bytes) -> bytes:
        rule = attribute(2, _text(chain)) + nest(4, *expressions)
        return self._message(_NEW_RULE, CREATE | APPEND, rule)

    # Queries.

    def describe(self) -> bytes:
        """Return the table's flags and unique handle, or nothing if it does not exist."""
        tables = map(attributes_in, _query(self._message(_GET_TABLE, 0)))
        return b"".join(table[2] + table.get(4, b"") for table in tables)

    def rules(self, chain: str = "") -> list[bytes]:
        return _query(self._message(_GET_RULE, DUMP, attribute(2, _text(chain)) if chain else b""))

    def elements(self, name: str) -> list[dict[int, bytes]]:
        """Return the attributes of each element of a set."""
        parts = _query(self._message(_GET_ELEMENT, DUMP, attribute(2, _text(name))))
        lists = (attributes_in(part).get(3, b"") for part in parts)
        return [attributes_in(element) for each in lists for _, element in each_attribute(each)]

    def has_element(self, name: str, key: bytes) -> bool:
        named = attribute(2, _text(name))
        try:
            return bool(_query(self._message(_GET_ELEMENT, 0, named, nest(3, _element(key)))))
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
        # Before Linux 4.15, a set can only be listed as a whole.
        listing = _query(self._message(_GET_ELEMENT, DUMP, named))
        return any(attribute(1, key) in part for part in listing)

    def _message(self, kind: int, flags: int, *attributes: bytes) -> bytes:
        header = _GENERIC.pack(self.family, 0, 0)
        return message(_SUBSYSTEM << 8 | kind, flags, header, self._table, *attributes)


def table_name(subject: str) -> str:
    """Return a table's name, without the characters that an interface may have but nft refuses."""
    return "nefia_" + re.sub(r"[^A-Za-z0-9_.-]", "_", subject)


def batch(*messages: bytes) -> bytes:
    """Combine messages into a batch, which the kernel performs atomically."""
    header = _GENERIC.pack(0, 0, _SUBSYSTEM)
    return message(_BATCH_BEGIN, 0, header) + b"".join(messages) + message(_BATCH_END, 0, header)


def commit(*messages: bytes) -> None:
    """Change the ruleset. Raises OSError."""
    _socket().request(batch(*messages))


def count_rules(messages: bytes) -> int:
    kinds = [kind for kind, _, _ in each_message(messages, len(messages))]
    return kinds.count(_SUBSYSTEM << 8 | _NEW_RULE)


def generation() -> int:
    """Return a number that changes with each commit of any program. Raises OSError."""
    [answer] = _query(message(_SUBSYSTEM << 8 | _GET_GENERATION, 0, _GENERIC.pack(0, 0, 0)))
    return int.from_bytes(attributes_in(answer)[1])


def base_chains(hook: int, *, only_dropping: bool = False, only_nat: bool = False) -> list[Chain]:
    """Return the chains of all tables that have this hook's number. Raises OSError.

    `only_dropping` leaves out those whose policy is to accept, and `only_nat` those of other types.
    """
    found = []
    request = message(_SUBSYSTEM << 8 | _GET_CHAIN, DUMP, _GENERIC.pack(0, 0, 0))
    for answer in _socket().request(request):
        chain = attributes_in(answer[_GENERIC.size :])
        if only_dropping and chain.get(5) != _DROP.to_bytes(4):
            continue
        if only_nat and chain.get(7) != b"nat\0":
            continue
        if attributes_in(chain.get(4, b"")).get(1) == hook.to_bytes(4):
            names = (chain[each].rstrip(b"\0").decode(errors="replace") for each in (1, 3))
            found.append(Chain(answer[0], *names))
    return found


def delete_table(table: Table) -> None:
    """Remove a table that may not exist. Raises OSError."""
    try:
        _socket()
    except OSError:
        return  # A kernel without netfilter has no tables.
    if table.describe():  # Asking takes microseconds, whereas a batch that fails waits for RCU.
        _socket().request_gone(batch(table.delete()))


def why_unusable() -> str:
    """Return why this process cannot use nftables, or ""."""
    try:
        generation()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _query(request: bytes) -> list[bytes]:
    """Return the attributes of each object that is found."""
    try:
        return [answer[_GENERIC.size :] for answer in _socket().request(request)]
    except FileNotFoundError:
        return []


def _socket() -> Netlink:
    """Return this thread's socket. It stays open, since closing one waits like a commit."""
    if not hasattr(_of_thread, "socket"):
        _of_thread.socket = Netlink(NETLINK_NETFILTER)
    netlink: Netlink = _of_thread.socket
    return netlink


# Expressions, of which rules consist. They pass a value from one to the next in `REGISTER`.


def nest(kind: int, *attributes: bytes) -> bytes:
    return attribute(kind | _NESTED, b"".join(attributes))


def number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack(">i", value))


def expression(name: str, *data: bytes) -> bytes:
    return nest(1, attribute(1, _text(name)), nest(2, *data))


def load_meta(key: int, register: int = REGISTER) -> bytes:
    return expression("meta", number(2, key), number(1, register))


def load_payload(header: int, offset: int, size: int, register: int = REGISTER) -> bytes:
    where = number(2, header) + number(3, offset) + number(4, size)
    return expression("payload", number(1, register), where)


def load_value(value: bytes, register: int = REGISTER) -> bytes:
    return expression("immediate", number(1, register), nest(2, attribute(1, value)))


def mask(bits: bytes) -> bytes:
    where = number(1, REGISTER) + number(2, REGISTER) + number(3, len(bits))
    unflipped = nest(5, attribute(1, bytes(len(bits))))
    return expression("bitwise", where, nest(4, attribute(1, bits)), unflipped)


def compare(relation: int, value: bytes, register: int = REGISTER) -> bytes:
    return expression("cmp", number(1, register), number(2, relation), nest(3, attribute(1, value)))


def equals(value: bytes) -> bytes:
    return compare(EQUAL, value)


def is_family(family: int) -> bytes:
    return load_meta(META_FAMILY) + equals(bytes([family]))


def in_set(name: str, flags: int = 0) -> bytes:
    return expression("lookup", attribute(1, _text(name)), number(2, REGISTER), number(5, flags))


def not_in_set(name: str) -> bytes:
    return in_set(name, _INVERTED)


def add_to_set(name: str, milliseconds: int) -> bytes:
    """Add an element. One that exists keeps its expiry."""
    return _change_set(name, _ADD, milliseconds)


def update_in_set(name: str, milliseconds: int) -> bytes:
    return _change_set(name, _UPDATE, milliseconds)


def _change_set(name: str, operation: int, milliseconds: int) -> bytes:
    change = number(3, operation) + number(4, REGISTER) + attribute(6, milliseconds.to_bytes(8))
    return expression("dynset", attribute(1, _text(name)), change)


def accept() -> bytes:
    return _verdict(_ACCEPT)


def drop() -> bytes:
    return _verdict(_DROP)


def _verdict(code: int) -> bytes:
    return expression("immediate", number(1, _VERDICT_REGISTER), nest(2, nest(2, number(1, code))))


def _element(key: bytes) -> bytes:
    return nest(1, nest(1, attribute(1, key)))


def _text(name: str) -> bytes:
    return name.encode() + b"\0"
