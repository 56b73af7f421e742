"""What watching the clients' answers costs a forwarded packet, and an idle leader's poll.

    python -m benchmarks.answers [--rounds 15]

It needs root. The tunnel is a veth, so that no encryption hides the cost, and a packet crosses the
hub within the call that sends it. Each hub has the table of a tunnel without access rules, which is
all that 0.4.0 has there. The rounds of all hubs are interleaved. For whole idle daemons, run
`python -m benchmarks.idle --before bda0c918`.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import time
from contextlib import ExitStack
from ipaddress import ip_network

from nefia.guard.linux import nftables as nft
from nefia.hub.answers.destinations import MAX_NETWORKS, Destination, Kind
from nefia.hub.answers.table import AnswerTable, Watched
from tests.hub.access.access_network import SERVER, AccessNetwork

PACKETS, POLLS = 10_000, 1000
PORTS = {"a packet of an open connection": 9, "a DNS query": 53}


def watch(network: AccessNetwork, networks: int) -> AnswerTable:
    """The server's network comes last, which is the worst case."""
    others = [f"10.2.{number}.0/24" for number in range(networks - 1)]
    destinations = [Destination(Kind.NAME_SERVER, ip_network(SERVER))]
    destinations += (Destination(Kind.NETWORK, ip_network(it)) for it in (*others, "10.1.0.0/24"))
    table = AnswerTable("wg0")
    network.on(network.hub, table.make, Watched(tuple(destinations), frozenset(), 51820))
    return table


def microseconds(client: socket.socket, server: socket.socket) -> float:
    """Return the CPU time of one packet, as the mean of a question and its answer."""
    began = time.thread_time()
    for _ in range(PACKETS):
        client.send(b"x")
        server.sendto(*server.recvfrom(1))
        client.recv(1)
    return 1e6 * (time.thread_time() - began) / (2 * PACKETS)


def idle_microseconds(table: AnswerTable) -> float:
    began = time.thread_time()
    for _ in range(POLLS):
        nft.generation()
        table.question_count()
        assert not any(table.calls())
    return 1e6 * (time.thread_time() - began) / POLLS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    with ExitStack() as stack:
        cases = {}
        for networks in (0, 4, MAX_NETWORKS):
            network = stack.enter_context(AccessNetwork())
            network.put(None)
            hub = f"{networks} networks" if networks else "not watched"
            if networks:
                idle = network.on(network.hub, idle_microseconds, watch(network, networks))
                print(f"{hub}: {idle:.0f} µs of CPU for the queries of an idle poll")
            for what, port in PORTS.items():
                server, client = (
                    stack.enter_context(network.socket(host, socket.AF_INET, socket.SOCK_DGRAM))
                    for host in (network.server, network.peers)
                )
                server.bind((SERVER, port))
                client.connect((SERVER, port))
                cases[f"{hub}, {what}"] = client, server
        rounds = [[microseconds(*case) for case in cases.values()] for _ in range(options.rounds)]
    for name, times in zip(cases, zip(*rounds, strict=True), strict=True):
        spread = f"{min(times):.2f} to {max(times):.2f}"
        print(f"{name}: {statistics.median(times):.2f} µs of CPU a packet ({spread})")


if __name__ == "__main__":
    main()
