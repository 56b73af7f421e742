"""The connections that a company's laptop has open to the office's server during a failover."""

import re
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from tests.lab.company import SERVER, Company
from tests.lab.conversations import (
    BULK_BYTES,
    Conversation,
    bound_socket,
    lost_among,
    tcp_pair,
    udp_pair,
)

STREAM = "UDP stream"
COPIED_SECONDS = 4.0
"""A connection survives a crash once it is 3 s old, and so does the laptop's endpoint."""


@contextmanager
def open_connections(company: Company) -> Iterator[dict[str, Conversation]]:
    """Raises AssertionError unless all of them survive the block."""
    [address] = re.findall(r"inet (\S+)/", company.laptop.run("ip", "address", "show", "laptop"))
    with ExitStack() as stack:
        listener = stack.enter_context(bound_socket(company.server, SERVER))
        listener.listen()

        def opened() -> tuple[socket.socket, socket.socket]:
            return tcp_pair(bound_socket(company.laptop, address), listener)

        viewer = bound_socket(company.laptop, address, socket.SOCK_DGRAM)
        streamer = bound_socket(company.server, SERVER, socket.SOCK_DGRAM)
        traffic = {
            "typing": Conversation(*opened(), echo=True),
            "idle, server first": Conversation(*opened()[::-1], echo=True, idle=True),
            "download": Conversation(*opened()[::-1], size=BULK_BYTES),
            STREAM: Conversation(*udp_pair(viewer, streamer)[::-1], size=160),
        }
        for each in traffic.values():
            stack.enter_context(closing(each))
        time.sleep(COPIED_SECONDS)
        yield traffic
        lost = lost_among(traffic)
        assert not lost, f"connections are lost: {lost}"
