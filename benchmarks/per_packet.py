"""What the benchmarks of a packet's cost have in common."""

import argparse
import socket
import statistics
from collections.abc import Callable, Mapping
from contextlib import ExitStack

from tests.hub.access.access_network import AccessNetwork
from tests.lab.hosts import Host


def add_rounds_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=15)


def udp_pair(
    network: AccessNetwork, source: Host, target: Host, address: tuple[str, int], stack: ExitStack
) -> tuple[socket.socket, socket.socket]:
    """Return a socket on `source`, and the socket at `address` on `target` to which it sends."""
    client, server = (
        stack.enter_context(network.socket(host, socket.AF_INET, socket.SOCK_DGRAM))
        for host in (source, target)
    )
    server.bind(address)
    client.connect(address)
    return client, server


def compare(cases: Mapping[str, Callable[[], float]], rounds: int) -> None:
    """Print the microseconds that each case returns. The rounds of all cases are interleaved."""
    results = [[measure() for measure in cases.values()] for _ in range(rounds)]
    for name, times in zip(cases, zip(*results, strict=True), strict=True):
        spread = f"{min(times):.2f} to {max(times):.2f}"
        print(f"{name}: {statistics.median(times):.2f} µs of CPU a packet ({spread})")
