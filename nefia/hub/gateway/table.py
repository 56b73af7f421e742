"""A gateway's own table. In nft's words, for `wg0`:

    table inet nefia_gateway/wg0 {
        chain arrived {
            type filter hook forward priority -10000; policy accept;
            iifname "wg0" oifname != "wg0" ct state new meta l4proto != icmp ... counter
        }
        chain passed { the same, with priority 10000 }
        chain translation {
            type nat hook postrouting priority srcnat + 10; policy accept;
            iifname "wg0" oifname != "wg0" masquerade
        }
    }

The firewalls run between the two counters. ICMP is not counted, since ufw lets it pass anyway. Only
a connection's first translation counts, so an operator's own rule at `srcnat` wins.
"""

from __future__ import annotations

import socket
import struct

from nefia.guard.linux import nftables as nft
from nefia.guard.linux.netlink import attributes_in
from nefia.guard.linux.nftables import REGISTER, UNEQUAL, Table, number, table_name

PREFIX = "nefia_gateway/"
_COUNTING = {"arrived": -10_000, "passed": 10_000}
_TRANSLATION, _AFTER_SOURCE_NAT = "translation", 110
_META_INPUT_NAME, _META_OUTPUT_NAME, _NAME_BYTES = 6, 7, 16
_NEW = struct.pack("=I", 0b1000)
_HANDLE, _EXPRESSIONS = 3, 4


class GatewayTable:
    """All methods raise OSError. `make` and `remove` wait for other programs' commits."""

    def __init__(self, interface: str) -> None:
        self._table = Table(PREFIX + table_name(interface).removeprefix(table_name("")))
        self._name = interface.encode().ljust(_NAME_BYTES, b"\0")
        self._made: list[bytes] | None = None

    def is_intact(self) -> bool:
        return self._made == self._identity()

    def make(self) -> None:
        table = self._table
        leaves = (
            *(nft.load_meta(_META_INPUT_NAME), nft.equals(self._name)),
            *(nft.load_meta(_META_OUTPUT_NAME), nft.compare(UNEQUAL, self._name)),
        )
        counts = (
            nft.expression("ct", number(1, REGISTER), number(2, 0)),
            *(nft.mask(_NEW), nft.compare(UNEQUAL, bytes(len(_NEW)))),
            *map(_is_not, (socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6)),
            nft.expression("counter"),
        )
        messages = [table.replace()]
        for chain, priority in _COUNTING.items():
            messages += (
                table.add_chain(chain, nft.FORWARD, priority),
                table.add_rule(chain, *leaves, *counts),
            )
        messages.append(table.add_chain(_TRANSLATION, nft.POSTROUTING, _AFTER_SOURCE_NAT, "nat"))
        messages.append(table.add_rule(_TRANSLATION, *leaves, nft.expression("masq")))
        nft.commit(*messages)
        found = self._identity()
        # Another flush may have come at once, and its result must not be taken for the table.
        self._made = found if len(found) > len(_COUNTING) + 1 else None

    def remove(self) -> None:
        nft.delete_table(self._table)

    def counts(self) -> tuple[int, int]:
        """Return the packets that tried to open a connection, and those of them that passed."""
        arrived, passed = (sum(map(_packets, self._table.rules(chain))) for chain in _COUNTING)
        return arrived, passed

    def _identity(self) -> list[bytes]:
        """Return the handles of the table and its rules, which the kernel never reuses."""
        rules = map(attributes_in, self._table.rules())
        return [self._table.describe(), *(rule[_HANDLE] for rule in rules)]


def _is_not(protocol: int) -> bytes:
    return nft.load_meta(nft.META_PROTOCOL) + nft.compare(UNEQUAL, bytes([protocol]))


def _packets(rule: bytes) -> int:
    """Read the counter that ends a rule. Of a list's elements, `attributes_in` keeps the last."""
    counter = attributes_in(attributes_in(attributes_in(rule)[_EXPRESSIONS])[1])
    return int.from_bytes(attributes_in(counter[2])[2]) if counter[1] == b"counter\0" else 0
