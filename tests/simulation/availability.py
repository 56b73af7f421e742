"""Checks both halves of the rule: services move when another node would do better, and only then.

The daemon simulator's cluster meets one disturbance at a time, and rests after each. The simulator
knows which nodes are able: eligible servers that exchange large messages with a majority of voters
whose disks work. A lasting fault must leave the services on one of them, where large changes
commit. If the leader stays able, or nobody is, or the fault is brief, they must not stop.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from itertools import count
from random import Random

import trio
from attrs import evolve

from nefia.raft.quorum import majority
from nefia.raft.timing import Options
from tests.node.service_stubs import Life
from tests.simulation.checkers import require
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_simulator import Simulation
from tests.simulation.daemon_world import SERVICES, World
from tests.simulation.report import Report

MTU_BYTES, LARGE_BYTES = 1400, 3000
MOVE_SECONDS = 15.0
"""How long a lasting fault may keep the services from an able node, or changes from committing."""
STAY_SECONDS = 6.0
"""How long the services are watched where they should stay."""
REST_SECONDS = 2.0
SETTLE_SECONDS = 60.0
CHANGE_SECONDS = 0.5


class Availability(Simulation):
    """One seed: three to five voters, of which some may be witnesses, with the default timeouts."""

    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        self.random = random = Random(f"availability {scenario.seed}")
        size = random.choice([3, 3, 3, 4, 5, 5])
        calm = evolve(
            scenario,
            size=size,
            voters=size,
            options=Options(),
            delay=random.choice([0.0001, 0.002]),
            jitter=random.choice([0.0, 0.001]),
            write_seconds=random.choice([0.0005, 0.005]),
            rates=(*scenario.rates, *[1.0] * size)[:size],
            stall_chance=0.0,
            backs_off=True,
        )
        super().__init__(calm, report, journal)
        self._numbers = count()
        self._stalled: set[str] = set()

    async def _phases(self, world: World) -> None:
        self.world = world
        world.witnesses |= set(world.names[::-1][: self.random.randrange(majority(world.names))])
        await self._form(world)
        await self._settle()
        end = trio.current_time() + self.scenario.seconds
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._trickle)
            while trio.current_time() < end:
                await self.random.choice([self._brief, self._brief, self._lasting])()
                await self._settle()
            nursery.cancel_scope.cancel()
        world.checkers.leases_never_overlap(world.leaderships)
        world.checkers.lives_never_overlap(world.services.lives)
        self.journal.count("entries committed", world.checkers.committed_index)

    # Observations.

    def _serving(self) -> set[Life]:
        return {life for life in self.world.services.lives.running() if life.service in SERVICES}

    def _owner(self) -> str | None:
        """Return the node that runs all services, if there is one."""
        lives = self._serving()
        return next(iter(lives)).node if len(lives) == len(SERVICES) else None

    def _links_work(self, one: str, other: str, size_bytes: int) -> bool:
        network = self.world.network
        return one == other or all(
            pair not in network.silent and network.carries(*pair, size_bytes)
            for pair in ((one, other), (other, one))
        )

    def _has_majority(self, name: str, size_bytes: int = 0) -> bool:
        """A size of 0 stands for a heartbeat, which needs no disk."""
        world = self.world
        working = world.up.keys() - world.paused - (self._stalled if size_bytes else set())
        reached = [other for other in working if self._links_work(name, other, size_bytes)]
        return name in working and len(reached) >= majority(world.names)

    def _is_eligible(self, name: str) -> bool:
        return name not in self.world.witnesses and not self.world.services.links_down[name].is_on

    def _able(self, size_bytes: int = LARGE_BYTES) -> set[str]:
        servers = filter(self._is_eligible, self.world.names)
        return {name for name in servers if self._has_majority(name, size_bytes)}

    async def _push(self, name: str | None, size_bytes: int) -> bool:
        if name not in self.world.up or name in self.world.paused:
            await trio.sleep(CHANGE_SECONDS / 5)
            return False
        args = {"payload": "x" * size_bytes, "request_id": f"push {next(self._numbers)}"}
        said = await self.world.call(name, "probe", "queue_push", args, CHANGE_SECONDS)
        return said is not None and bool(said["ok"])

    async def _trickle(self) -> None:
        """A disk or a link shows its fault only if there are changes."""
        while True:
            await self._push(self.world.leader, self.random.choice([1, 1, LARGE_BYTES]))
            await trio.sleep(CHANGE_SECONDS)

    async def _settle(self) -> None:
        """End all faults, and wait until every node is caught up and the services are at rest."""
        world = self.world
        world.blocks.clear()
        world.apply_blocks()
        for pair in list(world.network.mtus):
            world.network.set_mtu(*pair, math.inf)
        self._stalled.clear()
        for name in world.names:
            if name in world.paused:
                world.resume(name)
            world.disks[name].release()
            world.services.links_down[name].set(False)
            await world.bring_up(name)
        deadline = trio.current_time() + SETTLE_SECONDS
        while True:
            lives, index = self._serving(), world.checkers.committed_index
            await trio.sleep(REST_SECONDS)
            is_caught_up = all(each.machine.applied_index >= index for each in world.up.values())
            is_formed = all(
                len(each.raft.log.configuration.voters) == len(world.names)
                for each in world.up.values()
            )
            if self._owner() and lives == self._serving() and is_caught_up and is_formed:
                return
            require(trio.current_time() < deadline, "all is healed, but the services do not rest")

    # Faults that must not disturb the services.

    async def _brief(self) -> None:
        kinds: dict[str, Callable[[str], Awaitable[None]]] = {
            "short cut": self._short_cut,
            "lossy link": self._lossy_links,
            "stalled disks": self._stall_disks,
        }
        kind = "stalled disks" if self.scenario.blocks_udp else self.random.choice(sorted(kinds))
        leader, lives = self._owner(), self._serving()
        assert leader
        self.journal.count(f"fault {kind}")
        await kinds[kind](leader)
        await trio.sleep(REST_SECONDS)
        require(self._serving() == lives, f"the services of {leader} stop for a {kind}")

    async def _short_cut(self, leader: str) -> None:
        pairs, seconds = self.world.pairs(), self.random.uniform(0.05, 0.35)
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

    # Faults that last.

    async def _lasting(self) -> None:
        leader, lives = self._owner(), self._serving()
        assert leader
        victims = [leader, *self.random.sample(self.world.names, self.random.choice([0, 1]))]
        for name in victims:
            self._break(name)
        able = self._able()
        self.journal.record("-", f"able: {sorted(able)}")
        # Nodes that can commit small changes do better than one that cannot write at all.
        may_resign = leader in self._stalled and self._able(size_bytes=1)
        if able and leader not in able:
            await self._must_move(leader, able)
        elif self._has_majority(leader) and self._is_eligible(leader) and not may_resign:
            self.journal.count("faults that moved nothing")
            await trio.sleep(STAY_SECONDS + (0 if able else MOVE_SECONDS))
            require(self._serving() == lives, f"the services leave {leader}; able: {sorted(able)}")
        else:
            await trio.sleep(STAY_SECONDS)

    async def _must_move(self, leader: str, able: set[str]) -> None:
        self.journal.count("faults that called for a move")
        deadline = trio.current_time() + MOVE_SECONDS
        while not (self._owner() in able and await self._push(self._owner(), LARGE_BYTES)):
            require(
                trio.current_time() < deadline,
                f"{sorted(able)} would do better than {leader}, but {self._owner()} serves",
            )
            await trio.sleep(0.1)
        lives = self._serving()
        await trio.sleep(STAY_SECONDS)
        require(self._serving() == lives, "the services move again")

    def _break(self, name: str) -> None:
        world, random = self.world, self.random
        others = [other for other in world.names if other != name]
        some = random.choice([others, random.sample(others, random.randint(1, len(others)))])
        kind = random.choice(["crash", "freeze", "cut", "cut", "one way", "mtu", "disk", "unfit"])
        self.journal.count(f"fault lasting {kind}")
        self.journal.record(name, f"lasting fault: {kind}, towards {some}")
        match kind:
            case "crash":
                world.bring_down(name)
            case "freeze" if name in world.up and name not in world.paused:
                world.pause(name)
            case "cut":
                world.block([pair for other in some for pair in ((name, other), (other, name))])
            case "one way":
                direction = random.choice([1, -1])
                world.block([(name, other)[::direction] for other in some])
            case "mtu":
                for other in some:
                    world.network.set_mtu(name, other, MTU_BYTES)
            case "disk":
                self._stalled.add(name)
                world.disks[name].stall()
            case "unfit":
                world.services.links_down[name].set(True)
