"""What happens in a history. Each fault repairs itself, and returns how many messages it may cause.

The faults of one lane follow each other, and the lanes run side by side.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random

import trio

from nefia.base.errors import NefiaError
from tests.alerts.histories.world import NODES, SERVICE, Episode, World
from tests.alerts.simulated import MAIL

Fault = Callable[[World, Random], Awaitable[int]]


async def inflict(world: World, random: Random, lane: Sequence[Fault], until: float) -> None:
    while True:
        await trio.sleep(random.uniform(20, 90))
        start = trio.current_time()
        if start >= until:
            return
        fault = random.choice(lane)
        allowed = await fault(world, random)
        world.record.episodes.append(Episode(fault.__name__, start, trio.current_time(), allowed))


# Machines.


async def power_cut(world: World, random: Random) -> int:
    async with world.without(random.choice(NODES)):
        await trio.sleep(random.uniform(2, 120))
        if has_bad_luck := random.random() < 0.5:
            await _second_failure(world, random)
    return 5 if has_bad_luck else 2


async def loose_power_cable(world: World, random: Random) -> int:
    name = random.choice(NODES)
    for _ in range(random.randint(3, 5)):
        async with world.without(name):
            await trio.sleep(random.uniform(18, 30))
        await trio.sleep(random.uniform(8, 20))
    return 5


async def loose_network_cable(world: World, random: Random) -> int:
    name = world.nodes.follower()
    for _ in range(3):
        async with world.without(name, has_power=True):
            await trio.sleep(random.uniform(80, 95))
        await trio.sleep(random.uniform(35, 50))
    return 5


async def maintenance(world: World, random: Random) -> int:
    name = random.choice(NODES)
    await world.command("drain", id=name)
    world.in_maintenance.add(name)
    await trio.sleep(10)
    async with world.without(name):
        await trio.sleep(random.uniform(30, 220))
        if has_bad_luck := random.random() < 0.3:
            await _second_failure(world, random)
    await trio.sleep(10)
    world.in_maintenance.clear()
    await world.command("resume", id=name)
    return 3 if has_bad_luck else 0


async def _second_failure(world: World, random: Random) -> None:
    async with world.without(random.choice(sorted({*NODES} - world.away))):
        await trio.sleep(random.uniform(20, 130))
    await trio.sleep(random.uniform(5, 50))


async def lost_quorum(world: World, random: Random) -> int:
    has_power = random.random() < 0.3
    async with world.without(*random.sample(NODES, 2), has_power=has_power):
        await trio.sleep(random.uniform(20, 150))
    return 7 if has_power else 3


async def blackout(world: World, random: Random) -> int:
    async with world.without(*NODES):
        await trio.sleep(random.uniform(40, 120))
    return 1


async def switchover(world: World, random: Random) -> int:
    world.say("switchover")
    with suppress(NefiaError):
        await world.nodes.ask(world.nodes.leader or NODES[0], "transfer_leader")
    return 0


async def move_without_devices(world: World, random: Random) -> int:
    if name := world.truth().runs_on:
        world.say("the devices cannot follow a move")
        world.devices_stuck_on = name
        async with world.without(name):
            await trio.sleep(random.uniform(30, 60))
        await trio.sleep(random.uniform(0, 40))
        world.devices_stuck_on = None
    return 3


# Services and warnings.


def _crash(world: World) -> None:
    if name := world.truth().runs_on:
        world.say("the service crashes")
        world.service_on(name).fail()
        world.record.crashes.append(trio.current_time())


async def crash_loop(world: World, random: Random) -> int:
    for _ in range(4):
        _crash(world)
        await trio.sleep(random.uniform(32, 50))
    return 2


async def broken_service(world: World, random: Random) -> int:
    """It starts nowhere, so nefia tries each node. An operator may stop it for the repair."""
    for name in NODES:
        world.service_on(name).broken = "exit code 1"
    world.say("the service is broken")
    _crash(world)
    await trio.sleep(random.uniform(20, 150))
    for name in NODES:
        world.service_on(name).broken = ""
    world.say("the service is repaired")
    if random.random() < 0.5:
        await stopped_service(world, random)
    return 7


async def stopped_service(world: World, random: Random) -> int:
    world.is_stopped = True
    await world.command("service_stop", name=SERVICE)
    await trio.sleep(random.uniform(60, 160))
    await world.command("service_start", name=SERVICE)
    world.is_stopped = False
    return 1


async def flapping_nat(world: World, random: Random) -> int:
    for seconds in (*[20] * random.randint(0, 4), random.uniform(20, 150)):
        world.say(f"no NAT for {seconds:.0f} s")
        world.lacks_nat = True
        await trio.sleep(seconds)
        world.lacks_nat = False
        await trio.sleep(random.uniform(15, 40))
    return 8


async def flapping_disk(world: World, random: Random) -> int:
    name = random.choice(NODES)
    for _ in range(random.randint(1, 6)):
        seconds = random.choice((5, 10, 15, 70))
        world.say(f"{name}: a full disk for {seconds} s")
        world.full_disks.add(name)
        await trio.sleep(seconds)
        world.full_disks.clear()
        await trio.sleep(random.uniform(15, 30))
    return 8


# The channel.


async def failing_channel(world: World, random: Random) -> int:
    await trio.sleep(random.uniform(0, 150))
    world.say("the channel fails")
    world.phone.broken.add(MAIL.name)
    await trio.sleep(random.uniform(10, 90))
    world.phone.broken.clear()
    world.say("the channel works")
    return 0


LANES: tuple[Sequence[Fault], ...] = (
    (
        power_cut,
        loose_power_cable,
        loose_network_cable,
        maintenance,
        lost_quorum,
        blackout,
        switchover,
        move_without_devices,
    ),
    (crash_loop, broken_service, stopped_service, flapping_nat, flapping_disk),
    (failing_channel,),
)
