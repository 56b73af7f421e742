"""nftables in raw netlink: message builders, and a lease that the kernel enforces.

A lease is a table whose rules drop a service's packets unless an element is in a set. The element
has a timeout, the end of the lease, so the service falls silent even if every process is frozen.

Bare attribute numbers are those of linux/netfilter/nf_tables.h, each from an enum of its own: 2 in
the message of a set is NFTA_SET_NAME. Tests have nft itself read back what is built here.
"""

from __future__ import annotations

import errno
import re
import struct
from collections.abc import Iterable
from contextlib import closing
from functools import cache
from typing import Protocol

from nefia.guard.linux.netlink import (
    ACK,
    APPEND,
    CREATE,
    NETLINK_NETFILTER,
    Netlink,
    attribute,
    message,
)
from nefia.guard.linux.syscalls import boottime

NEVER = float("-inf")
MILLISECONDS = 1000
TICK_SECONDS = 0.01
"""The kernel's longest tick. Before Linux 6.12, a shorter timeout may mean "never"."""
LATE_SECONDS = 0.01
"""A renewal is repeated if its delay has prolonged the kernel's lease by more than this."""

INET, ARP = 1, 3
"""Families of tables."""
PREROUTING, INPUT, OUTPUT, POSTROUTING = 0, 1, 3, 4
"""Hooks of the family inet."""
ARP_OUTPUT = 1
RAW_PRIORITY = -300
META_INCOMING_LINK, META_OUTGOING_LINK, META_FAMILY, META_PROTOCOL = 4, 5, 15, 16
NETWORK_HEADER, TRANSPORT_HEADER = 1, 2
REGISTER = 1
TIMEOUT = struct.Struct(">Q")
"""The last bytes of the message from `Table.add_element`, in milliseconds."""

_SUBSYSTEM = 10
_BATCH_BEGIN, _BATCH_END = 16, 17
_NEW_TABLE, _GET_TABLE, _DELETE_TABLE = 0, 1, 2
_NEW_CHAIN, _NEW_RULE, _NEW_SET = 3, 6, 9
_DELETE_CHAIN = 5
_NEW_ELEMENT, _DELETE_ELEMENT = 12, 14
_ACCEPT, _DROP = 1, 0
_VERDICT_REGISTER = 0
_TIMEOUT_FLAG = 0x10
_INVERTED = 1
_EQUAL = 0
_GENERIC = struct.Struct(">BBH")
_NESTED = 0x8000
_ELEMENTS = 1000
"""The most elements in one message, since an attribute has at most 64 KiB."""


