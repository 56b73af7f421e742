"""Runs a few seeds of the availability oracle, and shows that it notices each broken promise."""

from __future__ import annotations

from itertools import permutations

import pytest
import trio

from tests.simulation.availability.faults import Fault, Kind
from tests.simulation.availability.oracle import Oracle
from tests.simulation.availability.schedule import Availability
from tests.simulation.availability.truth import Truth
from tests.simulation.availability.world import FaultyWorld
from tests.simulation.daemon_simulator import simulate
from tests.simulation.jobs import Job, perform

pytestmark = pytest.mark.slow

SECONDS = 10.0
PLAIN_SEED = 7
"""It has three servers with the default timeouts."""


@pytest.mark.parametrize("seed", [3, 4, 7])
def test_services_move_only_when_another_node_would_do_better(seed: int) -> None:
    job = Job("availability", seed, SECONDS)
    report = perform(job)
    assert not report.violation, f"{report.violation}\nreplay: {job.replay}"
    assert any(name.startswith("fault") for name in report.counts)


# Each of these does harm that the oracle is not told about.


async def move_for_nothing(world: FaultyWorld) -> None:
    await world.order("n1", "transfer_leader")


def delay_of(name: str, seconds: float, jitter: float = 0.0) -> Fault:
    pairs = tuple(pair for pair in permutations(["n1", "n2", "n3"], 2) if name in pair)
    return Fault(Kind.DELAY, pairs=pairs, seconds=seconds, jitter=jitter)


async def move_for_a_delay_within_the_limit(world: FaultyWorld) -> None:
    world.inflict(delay_of("n1", 0.38), world.nursery)
    await move_for_nothing(world)


async def commit_nothing(world: FaultyWorld) -> None:
    for disk in world.disks.values():
        disk.stall()


async def start_late(world: FaultyWorld) -> None:
    for guard in world.services.guards.values():
        guard.services[0].start_seconds = 3.0
    world.inflict(Fault(Kind.CRASH, ("n1",)), world.nursery)


async def bounce(world: FaultyWorld) -> None:
    world.faults.append(Fault(Kind.DIALS, pairs=tuple(world.pairs())))  # This excuses one move.
    for old, new in [("n1", "n2"), ("n2", "n1")] * 2:
        await world.order(old, "transfer_leader", to=new)


async def interrupt(world: FaultyWorld) -> None:
    world.faults.append(Fault(Kind.FLAP, pairs=(("n1", "n2"), ("n1", "n3")), seconds=0.7))
    service = world.services.guards["n1"].services[0]
    while True:
        world.cuts += 1
        await service.start(service.tenures[-1])
        await trio.sleep(0.2)


@pytest.mark.parametrize(
    ("harm", "complaint"),
    [
        (move_for_nothing, "the services of n1 stop for no reason"),
        (move_for_a_delay_within_the_limit, "the services of n1 stop for no reason"),
        (commit_nothing, "nothing commits for 5.0 s"),
        (start_late, "no services for 2.0 s"),
        (bounce, "the lead bounces back to n1"),
        (interrupt, "n1 is interrupted 5 times"),
    ],
)
def test_the_oracle_notices(harm, complaint: str) -> None:
    class Harmed(Availability):
        async def _phases(self, world) -> None:
            await self._form(world)
            await self._settle()
            world.nursery.start_soon(harm, world)
            with trio.move_on_after(SECONDS):
                await Oracle(world).run()

    assert complaint in simulate(PLAIN_SEED, SECONDS, of=Harmed).violation


def test_a_majority_is_connected_only_within_the_limit_of_the_round_trip() -> None:
    able = []

    class Delayed(Availability):
        async def _phases(self, world) -> None:
            await self._form(world)
            await self._settle()
            for faults in [
                [delay_of("n3", 0.38)],
                [delay_of("n3", 0.40)],
                [delay_of("n3", 0.30, jitter=0.10)],
                [delay_of("n2", 0.25), delay_of("n3", 0.25), Fault(Kind.CRASH, ("n1",))],
            ]:
                await world.end_faults()
                for fault in faults:
                    world.inflict(fault, world.nursery)
                able.append(sorted(Truth(world).able))

    assert not simulate(PLAIN_SEED, SECONDS, of=Delayed).violation
    assert able == [["n1", "n2", "n3"], ["n1", "n2"], ["n1", "n2"], []]


SWITCHOVER = Fault(Kind.SWITCHOVER, ("n2",))
BRIEF_PAUSES = Fault(Kind.PAUSES, ("n2",), seconds=0.25, pause=0.4)


@pytest.mark.release
@pytest.mark.parametrize(
    "faults",
    [
        pytest.param([delay_of("n2", 0.433), SWITCHOVER], id="far"),
        # The round trip and the pause are each harmless, but their sum is above the limit.
        pytest.param([delay_of("n2", 0.3), SWITCHOVER, BRIEF_PAUSES], id="far and pausing"),
    ],
)
def test_a_new_leader_that_never_starts_its_services_gives_way(faults: list[Fault]) -> None:
    class Played(Availability):
        async def _phases(self, world) -> None:
            await self._form(world)
            await self._settle()
            oracle = Oracle(world)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(oracle.run)
                for fault in faults:
                    world.inflict(fault, nursery)
                await oracle.satisfied()
                nursery.cancel_scope.cancel()
            assert "n2" in world.checkers.leaders.values()

    assert not simulate(PLAIN_SEED, SECONDS, of=Played).violation
