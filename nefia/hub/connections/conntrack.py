"""Reads and writes the kernel's connection tracking, through ctnetlink.

This uses neither conntrackd, which sends its entries itself and unauthenticated, nor the program
conntrack or its library. A takeover has to insert tens of thousands of entries in a fraction of a
second, so a standby builds their messages in advance, and only has to send them.

The numbers are those of linux/netfilter/nfnetlink_conntrack.h. The kernel's side is
net/netfilter/nf_conntrack_netlink.c.
"""

import errno
import os
import socket
import struct
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from itertools import batched
from pathlib import Path as FilePath
from typing import NamedTuple

from nefia.hub.connections.connection import (
    ASSURED,
    CLOSE_WAIT,
    ESTABLISHED,
    IPV4_PATH_BYTES,
    SEEN_REPLY,
    SYN_RECEIVED,
    Connection,
    Path,
    destination_of,
    source_of,
)
from nefia.linux.netlink import (
    CREATE,
    DUMP,
    MAX_ANSWER_BYTES,
    NETLINK_NETFILTER,
    attribute,
    attributes_in,
    each_message,
    message,
)
from nefia.linux.nftables import nest

SYSCTLS = FilePath("/proc/sys/net/netfilter")
BUFFER_BYTES = 8 * 1024 * 1024
"""The size of a socket's buffer, which holds about 13,000 events."""
MESSAGES_AT_ONCE = 512
"""The kernel takes about 2 ms for so many. After each call the thread has to wait for the
interpreter, which is busy during a takeover, so small batches would mostly wait."""
MESSAGES_WITH_SMALL_BUFFERS = 64
"""The refusals of so many, or of their replacements, fit into a buffer of the default size."""
MAX_REPLACEMENTS = 3
"""How often an entry that is in the way is deleted. Each packet of its connection makes another."""

# Types of messages.
_NEW = 0x100
_GET = 0x101
_DELETE = 0x102
_ERROR = 2
_DONE = 3

# Netlink's flags and socket options.
_EXCLUSIVE = 0x200
_NESTED = 0x8000
_ALL_EVENTS = 0b111
_SO_SNDBUFFORCE = 32
_SO_RCVBUFFORCE = 33

# Attributes of an entry.
_ORIGINAL = 1
_REPLY = 2
_STATUS = 3
_PROTOCOL_INFO = 4
_NAT_SOURCE = 6
_TIMEOUT = 7
_MARK = 8
_NAT_DESTINATION = 13
_ZONE = 18
_LABELS = 22

# Attributes within `_PROTOCOL_INFO`.
_TCP = 1
_TCP_STATE = 1
_TCP_SCALE_ORIGINAL = 2
_TCP_SCALE_REPLY = 3
_TCP_FLAGS_ORIGINAL = 4
_TCP_FLAGS_REPLY = 5

# A bit of `_STATUS`.
_CONFIRMED = 0x8

# Conntrack's flags for each direction of TCP.
_WINDOW_SCALE = 0x01
_SACK = 0x02
_CLOSE_BEGUN = 0x04
_LIBERAL = 0x08

_LARGEST_SCALE = 14
_GENERIC_BYTES = 4
_HEADER_BYTES = 16
_TUPLES = {
    48: struct.Struct("8x4s4x4s8xc7x2s6x2s2x"),
    72: struct.Struct("8x16s4x16s8xc7x2s6x2s2x"),
}
"""The layout of a tuple with ports, by its size. One in a zone of its own is longer."""
_PROTOCOLS = (bytes([socket.IPPROTO_TCP]), bytes([socket.IPPROTO_UDP]))
_ERROR_NUMBER = struct.Struct("=i")


class Change(NamedTuple):
    """What the kernel reports of an entry. An update has 0 or no bytes for what has not changed."""

    connection: Connection
    has_ended: bool


class Timeouts(NamedTuple):
    """The seconds after which the kernel forgets a silent connection, named as its sysctls are."""

    tcp_timeout_syn_recv: int = 60
    tcp_timeout_established: int = 432_000
    tcp_timeout_fin_wait: int = 120
    tcp_timeout_close_wait: int = 60
    udp_timeout: int = 30
    udp_timeout_stream: int = 120

    def of(self, status: int, tcp_state: int) -> int:
        if not tcp_state:
            return self.udp_timeout_stream if status & ASSURED else self.udp_timeout
        by_state = {
            SYN_RECEIVED: self.tcp_timeout_syn_recv,
            ESTABLISHED: self.tcp_timeout_established,
            CLOSE_WAIT: self.tcp_timeout_close_wait,
        }
        return by_state.get(tcp_state, self.tcp_timeout_fin_wait)


def timeouts() -> Timeouts:
    return Timeouts(*map(_setting, Timeouts._fields, Timeouts(), strict=True))


def capacity() -> int:
    """Return how many entries the kernel can have. If it has no limit, assume the usual one."""
    return _setting("max", 0) or 262_144


def entry_count() -> int:
    return _setting("count", 0)