class Table:
    """Builds the messages for one table. They take effect as part of a `batch`."""

    def __init__(self, name: str, family: int = INET) -> None:
        self._family = family
        self._table = attribute(1, _text(name))

    def replace(self) -> bytes:
        """Create the table empty, whether or not it exists."""
        create = self._message(_NEW_TABLE, CREATE)
        return create + self.delete() + create

    def delete(self) -> bytes:
        return self._message(_DELETE_TABLE, 0)

    def exists(self, netlink: Netlink) -> bool:
        """Ask if the table exists. Raises OSError.

        Asking takes microseconds, whereas a batch that fails waits for RCU.
        """
        try:
            netlink.request(self._message(_GET_TABLE, 0))
        except FileNotFoundError:
            return False
        return True

    def add_set(self, name: str, key_type: int, key_bytes: int, set_id: int = 1) -> bytes:
        """Add a set whose elements time out. `set_id` must be unique within the batch."""
        key = number(4, key_type) + number(5, key_bytes)
        details = number(3, _TIMEOUT_FLAG) + key + number(10, set_id)
        return self._message(_NEW_SET, CREATE, attribute(2, _text(name)), details)

    def add_fixed_set(
        self, name: str, key_type: int, key_bytes: int, keys: Iterable[bytes], set_id: int
    ) -> bytes:
        """Add a set with these permanent elements."""
        named = attribute(2, _text(name))
        key = number(4, key_type) + number(5, key_bytes)
        elements = [nest(1, nest(1, attribute(1, each))) for each in keys]
        create = self._message(_NEW_SET, CREATE, named, key, number(10, set_id))
        return create + b"".join(
            self._message(_NEW_ELEMENT, CREATE, named, nest(3, *elements[at : at + _ELEMENTS]))
            for at in range(0, len(elements), _ELEMENTS)
        )

    def flush_set(self, name: str) -> bytes:
        return self._message(_DELETE_ELEMENT, 0, attribute(2, _text(name)))

    def add_element(self, name: str, key: bytes) -> bytes:
        """Add an element. The message ends with its `TIMEOUT`, which the caller fills in."""
        element = nest(1, nest(1, attribute(1, key)), attribute(4, TIMEOUT.pack(0)))
        return self._message(_NEW_ELEMENT, CREATE, attribute(2, _text(name)), nest(3, element))

    def add_chain(self, name: str, hook: int, priority: int, kind: str = "filter") -> bytes:
        hooked = nest(4, number(1, hook), number(2, priority))
        details = hooked + number(5, _ACCEPT) + attribute(7, _text(kind))
        return self._message(_NEW_CHAIN, CREATE, attribute(3, _text(name)), details)

    def delete_chain(self, name: str) -> bytes:
        """Delete a chain with its rules."""
        return self._message(_DELETE_CHAIN, 0, attribute(3, _text(name)))

    def add_rule(self, chain: str, *expressions: bytes) -> bytes:
        rule = attribute(2, _text(chain)) + nest(4, *expressions)
        return self._message(_NEW_RULE, CREATE | APPEND, rule)

    def _message(self, kind: int, flags: int, *attributes: bytes) -> bytes:
        header = _GENERIC.pack(self._family, 0, 0)
        return message(_SUBSYSTEM << 8 | kind, ACK | flags, header, self._table, *attributes)


def table_name(subject: str) -> str:
    """Return a table's name, without the characters that an interface may have but nft refuses."""
    return "nefia_" + re.sub(r"[^A-Za-z0-9_.-]", "_", subject)


BATCH_BEGIN, BATCH_END = (
    message(kind, 0, _GENERIC.pack(0, 0, _SUBSYSTEM)) for kind in (_BATCH_BEGIN, _BATCH_END)
)


def batch(*messages: bytes) -> bytes:
    """Combine messages into a batch, which the kernel performs atomically."""
    return BATCH_BEGIN + b"".join(messages) + BATCH_END


def delete_table(table: Table) -> None:
    """Remove a table that may not exist. Raises OSError."""
    try:
        netlink = Netlink(NETLINK_NETFILTER)
    except OSError:
        return  # A kernel without netfilter has no tables.
    with closing(netlink):
        if table.exists(netlink):
            netlink.request_gone(batch(table.delete()))


# Expressions, of which rules consist. They pass a value from one to the next in `REGISTER`.


def nest(kind: int, *attributes: bytes) -> bytes:
    return attribute(kind | _NESTED, b"".join(attributes))


def number(kind: int, value: int) -> bytes:
    return attribute(kind, struct.pack(">i", value))


def expression(name: str, *data: bytes) -> bytes:
    return nest(1, attribute(1, _text(name)), nest(2, *data))


def load_meta(key: int) -> bytes:
    return expression("meta", number(2, key), number(1, REGISTER))


def load_payload(header: int, offset: int, size: int) -> bytes:
    where = number(2, header) + number(3, offset) + number(4, size)
    return expression("payload", number(1, REGISTER), where)


def load_value(value: bytes) -> bytes:
    return expression("immediate", number(1, REGISTER), nest(2, attribute(1, value)))


def equals(value: bytes) -> bytes:
    return expression("cmp", number(1, REGISTER), number(2, _EQUAL), nest(3, attribute(1, value)))


