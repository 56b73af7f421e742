"""Measure what 50,000 open connections cost a hub with 1,000 peers, and its throughput.

    python -m benchmarks.many_connections [--trials 3] [--seconds 10] [--connections 50000]

It needs root, iperf3 and wireguard-go. The network is that of `tests.lab.office_hub`. The idle
connections are put into the leader's kernel directly, spread over the peers. Beside them, a laptop
opens and closes 250 real TCP connections a second, which makes 500 changes. A takeover is the pause
of a UDP stream, which has a packet every 20 ms. CPU is that of the daemons alone.

For throughput, uploads alternate between the idle hub and a tunnel of two peers that plain wg-quick
runs with a masquerade rule. The exit status is 1 if the load has caused a failover, or a takeover
has lost the connections.
"""

import argparse
import json
import signal
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from ipaddress import IPv4Address
from itertools import cycle
from pathlib import Path

from benchmarks.measure import (
    TUNNEL_PROGRAMS,
    cpu_of,
    machine,
    memory_mib,
    positive,
    require_programs,
    table,
)
from nefia.tls.tunnel_keys import new_private_key, public_key_of
from tests.lab.conversations import Conversation, bound_socket, lost_among, udp_pair
from tests.lab.machines.namespace import namespaces
from tests.lab.moves import Moves
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.office_hub import OfficeHub
from tests.lab.site import Site
from tests.lab.tunnels import IPV4, MASQUERADE
from tests.waiting import at_leisure

PEERS = 1000
FIRST_PEER = IPv4Address("10.77.1.0")
OPENED_PER_SECOND = 250
LISTENERS = 8
"""A laptop's ports would not last for a single one, since each waits for a minute after its use."""
EVENTS = ("switchover", "kill")
SETTLE_SECONDS = 3.0
UPLOADS = 9
MAX_UPLOAD_SECONDS = 15


def add_peers(office: OfficeHub) -> None:
    with office.file.open("a") as file:
        for number in range(PEERS - len(office.laptops)):
            key = public_key_of(new_private_key())
            file.write(f"[Peer]\nPublicKey = {key}\nAllowedIPs = {FIRST_PEER + number}\n")


@contextmanager
def churn(office: OfficeHub) -> Iterator[None]:
    is_over = threading.Event()

    def run(listeners: list[socket.socket]) -> None:
        office.laptops[1].host.move_thread_here()
        due = time.monotonic()
        for listener in cycle(listeners):
            due = max(due + 1 / OPENED_PER_SECOND, time.monotonic() - 1)
            if is_over.wait(due - time.monotonic()):
                return
            with suppress(OSError), socket.create_connection(listener.getsockname(), 0.2):
                listener.accept()[0].close()

    with ExitStack() as stack:
        listeners = [
            stack.enter_context(bound_socket(office.server, IPV4.server)) for _ in range(LISTENERS)
        ]
        for each in listeners:
            each.listen()
            each.settimeout(0.2)
        stack.enter_context(ThreadPoolExecutor(1)).submit(run, listeners)
        stack.callback(is_over.set)
        yield


def takeover(office: OfficeHub, event: str, connections: int) -> float:
    await_copies(office, connections)
    laptop, server = udp_pair(
        office.laptops[0].new_socket(socket.SOCK_DGRAM),
        bound_socket(office.server, IPV4.server, socket.SOCK_DGRAM),
    )
    with closing(Conversation(server, laptop)) as stream:
        time.sleep(SETTLE_SECONDS)
        with Moves(office.site).after(event):
            assert not lost_among({"the stream": stream})
    office.site.settle()
    return stream.pause


def await_copies(office: OfficeHub, count: int) -> None:
    """Under churn, a copy is hardly ever without a change to come."""

    def are_whole() -> bool:
        copies = office.detail().get("copies", ())
        return sum(it["behind_ms"] is not None and it["connections"] >= count for it in copies) == 2

    at_leisure(are_whole, "both standbys have the connections")


def figures(office: OfficeHub, connections: int, trials: int, seconds: int) -> list[object]:
    await_copies(office, connections)
    time.sleep(SETTLE_SECONDS)
    standby, _, leader = Moves(office.site).in_turn()
    nodes = leader, standby
    term = nodes[0].status()["term"]
    before = [cpu_of([each.pid]) for each in nodes]
    time.sleep(seconds)
    used = [cpu_of([each.pid]) - then for each, then in zip(nodes, before, strict=True)]
    assert nodes[0].status()["term"] == term, "the load has caused a failover"
    found: list[object] = [f"{100 * each / seconds:.1f} %" for each in used]
    found += [f"{memory_mib(each.pid):.0f} MiB" for each in nodes]
    for event in EVENTS:
        pauses = [takeover(office, event, connections) for _ in range(trials)]
        found.append(f"{statistics.median(pauses):.2f} / {max(pauses):.2f} s")
    await_copies(office, connections)
    return found


def megabits(office: OfficeHub, seconds: int) -> float:
    office.await_server()
    length = str(min(seconds, MAX_UPLOAD_SECONDS))
    said = office.laptops[0].host.run("iperf3", "--json", "-c", IPV4.server, "-t", length)
    return json.loads(said)["end"]["sum_received"]["bits_per_second"] / 1e6


@contextmanager
def new_office() -> Iterator[OfficeHub]:
    kind = namespaces(raft={})
    with tempfile.TemporaryDirectory() as name, Site(Path(name), kind, network=DUAL_STACK) as site:
        yield OfficeHub(site)


def throughputs(office: OfficeHub, seconds: int) -> list[list[object]]:
    with new_office() as plain:
        plain.site.machines[0].host.shell(
            "sysctl -qw net.ipv4.ip_forward=1",
            f"nft '{MASQUERADE}'",
            f"ip address add {VIRTUAL_IP}/24 dev eth0",
            f"wg-quick up {plain.file}",
        )
        plain.connect_laptops()
        sites = {"nefia": office, "wg-quick": plain}
        for site in sites.values():
            site.server.keep("iperf3", "-s", "-B", IPV4.server)
        rates: dict[str, list[float]] = {name: [] for name in sites}
        for _ in range(UPLOADS):
            for name, site in sites.items():
                rates[name].append(megabits(site, seconds))
    return [[name, statistics.median(each), min(each), max(each)] for name, each in rates.items()]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--trials", type=positive, default=3)
    parser.add_argument("--seconds", type=positive, default=10)
    parser.add_argument("--connections", type=positive, default=50_000)
    options = parser.parse_args()
    require_programs(TUNNEL_PROGRAMS | {"iperf3": "iperf3"})
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n", flush=True)
    with new_office() as office:
        add_peers(office)
        office.form()
        office.await_endpoints()
        rates = throughputs(office, options.seconds)
        print(table(["Mbit/s", "median", "least", "most"], rates), flush=True)
        rows = [["none", *figures(office, 0, options.trials, options.seconds)]]
        crowd = [str(FIRST_PEER + each) for each in range(PEERS - len(office.laptops))]
        office.plant_connections(crowd, options.connections)
        with churn(office):
            found = figures(office, options.connections, options.trials, options.seconds)
        rows.append([f"{options.connections:,}", *found])
        costs = ("leader's CPU", "standby's CPU", "leader's memory", "standby's memory")
        print(table(["connections", *costs, *EVENTS], rows), flush=True)


if __name__ == "__main__":
    main()
