"""What watching the clients' answers costs a forwarded packet, and an idle leader's poll.

    python -m benchmarks.answers [--rounds 15]

It needs root. The tunnel is a veth, so that no encryption hides the cost, and a packet crosses the
hub within the call that sends it. Each hub has the table of a tunnel without access rules, which is
all that 0.4.0 has there. The rounds of all hubs are interleaved. For whole idle daemons, run
`python -m benchmarks.idle --before bda0c918`.
"""

import argparse
import socket
import time
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_network

from benchmarks.per_packet import add_rounds_option, compare, udp_pair
from nefia.hub.answers.destinations import MAX_NETWORKS, Destination, Kind
from nefia.hub.answers.table import AnswerTable, Watched
from nefia.linux import nftables as nft
from tests.hub.access.access_network import SERVER, AccessNetwork

PACKETS, POLLS = 10_000, 1000
ENDPOINT = "10.1.0.1", 51820
PORTS = {"a packet of an open connection": 9, "a DNS query": 53}


def watch(network: AccessNetwork, networks: int) -> AnswerTable:
    """The server's network comes last, which is the worst case."""
    others = [f"10.2.{number}.0/24" for number in range(networks - 1)]
    destinations = [Destination(Kind.NAME_SERVER, ip_network(SERVER))]
    destinations += (Destination(Kind.NETWORK, ip_network(it)) for it in (*others, "10.1.0.0/24"))
    table = AnswerTable("wg0")
    ip, port = ENDPOINT
    watched = Watched(tuple(destinations), frozenset({socket.inet_aton(ip)}), port)
    network.on(network.hub, table.make, watched)
    return table


def microseconds(client: socket.socket, server: socket.socket) -> float:
    """Return the CPU time of one packet, as the mean of a question and its answer."""
    began = time.thread_time()
    for _ in range(PACKETS):
        client.send(b"x")
        server.sendto(*server.recvfrom(1))
        client.recv(1)
    return 1e6 * (time.thread_time() - began) / (2 * PACKETS)


def outer_microseconds(sender: socket.socket) -> float:
    """Return the CPU time of a packet to the hub's port, of the size of an encrypted SYN or ACK."""
    began = time.thread_time()
    for _ in range(PACKETS):
        sender.send(bytes(96))
    return 1e6 * (time.thread_time() - began) / PACKETS


def idle_microseconds(table: AnswerTable) -> float:
    began = time.thread_time()
    for _ in range(POLLS):
        nft.generation()
        table.question_count()
        table.outer_count()
    return 1e6 * (time.thread_time() - began) / POLLS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_rounds_option(parser)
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
                pair = udp_pair(network, network.peers, network.server, (SERVER, port), stack)
                cases[f"{hub}, {what}"] = partial(microseconds, *pair)
            sender, _ = udp_pair(network, network.server, network.hub, ENDPOINT, stack)
            cases[f"{hub}, a small outer packet"] = partial(outer_microseconds, sender)
        compare(cases, options.rounds)


if __name__ == "__main__":
    main()
