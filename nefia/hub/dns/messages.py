"""Makes the queries with which nefia tests a name server, and reads their answers."""

import os
import struct
from ipaddress import ip_address
from typing import NamedTuple

DNS_PORT = 53

NO_ERROR = 0
NO_SUCH_NAME = 3
RESPONSE_CODES = {1: "FORMERR", 2: "SERVFAIL", NO_SUCH_NAME: "NXDOMAIN", 4: "NOTIMP", 5: "REFUSED"}

ADDRESS_TYPES = {4: 1, 6: 28}
NAME_SERVERS = 2
"""The types of records that nefia asks for."""

_DNS_HEADER = struct.Struct("!2sHHHHH")  # RFC 1035, 4.1.1
_DNS_RECORD = struct.Struct("!HHIH")
_RECURSION_DESIRED = 0x0100
_RECURSION_AVAILABLE = 0x0080
_IS_RESPONSE = 0x8000
_ADDRESS_BYTES = {4: 4, 6: 16}
_CLASS_INTERNET = 1
_CLASS_CHAOS = 3
_TEXT = 16
_POINTER = 0xC0


class Resolved(NamedTuple):
    code: int
    """The name server's response code."""
    addresses: tuple[str, ...]
    offers_recursion: bool = True
    """The server resolves other people's names for this client."""

    @property
    def error(self) -> str:
        """The name of the response code, or "" if the server has said what it was asked."""
        if self.code in (NO_ERROR, NO_SUCH_NAME):
            return ""
        return RESPONSE_CODES.get(self.code, str(self.code))


def query(name: str, record_type: int, *, recurse: bool = True) -> bytes:
    labels = [label.encode() for label in name.split(".") if label]
    question = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    question += struct.pack("!HH", record_type, _CLASS_INTERNET)
    flags = _RECURSION_DESIRED if recurse else 0
    return _DNS_HEADER.pack(os.urandom(2), flags, 1, 0, 0, 0) + question


def version_query() -> bytes:
    """Most servers answer this by themselves, even if they resolve nothing but their own zones."""
    return query("version.bind", _TEXT, recurse=False)[:-2] + _CLASS_CHAOS.to_bytes(2)


def id_of(message: bytes) -> bytes:
    return message[:2]


def parse_answer(packet: bytes, query_id: bytes, version: int) -> Resolved | None:
    """Return None unless the packet answers the query. What follows a malformed part is ignored."""
    if len(packet) < _DNS_HEADER.size:
        return None
    answer_id, flags, questions, answers, _, _ = _DNS_HEADER.unpack_from(packet)
    if answer_id != query_id or not flags & _IS_RESPONSE:
        return None
    addresses = []
    at = _DNS_HEADER.size
    for _ in range(questions):
        at = _after_name(packet, at) + struct.calcsize("!HH")
    for _ in range(answers):
        at = _after_name(packet, at)
        if at + _DNS_RECORD.size > len(packet):
            break
        kind, _, _, size = _DNS_RECORD.unpack_from(packet, at)
        at += _DNS_RECORD.size
        data = packet[at : at + size]
        at += size
        if kind == ADDRESS_TYPES[version] and len(data) == _ADDRESS_BYTES[version]:
            addresses.append(str(ip_address(data)))
    return Resolved(flags & 0xF, tuple(addresses), bool(flags & _RECURSION_AVAILABLE))


def _after_name(packet: bytes, at: int) -> int:
    while at < len(packet) and packet[at]:
        if packet[at] >= _POINTER:
            return at + 2
        at += 1 + packet[at]
    return at + 1
