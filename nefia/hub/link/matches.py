"""The nftables expressions that several of a hub's tables use.

Each expression is a string of netlink bytes, and `+` joins them into a rule. For example,
`comes_from("wg0") + IS_NEW` is nft's `iifname "wg0" ct state new`.
"""

import socket
import struct
import sys

from nefia.linux import nftables as nft
from nefia.linux.nftables import EQUAL, REGISTER, UNEQUAL, number

SYN = 0x02
RST = 0x04
ACK = 0x10
LABEL_BYTES = 16
CT_STATE = 0
CT_DIRECTION = 1
CT_STATUS = 2
CT_LABELS = 13
INPUT_NAME = 6
OUTPUT_NAME = 7
NAME_BYTES = 16

_VRF_MEMBER_NAME = 34
_TCP_FLAGS_AT = 13
_BITS = struct.Struct("=I")


def comes_from(interface: str, relation: int = EQUAL) -> bytes:
    return has_name(INPUT_NAME, interface, relation)


def comes_from_vrf_member(interface: str, relation: int = EQUAL) -> bytes:
    """In a VRF, `comes_from` sees the name of the VRF. Only input and forward chains take this."""
    return has_name(_VRF_MEMBER_NAME, interface, relation)


def goes_to(interface: str, relation: int = EQUAL) -> bytes:
    return has_name(OUTPUT_NAME, interface, relation)


def has_name(key: int, interface: str, relation: int = EQUAL) -> bytes:
    name = interface.encode(errors="surrogateescape")
    return nft.load_meta(key) + nft.compare(relation, name.ljust(NAME_BYTES, b"\0"))


def name_begins(key: int, prefix: str) -> bytes:
    return nft.load_meta(key) + nft.equals(prefix.encode())


def is_protocol(protocol: int, relation: int = EQUAL) -> bytes:
    return nft.load_meta(nft.META_PROTOCOL) + nft.compare(relation, bytes([protocol]))


def has_tcp_flags(flags: int, *, among: int, relation: int = EQUAL) -> bytes:
    load = nft.load_payload(nft.TRANSPORT_HEADER, _TCP_FLAGS_AT, 1) + nft.mask(bytes([among]))
    return is_protocol(socket.IPPROTO_TCP) + load + nft.compare(relation, bytes([flags]))


def load_ct(key: int) -> bytes:
    return nft.expression("ct", number(1, REGISTER), number(2, key))


def _has_any(key: int, bits: bytes) -> bytes:
    return load_ct(key) + nft.mask(bits) + nft.compare(UNEQUAL, bytes(len(bits)))


IS_REPLY = load_ct(CT_DIRECTION) + nft.equals(b"\1")
IS_RELATED = _has_any(CT_STATE, _BITS.pack(0b100))
IS_NEW = _has_any(CT_STATE, _BITS.pack(0b1000))
HAS_SOURCE_NAT = _has_any(CT_STATUS, _BITS.pack(0b10000))
HAS_DESTINATION_NAT = _has_any(CT_STATUS, _BITS.pack(0b100000))


def label(bit: int) -> bytes:
    """Return a connection's labels with only this one set, as the kernel stores them."""
    return (1 << bit).to_bytes(LABEL_BYTES, sys.byteorder)


def has_label(bit: int) -> bytes:
    return _has_any(CT_LABELS, label(bit))


def lacks_label(bit: int) -> bytes:
    return load_ct(CT_LABELS) + nft.mask(label(bit)) + nft.equals(bytes(LABEL_BYTES))


def add_label(bit: int) -> bytes:
    store = nft.expression("ct", number(2, CT_LABELS), number(4, REGISTER))
    return nft.load_value(label(bit)) + store
