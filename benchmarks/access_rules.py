"""What access rules cost a forwarded packet, by the number of peers and of rules.

python -m benchmarks.access_rules [--rounds 15] [--peers 100 10000] [--groups 5]

It needs root. The tunnel is a veth, so that no encryption hides the cost, and a packet crosses the
hub within the call that sends it. The rounds of all hubs are interleaved. Loading the large table
holds nftables' lock, so run nothing else meanwhile.
"""

import argparse
import socket
import time
from contextlib import ExitStack
from functools import partial
from ipaddress import ip_address

from benchmarks.per_packet import add_rounds_option, compare, udp_pair
from nefia.api.hub.access import MAX_RULES
from tests.hub.access.access_network import SERVER, AccessNetwork, restriction

PACKETS = 3_000
"""Short rounds let all hubs meet the same changes in the machine's speed."""
SENDER = "10.77.0.11"
OTHERS = range(1, 200)
MORE_RULES = {
    "1 rule": [],
    "200 rules for other hosts": [f"10.1.{n}.2/32 9/udp" for n in OTHERS],
    "200 rules for other ports": [f"{SERVER}/32 {9 + 2 * n}/udp" for n in OTHERS],
    "200 mixed rules": [f"10.1.{n}.2/32 {f'{n % 20}/udp' if n % 20 else ''}" for n in OTHERS],
}
"""What each group has before the rule that the packets match."""
MEMBERS = [(f"10.1.0.{n}", 9700) for n in (1, 3, 4)]


def load(network: AccessNetwork, peers: int, groups: int, more: str) -> None:
    of_group = [*MORE_RULES[more], f"{SERVER}/32 9/udp"]
    rules = [f"g{n} {each}" for n in range(groups) for each in of_group]
    group_of = {f"{ip_address(SENDER) + n}/32": f"g{n % groups}" for n in range(peers)}
    began = time.perf_counter()
    network.put(restriction(group_of, *rules), *MEMBERS)
    loaded = time.perf_counter()
    looked_up_last = max(group_of.values())
    network.put(restriction(group_of | {f"{SENDER}/32": looked_up_last}, *rules), *MEMBERS)
    first, changed = 1000 * (loaded - began), 1000 * (time.perf_counter() - loaded)
    print(f"{peers} peers, {more}: {first:.0f} ms to load, {changed:.0f} ms to change one")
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
    parser.add_argument("--groups", type=int, default=5, help="more than 5 get one rule each")
    options = parser.parse_args()
    with ExitStack() as stack:
        hubs = {}
        fewest, *larger = options.peers
        if options.groups * (len(OTHERS) + 1) > MAX_RULES:
            cases = [(peers, "1 rule") for peers in options.peers]
        else:
            cases = [(fewest, more) for more in MORE_RULES]
            cases += [(peers, "200 mixed rules") for peers in larger]
        for peers, more in ((0, ""), *cases):
            network = stack.enter_context(AccessNetwork())
            if peers:
                load(network, peers, options.groups, more)
            sender, _ = udp_pair(network, network.peers, network.server, (SERVER, 9), stack)
            name = f"{peers} peers, {more}" if peers else "no table"
            hubs[name] = partial(microseconds, network, sender)
        compare(hubs, options.rounds)


if __name__ == "__main__":
    main()
