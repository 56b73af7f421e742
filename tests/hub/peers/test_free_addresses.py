"""The count of free addresses, against the addresses that the cluster really gives out."""

import random

import pytest

from nefia.api.values import Duration
from nefia.base.errors import NefiaError
from nefia.hub.peers.free_addresses import FreeAddresses, Room, room_of
from tests.hub.peers.leader import Leader


@pytest.mark.parametrize("seed", range(10))
def test_a_device_can_be_added_exactly_if_an_address_is_counted_as_free(seed: int) -> None:
    chance = random.Random(seed)
    leader = Leader()
    if seed % 2:
        leader.defaults(reuse_addresses_after=Duration("1h"))
    names: list[str] = []
    for number in range(20):
        leader.driver.wait(chance.choice((0, 3_600_000)))
        if names and chance.random() < 0.3:
            leader.remove(names.pop(chance.randrange(len(names))))
        free = room_of(leader.directory, leader.driver.now_ms).free
        if free:
            names.append(leader.add(f"device-{number}").name)
            assert room_of(leader.directory, leader.driver.now_ms).free == free - 1
        else:
            with pytest.raises(NefiaError, match="address"):
                leader.add(f"device-{number}")


async def test_the_notice_follows_the_peers() -> None:
    leader = Leader()
    count = FreeAddresses("wg0")
    said = []
    for name in "abcd":
        leader.add(name)
        directory = leader.directory
        await count.update(directory.hub, directory.file.hooks, directory.registry, 0)
        said += [each.fact() for each in count.notices() if each.alerts]
    assert said == ["wg0 is running out of addresses for new devices: 0 of 6 are free"]


def test_a_tenth_is_nearly_full_but_a_link_between_two_sites_is_not() -> None:
    assert Room(free=25, total=254).is_nearly_full
    assert not Room(free=26, total=254).is_nearly_full
    assert not Room(free=0, total=2).is_nearly_full
