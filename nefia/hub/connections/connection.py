"""What the next leader has to know about a connection, and whose connection it is.

The leader copies its conntrack entries to the standbys, so that an SSH session through the hub
survives a failover. Each copy names the devices at its two ends. So the next leader can tell if an
address has gone to another device meanwhile.
"""

import socket
import sys
from collections.abc import Mapping
from typing import Annotated, TypeAlias

from attrs import field, frozen
from msgspec import Meta, Struct

from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.linux.netlink import packed

Path: TypeAlias = bytes
"""One direction of a connection, which conntrack calls a tuple: the protocol's number, the source
and destination addresses, and the source and destination ports, each as it is in a packet."""
IPV4_PATH_BYTES = 13
IPV6_PATH_BYTES = 37

# Bits of a connection's `status`.
SEEN_REPLY = 0x2
ASSURED = 0x4

# States of TCP. FIN_WAIT is 4. In that state and in CLOSE_WAIT, one side may still send.
SYN_RECEIVED = 2
ESTABLISHED = 3
CLOSE_WAIT = 5
LAST_ACK = 6

GATEWAY_LABEL = 126
"""The label of each connection that enters or leaves a replicated tunnel through the hub."""
HUB_LABEL = 125
"""The label of each connection from such a tunnel to the hub itself."""
_DNS_PORT = (53).to_bytes(2)

_Key: TypeAlias = Annotated[str, Meta(max_length=44)]


class Connection(Struct, array_like=True, gc=False):
    """One entry of the kernel's connection tracking. Nothing changes it once a ledger has it."""

    original: Path
    """The opener's packets, as they arrive. This identifies the connection."""
    reply: Path
    """The other side's packets, as they arrive. Without NAT, it is `original` reversed."""
    status: Annotated[int, Meta(ge=0, le=SEEN_REPLY | ASSURED)] = 0
    tcp_state: Annotated[int, Meta(ge=0, le=15)] = 0
    """0 for UDP."""
    mark: Annotated[int, Meta(ge=0, le=2**32 - 1)] = 0
    labels: Annotated[bytes, Meta(max_length=16)] = b""
    opener: _Key = ""
    """The public key of the device that has opened it, or "" if no device has."""
    responder: _Key = ""
    """The same for the other side."""

    @property
    def is_well_formed(self) -> bool:
        size = len(self.original)
        if size not in (IPV4_PATH_BYTES, IPV6_PATH_BYTES) or size != len(self.reply):
            return False
        return self.original[0] in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)

    @property
    def device(self) -> str:
        """The device against whose limit of copied connections it counts."""
        return self.opener or self.responder

    @property
    def is_labelled(self) -> bool:
        """True for a connection of a replicated tunnel. The machine may have many others."""
        return self._has_label(GATEWAY_LABEL) or self._has_label(HUB_LABEL)

    def _has_label(self, bit: int) -> bool:
        return bool(int.from_bytes(self.labels, sys.byteorder) >> bit & 1)

    @property
    def holds_its_place(self) -> bool:
        """False if a full table would drop it to make room: it had no answer, or is closing."""
        return bool(self.status & ASSURED) and self.tcp_state <= ESTABLISHED

    @property
    def is_worth_copying(self) -> bool:
        """A SYN or a DNS query is simply sent again, and a socket of the hub cannot move."""
        if self._has_label(HUB_LABEL):
            return False
        if self.original[0] == socket.IPPROTO_TCP:
            return SYN_RECEIVED <= self.tcp_state < LAST_ACK
        return not self.original.endswith(_DNS_PORT) or bool(self.status & ASSURED)


def source_of(path: Path) -> bytes:
    return path[1:5] if len(path) == IPV4_PATH_BYTES else path[1:17]


def destination_of(path: Path) -> bytes:
    return path[5:9] if len(path) == IPV4_PATH_BYTES else path[17:33]


MAX_REMEMBERED_ADDRESSES = 65_536


@frozen
class Devices:
    """Finds the device that is admitted at an address, by the longest prefix as WireGuard does."""

    _keys: Mapping[tuple[int, int], Mapping[int, str]] = field(factory=dict)
    """By the size of an address and the number of its host bits, in ascending order: the public
    key for each network."""
    _found: dict[bytes, str] = field(factory=dict, init=False, eq=False)

    @classmethod
    def of(cls, peers: Mapping[str, WireguardPeer]) -> Devices:
        """Call it in a thread, since there may be thousands."""
        keys: dict[tuple[int, int], dict[int, str]] = {}
        for key, peer in peers.items():
            for network in peer.networks:
                text, _, prefix = network.partition("/")
                ip = packed(text)
                host_bits = 8 * len(ip) - int(prefix)
                keys.setdefault((len(ip), host_bits), {})[int.from_bytes(ip) >> host_bits] = key
        return cls(dict(sorted(keys.items())))

    def at(self, ip: bytes) -> str:
        """Return the device's public key, or ""."""
        key = self._found.get(ip)
        if key is None:
            if len(self._found) >= MAX_REMEMBERED_ADDRESSES:
                self._found.clear()
            key = self._found[ip] = self._look_up(ip)
        return key

    def _look_up(self, ip: bytes) -> str:
        number = int.from_bytes(ip)
        for (size, host_bits), networks in self._keys.items():
            if size == len(ip) and (key := networks.get(number >> host_bits)):
                return key
        return ""

    def admit(self, connection: Connection) -> bool:
        """Tell whether each end of the connection still belongs to the same device, or to none."""
        return (
            self.at(source_of(connection.original)) == connection.opener
            and self.at(source_of(connection.reply)) == connection.responder
        )

    def has_reassigned(self, connection: Connection) -> bool:
        """Tell whether another device has the address of one of the connection's ends."""
        opener = self.at(source_of(connection.original))
        responder = self.at(source_of(connection.reply))
        return opener not in ("", connection.opener) or responder not in ("", connection.responder)
