"""The daemon simulator with a member that lies. It is like `hostile`, with the whole stack.

The committed entries are not checked. No other node may exit, except to reload its disk. Once the
liar is gone, the others must elect a leader, commit and follow it.
"""

from contextlib import suppress
from functools import partial
from random import Random

import trio
from attrs import evolve

from nefia.raft.configuration import Configuration
from nefia.raft.messages import AppendEntries, Message
from nefia.state.codec import FEATURES
from tests.node.cluster import Process
from tests.simulation.checkers import require
from tests.simulation.daemon_checkers import Checkers
from tests.simulation.daemon_faults import Faults
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_simulator import PROBE_SECONDS, PROBE_TIMEOUT_SECONDS, Simulation
from tests.simulation.daemon_world import World
from tests.simulation.hostile import LIES_PER_SECOND, RECOVERY_TIMEOUTS
from tests.simulation.hostile_client import HostileClient
from tests.simulation.lies import Lies
from tests.simulation.report import Report

FAULTS = frozenset(
    {"crash", "crash_leader", "pause", "partition", "one_way", "partial", "reset"}
    | {"slow_network", "disk_hang", "slow_disk"}
)
MODELS = 100
"""The liar derives its lies from this many of its newest messages."""


class NoCheckers(Checkers):
    """Checks nothing, since the liar controls which entries the nodes apply."""

    def watch(self, process: Process, now: float) -> None: ...


class LyingMember(Simulation):
    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        size = max(3, scenario.size)
        rates = (*scenario.rates, 1.0, 1.0)[:size]
        faults = tuple(fault for fault in scenario.faults if fault[0] in FAULTS)
        scenario = evolve(scenario, size=size, voters=size, rates=rates, faults=faults)
        super().__init__(scenario, report, journal)
        self._random = Random(f"lies {scenario.seed}")

    async def _phases(self, world: World) -> None:
        world.checkers = NoCheckers(self.journal, self.scenario.options.leader_lease)
        world.copies.may_be_forged = True
        await self._form(world)
        liar = self._random.choice(world.names)
        client = HostileClient(world, 0)
        with trio.move_on_after(self.scenario.seconds):
            async with trio.open_nursery() as fault_tasks:
                faults = Faults(world, fault_tasks)
                faults.start()
                world.nursery.start_soon(client.run)
                await self._lie(world, liar)
        faults.heal_all()
        world.kept_down.add(liar)
        world.bring_down(liar)
        self.journal.record("-", f"{liar} is gone")
        refused = [process.node._mesh.garbage.connections for process in world.up.values()]
        self.journal.count("lies refused", by=sum(refused))
        begun = trio.current_time()
        await self._others_recover(world)
        passed = trio.current_time() - begun
        self.report.recovery_timeouts = passed / self.scenario.options.election_timeout
        await client.require_end()

    async def _lie(self, world: World, liar: str) -> None:
        lies = Lies(liar, self._random, FEATURES)
        rate = self._random.uniform(*LIES_PER_SECOND)
        said: list[Message] = []
        listened: Process | None = None
        while True:
            await trio.sleep(self._random.expovariate(rate))
            process = world.up.get(liar)
            if process is None:
                continue
            if process is not listened:
                listened = process
                _listen(process, said)
            del said[:-MODELS]
            if said:
                victim = self._random.choice([name for name in world.names if name != liar])
                raft = world.up[victim].raft if victim in world.up else None
                message = lies.forge(self._random.choice(said), victim, raft)
                with suppress(OverflowError):  # The number is too large to encode.
                    self.journal.count("lies told", by=int(process.node._mesh.send(message)))

    async def _others_recover(self, world: World) -> None:
        """Wait until the other nodes commit and follow one leader."""
        limit = RECOVERY_TIMEOUTS * self.scenario.options.election_timeout
        with trio.move_on_after(limit):
            number = 0
            while True:
                number += 1
                for name in world.leaders():
                    if await self._probe(world, name, number) and await world.wait_for(
                        partial(_all_follow, world, name), PROBE_TIMEOUT_SECONDS
                    ):
                        return
                await trio.sleep(PROBE_SECONDS)
        states = {
            name: (p.raft.state_name, p.raft.term, p.raft.log.last_index, p.machine.applied_index)
            for name, p in sorted(world.up.items())
        }
        require(False, f"the liar is gone, but the others do not agree: {states}")


def _listen(process: Process, said: list[Message]) -> None:
    """Collect the messages that `process` sends in `said`.

    Messages with configurations are left out, because a forged one just defines another cluster.
    """
    send = process.node._mesh.send

    def noted(message: Message) -> bool:
        entries = message.entries if isinstance(message, AppendEntries) else ()
        if not any(isinstance(entry.payload, Configuration) for entry in entries):
            said.append(message)
        return send(message)

    process.node.replica._send = noted


def _all_follow(world: World, leader: str) -> bool:
    raft = world.up[leader].raft
    return len(world.up) == len(world.names) - 1 and all(
        process.raft.leader_id == leader and process.machine.applied_index == raft.commit_index
        for process in world.up.values()
    )