def _setting(name: str, default: int) -> int:
    with suppress(OSError, ValueError):  # The files appear when the module is loaded.
        return int((SYSCTLS / f"nf_conntrack_{name}").read_bytes())
    return default


def turn_on_events() -> None:
    """Have the kernel report on each entry that it makes from now on. Raises OSError.

    The default of 2 does so only while it believes that somebody listens. It stops believing that
    when a listener in any network namespace leaves.
    """
    if _setting("events", 0) != 1:
        (SYSCTLS / "nf_conntrack_events").write_bytes(b"1")


class Conntrack:
    """A socket to ctnetlink, which gets all events if `with_events`. Methods raise OSError.

    Only `next_event` never waits. The others may load a module, or walk through the whole table.
    """

    def __init__(self, *, with_events: bool = False) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
        try:
            try:
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER_BYTES)
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, BUFFER_BYTES)
                self._batch_size = MESSAGES_AT_ONCE
            except PermissionError:  # In a user namespace, net.core.rmem_max is the limit.
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
                self._batch_size = MESSAGES_WITH_SMALL_BUFFERS
            self._socket.bind((0, _ALL_EVENTS if with_events else 0))
        except OSError:
            self.close()
            raise

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        """Return at once, although closing waits for other programs' commits to nftables."""
        threading.Thread(target=self._socket.close, daemon=True).start()

    # Reading.

    def next_event(self) -> bytes:
        """Return a datagram for `changes_in`, or nothing. ENOBUFS means that events were lost."""
        try:
            return self._socket.recv(MAX_ANSWER_BYTES)
        except BlockingIOError:
            return b""

    def dump(self) -> Iterator[bytes]:
        """Yield all entries, in datagrams for `changes_in`. The socket must get no events."""
        self._socket.send(message(_GET, DUMP, bytes(_GENERIC_BYTES)))
        while data := self.next_event():  # Each read makes the kernel fill the next datagram.
            for kind, start, _ in each_message(data, len(data)):
                if kind in (_ERROR, _DONE) and (code := -_ERROR_NUMBER.unpack_from(data, start)[0]):
                    raise OSError(code, os.strerror(code))
            yield data

    # Writing.

    def insert(self, insertions: Sequence[bytes]) -> list[int]:
        """Send results of `insertion`, and return an error number for each that has failed.

        An entry that is in the way is replaced. It is left from an earlier tenure, or a packet has
        made it that came too early.
        """
        errors: list[int] = []
        for some in batched(insertions, self._batch_size):
            refused = self._send(some)
            for _ in range(MAX_REPLACEMENTS):
                errors += [code for code, _ in refused if code != errno.EEXIST]
                again = [_replacement(each) for code, each in refused if code == errno.EEXIST]
                # A deletion that finds nothing is no error.
                refused = [each for each in self._send(again) if each[0] != errno.ENOENT]
            errors += [code for code, _ in refused]
        return errors

    def delete(self, paths: Sequence[Path]) -> None:
        """Delete the entries that have these paths, as far as they exist."""
        for some in batched(paths, self._batch_size):
            for code, _ in self._send([*map(_deletion, some)]):
                if code != errno.ENOENT:
                    raise OSError(code, os.strerror(code))

    def _send(self, messages: Iterable[bytes]) -> list[tuple[int, bytes]]:
        """Return the messages that the kernel refuses, each after its error number."""
        refused = []
        if batch := b"".join(messages):
            self._socket.send(batch)
            while data := self.next_event():
                for _, start, end in each_message(data, len(data)):
                    code = -_ERROR_NUMBER.unpack_from(data, start)[0]
                    refused.append((code, data[start + _ERROR_NUMBER.size : end]))
        return refused


def changes_in(data: bytes) -> Iterator[Change]:
    """Parse a datagram. Only entries for TCP and UDP in the default zone are yielded."""
    for kind, start, end in each_message(data, len(data)):
        if kind not in (_NEW, _DELETE):
            continue
        values = attributes_in(data[start + _GENERIC_BYTES : end])
        original = _path_in(values[_ORIGINAL | _NESTED])
        reply = _path_in(values[_REPLY | _NESTED])
        if not (original and reply) or _ZONE in values:
            continue
        tcp_state = 0
        if info := values.get(_PROTOCOL_INFO | _NESTED):
            tcp_state = attributes_in(attributes_in(info)[_TCP | _NESTED])[_TCP_STATE][0]
        status = int.from_bytes(values.get(_STATUS, b"")) & (SEEN_REPLY | ASSURED)
        mark = int.from_bytes(values.get(_MARK, b""))
        labels = shared(values.get(_LABELS, b""))
        yield Change(Connection(original, reply, status, tcp_state, mark, labels), kind == _DELETE)


@lru_cache(maxsize=64)
def shared(labels: bytes) -> bytes:
    """Return one object for equal labels, of which a machine has only a few kinds."""
    return labels


