"""What the kernel has to validate grows with the groups, and not with the peers."""

from ipaddress import ip_network
from itertools import product
from random import Random

import pytest

from nefia.hub.access.expressions import IPV4, IPV6
from nefia.hub.access.group_chains import addresses_of
from nefia.hub.access.layout import layout_of
from nefia.hub.access.source_chains import SourceChains
from nefia.linux.netlink import packed
from tests.hub.access.access_network import restriction


def peers(count, groups):
    return {f"10.77.{n // 250}.{n % 250}/32": f"g{n % groups}" for n in range(count)}


def test_more_peers_change_no_rule():
    rules = [f"g{n} any" for n in range(20)]
    few = layout_of("wg0", restriction(peers(20, groups=20), *rules))
    many = layout_of("wg0", restriction(peers(1000, groups=20), *rules))
    assert many.chains == few.chains
    assert many.interval_sets == few.interval_sets


@pytest.mark.parametrize(("groups", "lookups"), [(1, 1), (5, 4), (200, 10), (1200, 12)])
def test_the_lookups_for_a_packet_grow_with_the_logarithm_of_the_groups(groups, lookups):
    chains = SourceChains(peers(groups, groups)).chains

    def most_lookups(name):
        rules = range(1, len(chains.get(name, ())) + 1)
        return max((number + most_lookups(f"{name}/{number}") for number in rules), default=0)

    assert most_lookups("from/v4/32") == lookups


def test_a_blocked_network_is_caught_at_its_own_prefix_length_and_leads_to_no_group():
    """Otherwise its packets would go on to the shorter prefix of the router around it."""
    chains = SourceChains({"10.50.0.0/16": "staff", "10.50.7.0/24": None, "10.9.9.0/24": "staff"})
    sets = {each.name: addresses for each, addresses in chains.sets.items()}

    assert packed("10.50.7.0") in sets["from/v4/24"]
    assert sets["from/v4/24/staff"] == {packed("10.9.9.0")}


def test_a_target_of_peers_has_their_own_addresses_and_no_routed_or_blocked_one():
    groups = {
        "10.77.0.2/32": "staff",
        "10.77.0.3/32": "printers",
        "fd00::3/128": "printers",
        "10.77.0.4/32": None,
        "192.168.9.0/24": "printers",
    }
    sets = layout_of("wg0", restriction(groups, "staff group:printers", "it peers")).sets

    assert sets[addresses_of("group:printers", IPV4)] == {packed("10.77.0.3")}
    assert sets[addresses_of("group:printers", IPV6)] == {packed("fd00::3")}
    assert sets[addresses_of("peers", IPV4)] == {packed("10.77.0.2"), packed("10.77.0.3")}


def test_each_target_has_exactly_the_addresses_of_its_peers():
    random = Random(0)
    networks = [f"10.8.0.{n}/32" for n in range(20)] + [f"fd00::{n}/128" for n in range(1, 20)]
    networks += ["10.9.0.0/24", "fd01::/64"]
    groups = {each: random.choice(["staff", "printers", "", None]) for each in networks}
    targets = ("peers", "group:printers", "group:nobody")

    sets = layout_of("wg0", restriction(groups, *(f"staff {to}" for to in targets))).sets

    for to, (number, version) in product(targets, ((4, IPV4), (6, IPV6))):
        expected = set()
        for text, group in groups.items():
            network = ip_network(text)
            is_meant = group is not None and to in ("peers", f"group:{group}")
            if is_meant and network.version == number and network.num_addresses == 1:
                expected.add(network.network_address.packed)
        assert sets[addresses_of(to, version)] == expected
