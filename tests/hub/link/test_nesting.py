"""Which peers lie inside another's networks, compared with `ipaddress`."""

from ipaddress import ip_network
from itertools import permutations, product
from random import Random
from types import SimpleNamespace

import pytest

from nefia.hub.link.nesting import inner_first, inner_peers

NETWORKS = (
    *("0.0.0.0/0", "10.0.0.0/8", "10.8.0.0/24", "10.8.0.0/25", "10.8.0.0/32", "10.8.0.255/32"),
    *("10.9.0.0/24", "192.0.2.1/32", "::/0", "fd00::/64", "fd00::1/128", "fd01::1/128"),
)


def peers_with(**networks):
    return {key: SimpleNamespace(networks=each) for key, each in networks.items()}


def lies_inside(inner, outer):
    pairs = product(map(ip_network, inner.networks), map(ip_network, outer.networks))
    return any(own.version == other.version and own.subnet_of(other) for own, other in pairs)


@pytest.mark.parametrize("most_networks", [1, 3])
def test_inner_peers_are_found_and_come_first(most_networks):
    for random in map(Random, range(100)):
        free = random.sample(NETWORKS, len(NETWORKS))
        sizes = {key: random.randint(0, most_networks) for key in "abcd"}
        peers = peers_with(**{key: [free.pop() for _ in range(n)] for key, n in sizes.items()})
        nested = {(a, b) for a, b in permutations(peers, 2) if lies_inside(peers[a], peers[b])}
        found = {(key, router) for router, keys in inner_peers(peers).items() for key in keys}
        assert found == nested

        def is_safe(order, nested=nested):
            return all(a in order[: order.index(b)] for a, b in nested if b in order)

        asked = random.sample(sorted(peers), random.randint(1, 4))
        order = inner_first(asked, peers)
        assert len(order) == len(set(order))
        assert set(asked) <= set(order)
        if any(map(is_safe, permutations(peers))):
            assert is_safe(order)
        if is_safe(asked):
            assert order == asked


def test_a_long_chain_of_routers_is_ordered():
    networks = {f"{n}": [f"10.{n // 250}.{n % 250}.0/24"] for n in range(2000)}
    for n in range(1, 2000):
        networks[f"{n}"].append(networks[f"{n - 1}"][0].replace(".0/24", ".1/32"))
    assert inner_first(["0"], peers_with(**networks)) == list(reversed(networks))
