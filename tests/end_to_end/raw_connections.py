"""Connections to a daemon's ports, on which a test sends any bytes."""

import socket
from contextlib import suppress

from nefia.net.channel import FrameKind, header
from tests.lab.daemon import Daemon

ENTRIES = b"\xdd" + (900_000).to_bytes(4, "big") + b"\x93\x01\x01\xc0" * 900_000
"""A msgpack list of 900,000 times [1, 1, nil]."""
MAX_GROWTH_KIB = 48 * 1024
"""Bad input may cost memory for buffers in flight, but not for all that was sent."""


def dial(daemon: Daemon) -> socket.socket:
    host, port = daemon.address.rsplit(":", 1)
    return socket.create_connection((host, int(port)), timeout=10)


def read_to_the_end(connection: socket.socket) -> None:
    """Read until the peer closes or resets the connection. Raises TimeoutError."""
    with suppress(ConnectionError):
        while connection.recv(65536):
            pass


def frame(kind: FrameKind, body: bytes) -> bytes:
    return header(kind, body) + body


def admin(daemon: Daemon) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(15)
    connection.connect(str(daemon.socket))
    return connection
