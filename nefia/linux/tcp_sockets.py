"""Lists and destroys TCP connections, as `ss --kill` does (sock_diag(7))."""

import socket
import struct
from contextlib import closing

from nefia.linux.netlink import ACK, DUMP, IPV4_BYTES, Netlink, message, packed

_NETLINK_SOCK_DIAG = 4
_BY_FAMILY, _DESTROY = 20, 21
_TIME_WAIT, _LISTEN = 6, 10
_MAY_HAVE_DATA = 0xFFF & ~(1 << _TIME_WAIT | 1 << _LISTEN)
_REQUEST = struct.Struct("=BBxxI48s")
"""struct inet_diag_req_v2: the family, the protocol, the states, and the socket's id."""
_ANSWER = struct.Struct("=B3x48s")
_PEER = struct.Struct(">2xH16x16s8x4x")
"""The remote port and address in a socket's id."""


def connections_to(address: str, port: int) -> list[bytes]:
    """Return a handle for each connection, also if no process has it any more. Raises OSError."""
    ip = packed(address)
    family = socket.AF_INET if len(ip) == IPV4_BYTES else socket.AF_INET6
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _MAY_HAVE_DATA, b"")
    with closing(Netlink(_NETLINK_SOCK_DIAG)) as netlink:
        answers = netlink.request(message(_BY_FAMILY, DUMP, request))
    ids = (_ANSWER.unpack_from(each)[1] for each in answers)
    return [
        _REQUEST.pack(family, socket.IPPROTO_TCP, _MAY_HAVE_DATA, each)
        for each in ids
        if _PEER.unpack(each) == (port, ip.ljust(16, b"\0"))
    ]


def destroy(connection: bytes) -> None:
    """Abort a connection, and drop what it has yet to send. Raises OSError."""
    with closing(Netlink(_NETLINK_SOCK_DIAG)) as netlink:
        netlink.request_gone(message(_DESTROY, ACK, connection))
