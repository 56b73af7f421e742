"""Reads the private key and the port of a WireGuard link, without running wg.

The kernel answers by generic netlink (linux/wireguard.h). wireguard-go and its like answer on a
socket, in the protocol of wireguard.com/xplatform.
"""

import socket
import struct
from contextlib import closing
from itertools import islice
from typing import NamedTuple

from nefia.linux.netlink import (
    DUMP,
    NETLINK_GENERIC,
    Netlink,
    attribute,
    attributes_in,
    message,
)

SOCKETS = "/var/run/wireguard"
ANSWER_SECONDS = 2.0
MAX_OWN_LINES = 3
"""The key, the port and the firewall mark come before the peers."""
MAX_LINE_BYTES = 200

_CONTROLLER, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 3, 1, 2
_GET_DEVICE, _VERSION = 0, 1
_INDEX, _PRIVATE_KEY, _LISTEN_PORT = 1, 3, 6
_HEADER = struct.Struct("=BBxx")
_SHORT, _NUMBER = struct.Struct("=H"), struct.Struct("=I")


class Identity(NamedTuple):
    private_key: bytes
    """Empty if the link has none."""
    port: int


def in_kernel(index: int) -> Identity:
    """Ask about a link of the kind `wireguard`. Blocks. Raises OSError."""
    with closing(Netlink(NETLINK_GENERIC)) as netlink:
        name = attribute(_FAMILY_NAME, b"wireguard\0")
        found = _ask(netlink, _CONTROLLER, 0, _GET_FAMILY, name)
        (family,) = _SHORT.unpack(found[_FAMILY_ID])
        values = _ask(netlink, family, DUMP, _GET_DEVICE, attribute(_INDEX, _NUMBER.pack(index)))
    (port,) = _SHORT.unpack(values[_LISTEN_PORT])
    return Identity(values.get(_PRIVATE_KEY, b""), port)


def _ask(netlink: Netlink, family: int, flags: int, command: int, what: bytes) -> dict[int, bytes]:
    """Return the attributes of the first answer. Any others only have more peers."""
    answers = netlink.request(message(family, flags, _HEADER.pack(command, _VERSION), what))
    if not answers:
        raise OSError("the kernel has not described the link")
    return attributes_in(answers[0][_HEADER.size :])


def in_userspace(name: str) -> Identity | None:
    """Ask about a link of the kind `tun`. Blocks. Raises OSError.

    Return None if nothing listens, as for another kind of VPN, or for a link outside a container.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(ANSWER_SECONDS)
        try:
            connection.connect(f"{SOCKETS}/{name}.sock")
        except FileNotFoundError, ConnectionRefusedError:
            return None
        connection.sendall(b"get=1\n\n")
        with connection.makefile("rb") as answer:
            lines = iter(lambda: answer.readline(MAX_LINE_BYTES).strip(), b"")
            values = {}
            for line in islice(lines, MAX_OWN_LINES):
                setting, _, value = line.partition(b"=")
                values[setting] = value
    try:
        key = bytes.fromhex(values.get(b"private_key", b"").decode())
        return Identity(key, int(values.get(b"listen_port", 0)))
    except ValueError:
        raise OSError(f"the program that runs {name} does not speak WireGuard's protocol") from None
