"""The course of one seed: its cluster, and the faults and changes of membership that it meets."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from unittest.mock import patch

import trio
from attrs import evolve

from nefia.base.errors import NefiaError
from nefia.net.transfer import BLOCK_BYTES
from nefia.raft.timing import Options
from tests.simulation.availability.bounds import HARMLESS_CUT_SECONDS
from tests.simulation.availability.draws import draw_fault, draw_kind
from tests.simulation.availability.faults import Kind
from tests.simulation.availability.oracle import WRITE_SECONDS, Oracle
from tests.simulation.availability.world import LARGE_BYTES, MTU_BYTES, FaultyWorld
from tests.simulation.checkers import require
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_simulator import Simulation
from tests.simulation.daemon_world import World
from tests.simulation.report import Report

REST_SECONDS = 2.0
SETTLE_SECONDS = 60.0
STAGGER_SECONDS = 4.0
"""The longest time from a fault to the next one, to a restart or to a change of membership."""

BRIEF_CHANCE = 0.3
FAULT_COUNTS = (1, 2, 2, 3, 3, 3)
FAR_CHANCE = 0.3
"""The chance that the first fault is a delay, as if a node stood on another continent."""
RESTART_CHANCE = 0.6
CHANGE_CHANCE = 0.3
UNEQUAL_CHANCE = 0.25
TLS_CHANCE = 0.3

TIMEOUTS = (
    Options(),
    Options(election_timeout=2.0),
    Options(heartbeat_timeout=1.5, election_timeout=1.5, leader_lease=0.75),
    Options(heartbeat_timeout=3.0, election_timeout=3.0),
)


class Availability(Simulation):
    """Three to five voters, of which some may be witnesses, and one node that may join them."""

    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        self.random = random = Random(f"availability {scenario.seed}")
        voters = random.choice([3, 3, 3, 4, 5, 5])
        calm = evolve(
            scenario,
            size=voters + 1,
            voters=voters,
            options=Options(),
            delay=random.choice([0.0001, 0.002]),
            jitter=random.choice([0.0, 0.001]),
            write_seconds=random.choice([0.0005, 0.005]),
            rates=(*scenario.rates, *[1.0] * voters)[: voters + 1],
            stall_chance=0.0,
            backs_off=True,
        )
        self._victims: list[str] = []
        """The nodes at which the present faults were aimed."""
        super().__init__(calm, report, journal)

    def _new_world(self, nursery: trio.Nursery) -> World:
        self.world = world = FaultyWorld(nursery, self.scenario, self.journal)
        random, voters = self.random, self.scenario.voters
        world.witnesses.update(world.names[voters - random.randint(0, voters // 2) : voters])
        if random.random() < UNEQUAL_CHANCE:
            world.options = {name: random.choice(TIMEOUTS) for name in world.names}
            self.journal.count("fault unequal timeouts")
            self.journal.record("-", f"timeouts: {world.options}")
        if random.random() < TLS_CHANCE:
            world.network.handshake_bytes = 2 * MTU_BYTES
        return world

    async def _phases(self, world: World) -> None:
        # With the scenario's tiny blocks, a snapshot would take thousands of slow writes.
        with patch("nefia.net.transfer.BLOCK_BYTES", BLOCK_BYTES):
            await self._form(world)
            await self._settle()
            end = trio.current_time() + self.scenario.seconds
            while trio.current_time() < end:
                await (self._brief if self.random.random() < BRIEF_CHANCE else self._lasting)()
                await self._settle()
        world.checkers.leases_never_overlap(world.leaderships)
        world.checkers.lives_never_overlap(world.services.lives)
        self.journal.count("entries committed", world.checkers.committed_index)

    @asynccontextmanager
    async def _writing(self) -> AsyncIterator[None]:
        async def trickle() -> None:
            while True:
                size_bytes = self.world.random.choice([1, 1, LARGE_BYTES])
                nursery.start_soon(self.world.write, self.world.leader, size_bytes)
                await trio.sleep(WRITE_SECONDS)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(trickle)
            yield
            nursery.cancel_scope.cancel()

    async def _settle(self) -> None:
        """End all faults, and wait until all members are caught up and the services are at rest."""
        world = self.world
        await world.end_faults()
        deadline = trio.current_time() + SETTLE_SECONDS
        async with self._writing():
            while True:
                lives, index = world.serving(), world.checkers.committed_index
                await trio.sleep(REST_SECONDS)
                members = world.named()
                is_caught_up = all(
                    world.up[name].machine.applied_index > index
                    and world.up[name].raft.log.configuration.voters == members
                    for name in members
                )
                if world.owner and lives == world.serving() and is_caught_up:
                    return
                require(trio.current_time() < deadline, "all is healed, but there is no rest")

    # Faults that must not disturb the services.

    async def _brief(self) -> None:
        kinds: dict[str, Callable[[str], Awaitable[None]]] = {
            "short cut": self._short_cut,
            "lossy link": self._lossy_links,
            "stalled disks": self._stall_disks,
        }
        kind = "stalled disks" if self.scenario.blocks_udp else self.random.choice(sorted(kinds))
        leader, lives = self.world.owner, self.world.serving()
        assert leader
        self.journal.count(f"fault {kind}")
        async with self._writing():
            await kinds[kind](leader)
            await trio.sleep(REST_SECONDS)
        require(self.world.serving() == lives, f"the services of {leader} stop for a {kind}")

    async def _short_cut(self, leader: str) -> None:
        pairs, seconds = self.world.pairs(), self.random.uniform(0.05, HARMLESS_CUT_SECONDS)
        pairs = self.random.choice(
            [pairs, [p for p in pairs if leader in p], [p for p in pairs if p[1] == leader]]
        )
        self.journal.record("-", f"cut for {seconds:.3f} s: {pairs}")
        block = self.world.block(pairs)
        await trio.sleep(seconds)
        self.world.unblock(block)

    async def _lossy_links(self, leader: str) -> None:
        network = self.world.network
        self.journal.record("-", "150 ms round trip, and 5 % loss")
        network.delay_seconds, network.loss = 0.075, 0.05
        await trio.sleep(self.random.uniform(1.0, 8.0))
        network.delay_seconds, network.loss = self.scenario.delay, 0.0

    async def _stall_disks(self, leader: str) -> None:
        names = [name for name in self.world.names if name != leader or self.random.random() < 0.5]
        self.journal.record("-", f"the disks of {names} stall")
        for name in names:
            self.world.disks[name].stall()
        await trio.sleep(self.random.uniform(0.5, 10.0))
        for name in names:
            self.world.disks[name].release()

    # Faults that last or recur.

    async def _lasting(self) -> None:
        world, random = self.world, self.random
        kinds = [draw_kind(random) for _ in range(random.choice(FAULT_COUNTS))]
        if random.random() < FAR_CHANCE:
            kinds[0] = Kind.DELAY
        steps: list[Callable[[trio.Nursery], None]] = [partial(self._add_fault, k) for k in kinds]
        if random.random() < CHANGE_CHANCE:
            steps.insert(random.randint(0, len(steps)), self._add_change)
        self._victims.clear()
        oracle = Oracle(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(oracle.run)
            for number, step in enumerate(steps):
                if number:
                    await self._stagger()
                step(nursery)
            killed = sorted(world.nodes_with(Kind.CRASH))
            if killed and random.random() < RESTART_CHANCE:
                await trio.sleep(random.uniform(0, STAGGER_SECONDS))
                await world.start_again(random.choice(killed))
            await oracle.satisfied()
            nursery.cancel_scope.cancel()

    async def _stagger(self) -> None:
        """Wait not at all, for a while, or until the next leader has been elected."""
        leaders = self.world.checkers.leaders
        term = max(leaders)
        match self.random.choice(["no time", "a while", "an election"]):
            case "a while":
                await trio.sleep(self.random.uniform(0, STAGGER_SECONDS))
            case "an election":
                await self.world.wait_for(lambda: max(leaders) > term, STAGGER_SECONDS)

    def _add_fault(self, kind: Kind, nursery: trio.Nursery) -> None:
        world = self.world
        victim = self._draw_victim(kind)
        servers = sorted(world.named() - world.witnesses)
        options = world.options_of(victim)
        fault = draw_fault(self.random, kind, victim, world.names, servers, options)
        self._victims.append(victim)
        world.inflict(fault, nursery)

    def _draw_victim(self, kind: Kind) -> str:
        """Faults mostly hit a leader, and switchovers mostly make a leader of a node with one."""
        leader = self.world.leader
        members = sorted(self.world.named())
        if kind is Kind.SWITCHOVER:
            followers = [name for name in members if name != leader]
            faulty = [name for name in followers if name in self._victims]
            return self.random.choice(faulty or followers or members)
        chance = 0.3 if leader in self._victims else 0.8
        if kind is Kind.DELAY and not self._victims:
            chance = 0.2  # A far follower matters once the next fault has made it the leader.
        if leader and self.random.random() < chance:
            return leader
        return self.random.choice(members)

    def _add_change(self, nursery: trio.Nursery) -> None:
        """Add a node, or remove a member that is not the last server."""
        world = self.world
        members = world.named()
        outside = sorted(set(world.names) - members)
        if outside and (len(members) < 3 or self.random.random() < 0.5):
            name = self.random.choice(outside)
            params = {"id": name, "addr": world.addresses[name], "wait": False}
            nursery.start_soon(self._order, "add_peer", params)
        else:
            spare = sorted(name for name in members if members - world.witnesses - {name})
            world.leaving = self.random.choice(spare)
            nursery.start_soon(self._order, "remove_peer", {"id": world.leaving})

    async def _order(self, action: str, params: dict[str, object]) -> None:
        world, outcome = self.world, "no answer"
        try:
            if await world.wait_for(lambda: world.leader, STAGGER_SECONDS) and world.leader:
                self.journal.record("op", f"{action} {params['id']}")
                await world.order(world.leader, action, forward=True, **params)
                self.journal.count("membership changes")
                outcome = "done"
        except NefiaError as error:
            outcome = error.code
        finally:
            world.leaving = None
            self.journal.record("op", f"{action}: {outcome}")
            self.journal.count(f"{action}: {outcome}")
