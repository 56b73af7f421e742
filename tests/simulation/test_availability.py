"""Runs a few seeds of the availability oracle, and shows that it notices each broken promise."""

from itertools import pairwise, permutations
from unittest.mock import patch

import pytest
import trio

from nefia.net.transfer import BLOCK_BYTES
from tests.simulation.availability.faults import Fault, Kind
from tests.simulation.availability.oracle import Oracle
from tests.simulation.availability.schedule import Availability
from tests.simulation.availability.truth import Truth
from tests.simulation.availability.world import FaultyWorld
from tests.simulation.daemon_simulator import simulate
from tests.simulation.jobs import Job, perform
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

SECONDS = 10.0
PLAIN_SEED = 7
"""It has three servers with the default timeouts."""
SEED_OF_FOUR = 19
"""The same with four servers."""


@pytest.mark.parametrize("seed", mostly_for_release([3, 4, 7], landing=1))
def test_services_move_only_when_another_node_would_do_better(seed: int) -> None:
    job = Job("availability", seed, SECONDS)
    report = perform(job)
    assert not report.violation, f"{report.violation}\nreplay: {job.replay}"
    assert any(name.startswith("fault") for name in report.counts)


# Each of these does harm that the oracle is not told about.


@pytest.mark.release
def test_a_voter_that_has_missed_an_addition_does_not_vouch_for_the_new_node() -> None:
    assert not simulate(145143801, 10, of=Availability).violation


async def move_for_nothing(world: FaultyWorld) -> None:
    await world.order("n1", "transfer_leader")


def delay_of(name: str, seconds: float, jitter: float = 0.0, voters: int = 3) -> Fault:
    names = [f"n{number}" for number in range(1, voters + 1)]
    pairs = tuple(pair for pair in permutations(names, 2) if name in pair)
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


async def circulate(world: FaultyWorld) -> None:
    """No node is able under this fault, so only the number of moves is judged."""
    world.faults.append(Fault(Kind.TURNS, ("n1", "n2", "n3"), seconds=0.6, pause=1.0))
    await pass_around(world, ["n1", "n2", "n3", "n1", "n2"])


async def hand_back(world: FaultyWorld) -> None:
    world.faults.append(Fault(Kind.PAUSES, ("n1",), seconds=0.6, pause=1.0))
    world.faults.append(Fault(Kind.SLOW, ("n2",), seconds=0.01))
    world.disks["n2"].sync_seconds = 0.01  # This excuses a move from n2, but not one to n1.
    await pass_around(world, ["n1", "n2", "n1"])


async def pass_around(world: FaultyWorld, names: list[str]) -> None:
    for old, new in pairwise(names):
        await trio.sleep(0.2)
        await world.order(old, "transfer_leader", to=new)


async def interrupt(world: FaultyWorld) -> None:
    world.faults.append(Fault(Kind.FLAP, pairs=(("n1", "n2"), ("n1", "n3")), seconds=0.7))
    service = world.services.guards["n1"].services[0]
    while True:
        world.cuts += 1
        await service.start(service.tenures[-1])
        await trio.sleep(0.2)


