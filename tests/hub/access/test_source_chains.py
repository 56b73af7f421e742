"""What the kernel has to validate grows with the groups, and not with the peers."""

from nefia.hub.access.layout import layout_of
from nefia.hub.access.source_chains import FAN_OUT, SourceChains
from tests.hub.access.access_network import restriction


def peers(count, groups):
    return {f"10.77.{n // 250}.{n % 250}/32": f"g{n % groups}" for n in range(count)}


def test_more_peers_change_no_rule():
    rules = [f"g{n} any" for n in range(20)]
    few = layout_of("wg0", restriction(peers(20, groups=20), *rules))
    many = layout_of("wg0", restriction(peers(1000, groups=20), *rules))
    assert many.chains == few.chains
    assert many.interval_sets == few.interval_sets


def test_no_chain_is_long_however_many_groups_there_are():
    chains = SourceChains(peers(200, groups=200)).chains
    assert max(map(len, chains.values())) <= FAN_OUT
    assert max(name.removeprefix("from/v4/32").count("/") for name in chains) == 2
