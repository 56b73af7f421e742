"""What a table with thousands of addresses needs: their sets, and a socket for large batches.

The bare numbers in `named`, `number` and `nest` are the attribute types of
linux/netfilter/nf_tables.h.
"""

import socket
from collections.abc import Iterable, Iterator

from nefia.hub.access.expressions import AddressSet, IntervalSet, named
from nefia.hub.link.kept_table import KeptTable
from nefia.linux.netlink import CREATE, NETLINK_NETFILTER, Netlink, attribute
from nefia.linux.nftables import nest, number

# Types of messages.
_NEW_SET = 9
_DELETE_SET = 11
_NEW_ELEMENT = 12
_DELETE_ELEMENT = 14

# Flags of sets and elements, and the data type of a verdict map.
_MAP = 0x8
_VERDICTS = -0x100
_INTERVALS = 0x4
_INTERVAL_END = 0x1

_ELEMENTS = 200
"""The most elements in one message. One takes up to 150 bytes, and an attribute up to 64 KiB."""
_SO_SNDBUFFORCE = 32
_SOL_NETLINK = 270
_NETLINK_CAP_ACK = 10
_MAX_BATCH_BYTES = 64 << 20


class LargeSocket(Netlink):
    """A socket for large batches, since each is one datagram. Closing it waits like a commit."""

    def __init__(self) -> None:
        super().__init__(NETLINK_NETFILTER)
        self._socket.setsockopt(_SOL_NETLINK, _NETLINK_CAP_ACK, 1)  # Errors do not quote the batch.
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _MAX_BATCH_BYTES)
        except PermissionError:  # In a user namespace, net.core.wmem_max is the limit.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _MAX_BATCH_BYTES)


class LargeTable(KeptTable):
    """Its methods return the messages for a batch."""

    def add_address_set(self, new: AddressSet) -> bytes:
        key = number(4, new.version.key_type) + number(5, new.version.size)
        return self._message(_NEW_SET, CREATE, named(2, new.name), key, number(10, 1))

    def change_elements(
        self, name: str, *, gone: Iterable[bytes], added: Iterable[bytes]
    ) -> Iterator[bytes]:
        yield from self._elements(_DELETE_ELEMENT, 0, name, ((key, b"") for key in gone))
        yield from self._elements(_NEW_ELEMENT, CREATE, name, ((key, b"") for key in added))

    def delete_set(self, name: str) -> bytes:
        return self._message(_DELETE_SET, 0, named(2, name))

    def add_interval_set(self, new: IntervalSet) -> Iterator[bytes]:
        key = number(4, new.key_type) + number(5, new.key_bytes)
        data = number(3, _INTERVALS)
        if new.is_map:
            data = number(3, _INTERVALS | _MAP) + number(6, _VERDICTS)
        yield self._message(_NEW_SET, CREATE, named(2, new.name), key, data, number(10, 1))
        yield from self._elements(_NEW_ELEMENT, CREATE, new.name, _bounds(new))

    def delete_interval_set(self, old: IntervalSet) -> Iterator[bytes]:
        if old.is_map:  # Its elements must let go of the chains that the same batch deletes.
            yield self._message(_DELETE_ELEMENT, 0, named(2, old.name))
        yield self.delete_set(old.name)

    def _elements(
        self, kind: int, flags: int, name: str, elements: Iterable[tuple[bytes, bytes]]
    ) -> Iterator[bytes]:
        encoded = [nest(1, nest(1, attribute(1, key)), data) for key, data in elements]
        for at in range(0, len(encoded), _ELEMENTS):
            some = nest(3, *encoded[at : at + _ELEMENTS])
            yield self._message(kind, flags, named(2, name), some)


def _bounds(of: IntervalSet) -> Iterator[tuple[bytes, bytes]]:
    """Yield the elements as nft does: an interval's first key, and the key after its last."""
    end = number(3, _INTERVAL_END)
    if of.intervals[0].first > 0:
        yield bytes(of.key_bytes), end
    for first, last, verdict in of.intervals:
        yield first.to_bytes(of.key_bytes), verdict
        if last + 1 < 256**of.key_bytes:
            yield (last + 1).to_bytes(of.key_bytes), end