def in_set(name: str, set_id: int = 1, flags: int = 0) -> bytes:
    where = attribute(1, _text(name)) + number(4, set_id)
    return expression("lookup", where, number(2, REGISTER), number(5, flags))


def not_in_set(name: str, set_id: int = 1) -> bytes:
    return in_set(name, set_id, _INVERTED)


def drop() -> bytes:
    verdict = nest(2, nest(2, number(1, _DROP)))
    return expression("immediate", number(1, _VERDICT_REGISTER), verdict)


def _text(name: str) -> bytes:
    return name.encode() + b"\0"


class Batches(Protocol):
    """The batches that a `Lease` sends. They are built in advance, so fencing allocates nothing."""

    make: bytes
    remove: bytes
    silence: bytes

    def renew(self, milliseconds: int) -> bytes | bytearray: ...


@cache
def _shared_socket() -> Netlink:
    """Return the socket of all leases. Closing one would block until deleted tables are freed."""
    return Netlink(NETLINK_NETFILTER)


def why_unusable() -> str:
    """Return why this process cannot use nftables, or ""."""
    try:
        Table("nefia").exists(_shared_socket())
    except OSError as error:
        return error.strerror or str(error)
    return ""


class Lease:
    """One service's lease in the kernel. Ends are seconds on CLOCK_BOOTTIME.

    Raises OSError where the kernel has no netfilter. A renewal costs about 10 us.
    """

    def __init__(self, messages: Batches) -> None:
        self._netlink = _shared_socket()
        self.messages = messages
        self._end = NEVER
        self.is_wanted = False
        """True from `make` until `remove`."""
        self.is_held = False
        """True if the last renewal reached the kernel."""

    def make(self) -> None:
        """Put the table in place of any other of that name, and apply the lease.

        Raises OSError where the kernel has no nftables, or does not allow it.
        """
        milliseconds = self._milliseconds_after(boottime())
        self._make_with(
            self.messages.renew(milliseconds) if milliseconds else self.messages.silence
        )
        self.is_wanted = True
        self._apply()

    def remove(self) -> None:
        """Take the table away, so that the service's packets are not filtered any more."""
        self.is_wanted = self.is_held = False
        self._netlink.request_gone(self.messages.remove)

    def renew(self, end: float) -> None:
        """Let packets pass until `end`. Before `make`, the end is only remembered."""
        self._end = end
        if self.is_wanted:
            self._apply()

    def silence(self) -> None:
        """End the lease now. Idempotent."""
        self._send(self.messages.silence)

    def _make_with(self, lease: bytes | bytearray) -> None:
        """Send the table and its lease as one batch: between two, the table would drop packets."""
        self._netlink.request(self.messages.make[: -len(BATCH_END)] + lease[len(BATCH_BEGIN) :])

    def _milliseconds_after(self, when: float) -> int:
        remaining = self._end - when
        return int(remaining * MILLISECONDS) if remaining > TICK_SECONDS else 0

    def _apply(self) -> None:
        """Send the lease's end to the kernel, and repeat a message that was late.

        The kernel counts a timeout from its arrival. So a repeat shortens it by an allowance, which
        begins at `LATE_SECONDS` and doubles until nothing is left of the lease.
        """
        allowance = 0.0
        while milliseconds := self._milliseconds_after(arrival := boottime() + allowance):
            self._send(self.messages.renew(milliseconds))
            if boottime() <= arrival + LATE_SECONDS:
                return
            allowance = 2 * allowance or LATE_SECONDS
        self.silence()

    def _send(self, content: bytes | bytearray) -> None:
        try:
            try:
                self._netlink.request(content)
            except OSError as error:
                if error.errno != errno.ENOENT or not self.is_wanted:
                    raise
                # Reloading a firewall usually begins with `flush ruleset`.
                self._make_with(content)
        except OSError:
            self.is_held = False
        else:
            self.is_held = True