def _path_in(encoded: bytes) -> Path:
    layout = _TUPLES.get(len(encoded))
    if layout is None:
        return b""
    source, destination, protocol, source_port, destination_port = layout.unpack(encoded)
    if protocol not in _PROTOCOLS:
        return b""
    return b"".join((protocol, source, destination, source_port, destination_port))


def insertion(connection: Connection, timeouts: Timeouts) -> bytes:
    """Build the message that makes the connection's entry.

    The kernel translates packets only if it has set up the translation itself. So it is given the
    reply as it would be without NAT, and a range of one address and one port for each changed side.
    """
    original = connection.original
    untranslated = _reversed(original)
    parts = [_generic(original), _tuple(_ORIGINAL, original), _tuple(_REPLY, untranslated)]
    if connection.reply != untranslated:
        leaving = _reversed(connection.reply)
        if (source := _sender(leaving)) != _sender(original):
            parts.append(_range(_NAT_SOURCE, *source))
        if (destination := _sender(connection.reply)) != _sender(untranslated):
            parts.append(_range(_NAT_DESTINATION, *destination))
    parts.append(_state(connection.status, connection.tcp_state, timeouts))
    if connection.mark:
        parts.append(attribute(_MARK, connection.mark.to_bytes(4)))
    if connection.labels:
        parts.append(attribute(_LABELS, connection.labels))
    return message(_NEW, CREATE | _EXCLUSIVE, *parts)


def _replacement(refused: bytes) -> bytes:
    """Return an insertion, after the deletion of whatever has one of its two paths."""
    values = attributes_in(refused[_HEADER_BYTES + _GENERIC_BYTES :])
    original = _path_in(values[_ORIGINAL | _NESTED])
    new_source = _range_in(values.get(_NAT_SOURCE | _NESTED))
    new_destination = _range_in(values.get(_NAT_DESTINATION | _NESTED))
    source, source_port = new_source or _sender(original)
    destination, destination_port = new_destination or _sender(_reversed(original))
    reply = original[:1] + destination + source + destination_port + source_port
    return _deletion(original) + _deletion(reply) + refused


def _deletion(path: Path) -> bytes:
    """The kernel finds an entry by the path of either direction."""
    return message(_DELETE, 0, _generic(path), _tuple(_ORIGINAL, path))


def _generic(path: Path) -> bytes:
    return bytes([socket.AF_INET if len(path) == IPV4_PATH_BYTES else socket.AF_INET6, 0, 0, 0])


def _reversed(path: Path) -> Path:
    return b"".join((path[:1], destination_of(path), source_of(path), path[-2:], path[-4:-2]))


def _sender(path: Path) -> tuple[bytes, bytes]:
    return source_of(path), path[-4:-2]


def _tuple(kind: int, path: Path) -> bytes:
    first = 1 if len(path) == IPV4_PATH_BYTES else 3
    ips = nest(1, attribute(first, source_of(path)), attribute(first + 1, destination_of(path)))
    ports = attribute(2, path[-4:-2]) + attribute(3, path[-2:])
    return nest(kind, ips, nest(2, attribute(1, path[:1]), ports))


def _range(kind: int, ip: bytes, port: bytes) -> bytes:
    """The end of a range defaults to its start."""
    return nest(kind, attribute(1 if len(ip) == 4 else 4, ip), nest(3, attribute(1, port)))


def _range_in(encoded: bytes | None) -> tuple[bytes, bytes] | None:
    if encoded is None:
        return None
    ip, ports = attributes_in(encoded).values()
    return ip, attributes_in(ports)[1]


@cache
def _state(status: int, tcp_state: int, timeouts: Timeouts) -> bytes:
    state = attribute(_STATUS, (status | _CONFIRMED).to_bytes(4))
    state += attribute(_TIMEOUT, timeouts.of(status, tcp_state).to_bytes(4))
    if tcp_state:
        state += nest(_PROTOCOL_INFO, _tcp_info(tcp_state))
    return state


def _tcp_info(tcp_state: int) -> bytes:
    """The next leader knows no sequence numbers, so the kernel must let any packet pass.

    It still follows only the packets that it finds within the window. If it took a window for
    smaller than it is, it would miss the acknowledgement of a burst, and forget the connection
    after five minutes of rest. With the largest scale it never does, whatever the ends have agreed.
    """
    flags = _LIBERAL | _SACK | _WINDOW_SCALE
    if tcp_state > ESTABLISHED:
        # Otherwise the next connection from the same port would take the closed entry over, and
        # pass the firewall as an established one.
        flags |= _CLOSE_BEGUN
    flags_and_mask = bytes([flags, flags])
    return nest(
        _TCP,
        attribute(_TCP_STATE, bytes([tcp_state])),
        attribute(_TCP_SCALE_ORIGINAL, bytes([_LARGEST_SCALE])),
        attribute(_TCP_SCALE_REPLY, bytes([_LARGEST_SCALE])),
        attribute(_TCP_FLAGS_ORIGINAL, flags_and_mask),
        attribute(_TCP_FLAGS_REPLY, flags_and_mask),
    )