@pytest.mark.release
@pytest.mark.parametrize(
    ("harm", "complaint"),
    [
        (move_for_nothing, "the services of n1 stop for no reason"),
        (move_for_a_delay_within_the_limit, "the services of n1 stop for no reason"),
        (commit_nothing, "nothing commits for 5.0 s"),
        (start_late, "no services for 2.0 s"),
        (bounce, "the lead bounces back to n1"),
        (circulate, "the lead circulates, in 4 moves"),
        (hand_back, "n2 hands the lead straight back to n1"),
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
    assert "n2" in leaders_under(faults)


@pytest.mark.release
def test_two_servers_that_pause_in_turn_beside_a_witness_keep_their_roles() -> None:
    pauses = Fault(Kind.TURNS, ("n1", "n2"), seconds=0.6, pause=1.5)
    assert leaders_under([pauses], witness="n3") == ["n1"]


@pytest.mark.release
def test_brief_pauses_on_a_slow_link_that_both_servers_share_move_nothing() -> None:
    """The pause and the delay are each harmless, but together they end any leader's lease."""
    delay = Fault(Kind.DELAY, pairs=(("n1", "n2"),), seconds=0.34)
    pauses = Fault(Kind.TURNS, ("n1", "n2"), seconds=0.27, pause=1.2)
    # On such a link, replacing a silent connection can take so long that n1 needs a new term.
    assert {*leaders_under([Fault(Kind.CRASH, ("n3",)), delay, pauses])} == {"n1"}


@pytest.mark.release
def test_pauses_of_a_voter_that_every_leader_needs_move_nothing() -> None:
    """n1 answers pings, but cannot store a new term. So n3 would need n4 just as n2 does."""
    stalled = Fault(Kind.STALLED, ("n1",))
    pauses = Fault(Kind.TURNS, ("n4",), seconds=0.6, pause=3.0)
    assert leaders_under([stalled, pauses], witness="n4", seed=SEED_OF_FOUR) == ["n1", "n2"]


@pytest.mark.release
def test_a_suspect_successor_with_a_slow_disk_does_not_hand_the_lead_straight_back() -> None:
    leaders = []

    class Played(Availability):
        async def _phases(self, world) -> None:
            world.network.blocks_udp = False
            world.witnesses.add("n3")
            await self._form(world)
            await self._settle()
            await world.up["n1"].node.placement.records.note_strike("n2", is_suspect=True)
            await trio.sleep(0.2)
            world.inflict(Fault(Kind.SLOW, ("n2", "n3"), seconds=1.0), world.nursery)
            cut = world.block(delay_of("n1", 0).pairs)
            await world.wait_for(lambda: world.leader == "n2", SECONDS)
            world.unblock(cut)
            await trio.sleep(SECONDS)
            leaders.extend(world.checkers.leaders.values())
            assert world.owner == "n2"

    assert not simulate(PLAIN_SEED, SECONDS, of=Played).violation
    assert leaders == ["n1", "n2"]


@pytest.mark.release
def test_a_flapping_leader_that_wins_each_new_term_gives_way() -> None:
    """It is back before the slow voter has stored its vote for another node."""
    cuts = Fault(Kind.FLAP, pairs=delay_of("n1", 0).pairs, seconds=1.3, pause=4.0)
    leaders = leaders_under([Fault(Kind.SLOW, ("n3",), seconds=1.0), cuts], witness="n3")
    assert leaders[-1] == "n2"


@pytest.mark.release
@pytest.mark.parametrize(
    ("delay", "sync", "moves"), [(0.53, 1.2, 1), (0.45, 2.4, 1), (0.53, 2.4, 2)]
)
def test_a_leader_elected_by_a_far_voter_waits_for_the_slow_one(delay, sync, moves) -> None:
    """The slow leader resigns. Its successor's lease needs it, once it has stored the new term."""
    faults = [Fault(Kind.SLOW, ("n1",), seconds=sync), delay_of("n4", delay, voters=4)]
    assert len(leaders_under(faults, seed=SEED_OF_FOUR)) == 1 + moves


@pytest.mark.release
@pytest.mark.parametrize("silence", [Kind.STALLED, Kind.CRASH])
def test_a_leader_elected_by_a_far_voter_gives_way_if_the_other_stays_silent(silence: Kind) -> None:
    delay = Fault(Kind.DELAY, pairs=(("n2", "n4"), ("n4", "n2")), seconds=0.53)
    faults = [delay, Fault(silence, ("n3",)), SWITCHOVER]
    assert leaders_under(faults, seed=SEED_OF_FOUR) == ["n1", "n2", "n1"]


@pytest.mark.release
def test_large_changes_to_a_member_behind_a_narrow_link_move_nothing() -> None:
    narrow = Fault(Kind.NARROW, ("n3",), seconds=0.5, pause=1.0, megabits=5.0)
    assert leaders_under([narrow]) == ["n1"]


def leaders_under(faults: list[Fault], witness: str = "", seed: int = PLAIN_SEED) -> list[str]:
    """Let the oracle judge these faults, and return the leader of each term."""
    leaders = []

    class Played(Availability):
        async def _phases(self, world) -> None:
            world.network.blocks_udp = False
            if witness:
                world.witnesses.add(witness)
            with patch("nefia.net.transfer.BLOCK_BYTES", BLOCK_BYTES):
                await self._form(world)
                await self._settle()
                oracle = Oracle(world)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(oracle.run)
                    for fault in faults:
                        world.inflict(fault, nursery)
                    await oracle.satisfied()
                    nursery.cancel_scope.cancel()
            leaders.extend(name for _, name in sorted(world.checkers.leaders.items()))

    assert not simulate(seed, SECONDS, of=Played).violation
    return leaders
