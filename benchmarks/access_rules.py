"""What access rules cost a forwarded packet, with 100 and with 10,000 peers.

python -m benchmarks.access_rules [--rounds 15] [--peers 100 10000]

It needs root. The tunnel is a veth, so that no encryption hides the cost, and a packet crosses the
hub within the call that sends it. The rounds of all hubs are interleaved. Loading the large table
holds nftables' lock, so run nothing else meanwhile.
"""

from __future__ import annotations

import argparse
import socket
import time
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_address

from benchmarks.per_packet import add_rounds_option, compare, udp_pair
from tests.hub.access.access_network import SERVER, AccessNetwork, restriction

PACKETS = 20_000
SENDER = "10.77.0.11"
GROUPS = 10
RULES = [f"g{n} {SERVER}/32 {port}/udp" for n in range(GROUPS) for port in range(5, 10)]


def load(network: AccessNetwork, peers: int) -> None:
    groups = {f"{ip_address(SENDER) + n}/32": f"g{n % GROUPS}" for n in range(peers)}
    began = time.perf_counter()
    network.put(restriction(groups, *RULES))
    loaded = time.perf_counter()
    network.put(restriction(groups | {f"{SENDER}/32": "g1"}, *RULES))
    first, changed = 1000 * (loaded - began), 1000 * (time.perf_counter() - loaded)
    print(f"{peers} peers: {first:.0f} ms to load, {changed:.0f} ms to change one")
    assert not network.passes(SENDER, SERVER, "10/udp")


def microseconds(network: AccessNetwork, sender: socket.socket) -> float:
    before, began = network.passed(), time.thread_time()
    for _ in range(PACKETS):
        sender.send(b"x")
    seconds = time.thread_time() - began
    assert network.passed() - before == PACKETS
    return 1e6 * seconds / PACKETS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_rounds_option(parser)
    parser.add_argument("--peers", type=int, nargs="+", default=[100, 10_000])
    options = parser.parse_args()
    with ExitStack() as stack:
        hubs = {}
        for peers in (0, *options.peers):
            network = stack.enter_context(AccessNetwork())
            if peers:
                load(network, peers)
            sender, _ = udp_pair(network, network.peers, network.server, (SERVER, 9), stack)
            name = f"{peers} peers" if peers else "no rules"
            hubs[name] = partial(microseconds, network, sender)
        compare(hubs, options.rounds)


if __name__ == "__main__":
    main()
