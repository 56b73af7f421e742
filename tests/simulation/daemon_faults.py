"""The faults of the daemon simulator, and how each ends."""

import copy
import math
from collections.abc import Callable
from random import Random

import trio

from nefia.raft.entries import HardState
from nefia.raft.quorum import majority
from tests.node.cluster import Process
from tests.simulation.copies import corrupt, without_copy
from tests.simulation.daemon_world import Pair, World
from tests.storage.memory_store import Disk

BUSY_STEPS = 30
"""A fault strikes up to this many scheduler rounds after its time has come."""
SLOW_LOSS = 0.05
SLOW_FACTOR = 20.0
CALM_DELAY = 0.005
"""The longest message delay between healed nodes, as a fraction of the heartbeat timeout."""


def _copy_of(disk: Disk) -> Disk:
    """Return a copy on which a corruption can be tried out."""
    clone = copy.copy(disk)
    clone.entries, clone.snapshot_area = [*disk.entries], copy.copy(disk.snapshot_area)
    clone.snapshot_area.snapshots = dict(disk.snapshot_area.snapshots)
    return clone


class Faults:
    """Repeats each of the scenario's faults at random intervals, in a nursery.

    Cancelling the nursery also cancels the tasks that would end the faults, so `leave_a_quorum` has
    to end them all.
    """

    def __init__(self, world: World, nursery: trio.Nursery) -> None:
        self.world = world
        self.random = world.random
        self._nursery = nursery
        self._kinds: dict[str, Callable[[], None]] = {
            "crash": lambda: self._crash(self._anyone()),
            "crash_leader": lambda: self._crash(self._a_leader()),
            "crash_in_write": self._crash_in_write,
            "power_cut": self._power_cut,
            "damage": self._corrupt_one,
            "pause": lambda: self._pause(self._anyone()),
            "pause_leader": lambda: self._pause(self._a_leader()),
            "stall": self._stall,
            "partition": self._partition,
            "one_way": self._one_way,
            "isolate_leader": self._isolate_leader,
            "partial": self._partial,
            "reset": self._reset,
            "slow_network": self._slow_network,
            "disk_hang": self._disk_hang,
            "disk_fail": lambda: self._disk_fail(full=False),
            "disk_full": lambda: self._disk_fail(full=True),
            "slow_disk": self._slow_disk,
            "wall_jump": self._wall_jump,
            "leave": self._leave,
        }

    def start(self) -> None:
        self.world.fault_nursery = self._nursery
        for kind, interval in self.world.scenario.faults:
            self._nursery.start_soon(self._repeat, kind, interval)
        self._nursery.start_soon(self._links_fail, Random(f"links {self.world.scenario.seed}"))
        self._nursery.start_soon(self._threaten_data, Random(f"data {self.world.scenario.seed}"))

    async def _threaten_data(self, random: Random) -> None:
        """Inject allocation failures and double corruptions, in half of the seeds."""
        interval = random.choice([math.inf, random.uniform(3.0, 15.0)])
        while interval < math.inf:
            await trio.sleep(random.expovariate(1 / interval))
            random.choice([self._starve, self._corrupt_two])(random)

    def _starve(self, random: Random) -> None:
        """Make some nodes short of memory for a while, even across restarts."""
        world = self.world
        starved = set(random.sample(world.names, random.randint(1, len(world.names))))
        world.journal.record("-", f"short of memory: {sorted(starved)}")
        world.starved |= starved
        self._later(random.uniform(0.05, 3.0), lambda: world.starved.difference_update(starved))

    def _corrupt_two(self, random: Random) -> None:
        """Corrupt two intact nodes at once, provided that every entry survives on some member."""
        world = self.world
        members = sorted(world.named())
        if len(members) < 2 or not all(map(world.is_intact, members)):
            return
        victims = random.sample(members, 2)
        for name in victims:
            self._crash(name)
        seed, trial = random.random(), {name: world.disks[name] for name in members}
        for name in victims:
            trial[name] = _copy_of(trial[name])
            corrupt(trial[name], Random(f"{seed} {name}"))
        held = [*world.checkers.entries.values(), *(e for n in victims for e in trial[n].lost)]
        if without_copy(trial.values(), held):
            return
        world.journal.count("double corruptions")
        for name in victims:
            what = corrupt(world.disks[name], Random(f"{seed} {name}"))
            world.journal.record(name, f"is corrupt: {what}")

    async def _repeat(self, kind: str, interval: float) -> None:
        while True:
            await trio.sleep(self.random.expovariate(1 / interval))
            for _ in range(self.random.randrange(BUSY_STEPS)):
                # Strike in the middle of the work that is due now.
                await trio.lowlevel.checkpoint()
            self.world.journal.count(f"fault {kind}")
            self._kinds[kind]()

    async def _links_fail(self, random: Random) -> None:
        """Toggle the client-facing interfaces of random nodes, in half of the seeds."""
        interval = random.choice([math.inf, random.uniform(0.5, 20.0)])
        while interval < math.inf:
            await trio.sleep(random.expovariate(1 / interval))
            name = random.choice(self.world.names)
            down = self.world.services.links_down[name]
            news = "are back" if down.is_on else "are lost"
            self.world.journal.record(name, f"its clients {news}")
            down.set(not down.is_on)

    def _later(self, seconds: float, action: Callable[[], None]) -> None:
        async def wait() -> None:
            await trio.sleep(seconds)
            action()

        self._nursery.start_soon(wait)

    def _anyone(self) -> str | None:
        return self.random.choice(sorted(self.world.up)) if self.world.up else None

    def _a_leader(self) -> str | None:
        leaders = self.world.leaders()
        return self.random.choice(leaders) if leaders else None

    # Processes.

    def _crash(self, name: str | None) -> None:
        if name is None and self.world.starting:
            name = self.random.choice(sorted(self.world.starting))
        if name is not None:
            self.world.journal.record(name, "crashes")
            self.world.bring_down(name)
            self.world.revive_later(name)

    def _crash_in_write(self) -> None:
        name = self._anyone()
        if name is not None:
            self.world.crash_in_write.add(name)

    def _power_cut(self) -> None:
        for name in sorted(self.world.up.keys() | self.world.starting.keys()):
            self._crash(name)

    def _corrupt_one(self) -> None:
        """Crash a node and corrupt its log, provided that the others are an intact majority."""
        name = self._anyone()
        if name is None or not self.world.has_intact_quorum(set(self.world.names) - {name}):
            return
        self._crash(name)
        disk = self.world.disks[name]
        if not disk.entries or disk.corruption is not None:
            return
        index = self.random.choice(disk.entries).index
        if self.random.random() < 0.5:
            disk.spoil(index, self.random.randint(index, disk.last_index))
            self.world.journal.count("logs with a gap")
        else:
            disk.cut(index)
            disk.hard_state = HardState(self.random.randint(1, disk.hard_state.term))
            self.world.journal.count("logs forgotten")
        self.world.journal.record(name, f"is damaged: {disk.corruption}")

    def _pause(self, name: str | None) -> None:
        if name is not None and name not in self.world.paused:
            self.world.stall(name, self.random.uniform(0.05, 4.0), self._nursery)

    def _stall(self) -> None:
        name = self._anyone()
        if name is not None:
            self.world.stalls.arm(name)

    def _leave(self) -> None:
        """Stop a node gracefully, as SIGTERM does, and restart it."""
        name = self._anyone()
        if name is not None and name not in self.world.paused:
            self._nursery.start_soon(self._leave_now, self.world.up[name])

    async def _leave_now(self, process: Process) -> None:
        self.world.journal.record(process.name, "leaves")
        await process.node.leave()
        if self.world.up.get(process.name) is process:
            self.world.bring_down(process.name)
            self.world.revive_later(process.name)

    def _wall_jump(self) -> None:
        most = self.world.scenario.wall_error_ms
        name, jump = self.random.choice(self.world.names), self.random.randint(-most, most)
        if self.world.scenario.wall_jumps:
            self.world.journal.wall_offsets_ms[name] = jump

    # Networks.

    def _block(self, pairs: list[Pair]) -> None:
        seconds = self.random.uniform(0.2, 8.0)
        self.world.journal.record("-", f"cut for {seconds:.2f} s: {pairs}")
        block = self.world.block(pairs)
        self._later(seconds, lambda: self.world.unblock(block))

    def _partition(self) -> None:
        side = {name for name in self.world.names if self.random.random() < 0.5}
        self._block([(a, b) for a, b in self.world.pairs() if (a in side) != (b in side)])

    def _one_way(self) -> None:
        pairs = self.world.pairs()
        if pairs:
            self._block(self.random.sample(pairs, self.random.randint(1, len(pairs))))

    def _isolate_leader(self) -> None:
        leader = self._a_leader()
        pairs = [pair for pair in self.world.pairs() if leader in pair]
        kept = self.random.choice([0, 1, 2])  # The leader may still be able to send, or to receive.
        self._block([pair for pair in pairs if not kept or pair[kept - 1] == leader])

    def _partial(self) -> None:
        pairs = [(a, b) for a, b in self.world.pairs() if a < b and self.random.random() < 0.4]
        self._block([*pairs, *((b, a) for a, b in pairs)])

    def _reset(self) -> None:
        pairs = self.world.pairs()
        if pairs:
            self.world.network.reset(*self.random.choice(pairs))

    def _slow_network(self) -> None:
        network, scenario = self.world.network, self.world.scenario
        network.jitter_seconds = SLOW_FACTOR * (scenario.delay + scenario.jitter)
        network.loss = SLOW_LOSS if scenario.backs_off else 0.0

        def over() -> None:
            network.jitter_seconds, network.loss = scenario.jitter, 0.0

        self._later(self.random.uniform(0.5, 5.0), over)

    # Disks.

    def _disk_hang(self) -> None:
        name = self._anyone()
        if name is None or name in self.world.paused:
            return
        disk, process = self.world.disks[name], self.world.up[name]
        self.world.journal.record(name, "its disk hangs")
        disk.stall()

        def over() -> None:
            if process.clock.running.is_set() or self.world.up.get(name) is not process:
                disk.release()

        self._later(self.random.uniform(0.2, 5.0), over)

    def _disk_fail(self, *, full: bool) -> None:
        name = self._anyone()
        if name is not None:
            self.world.journal.record(name, f"its disk {'is full' if full else 'fails'}")
            self.world.disks[name].fail(full=full, lands=self.random.random() < 0.5)

    def _slow_disk(self) -> None:
        name = self.random.choice(self.world.names)
        self.world.slow.add(name)
        self._later(self.random.uniform(1.0, 5.0), lambda: self.world.slow.discard(name))

    # Ending the faults. Their nursery has been cancelled by now.

    def _calm(self) -> None:
        world = self.world
        world.fault_nursery = None
        world.blocks.clear()
        world.slow.clear()
        world.starved.clear()
        world.crash_in_write.clear()
        longest = world.scenario.options.heartbeat_timeout * CALM_DELAY
        world.network.delay_seconds = min(world.network.delay_seconds, longest)
        world.network.jitter_seconds = min(world.scenario.jitter, longest)
        world.network.loss = 0.0
        world.apply_blocks()

    def _end_faults_of(self, name: str) -> None:
        world = self.world
        world.kept_down.discard(name)
        if name in world.paused:
            world.resume(name)
        world.disks[name].release()
        world.disks[name].repair()
        world.services.links_down[name].set(False)
        world.revive_later(name, 0.0)

    def leave_some_eligible(self, quorum: set[str]) -> set[str]:
        """Make a random part of the healed majority the only eligible nodes, and return it."""
        count = self.random.randint(1, len(quorum))
        able = set(self.random.sample(sorted(quorum), count))
        for name in self.world.names:
            self.world.services.links_down[name].set(name not in able)
        self.world.journal.record("-", f"only {sorted(able)} can serve")
        return able

    def choose_quorum(self) -> set[str]:
        """Return a random minimal set of intact nodes with a majority of each configuration."""
        world = self.world
        order = [name for name in world.names if world.is_intact(name)]
        self.random.shuffle(order)
        configurations = world.checkers.undecided_configurations()
        chosen: set[str] = set()
        for name in order:
            lacking = [c for c in configurations if len(chosen & c.voters) < majority(c.voters)]
            if any(name in c.voters for c in lacking):
                chosen.add(name)
        return chosen

    def leave_a_quorum(self) -> set[str]:
        """Heal a majority and return it. Each other node stays broken in a random way."""
        self._calm()
        chosen = self.choose_quorum()
        for name in self.world.names:
            if name in chosen:
                self._end_faults_of(name)
            else:
                ways = [self._dead, self._isolated, self._partly_isolated, self._hung, self._frozen]
                self.random.choice(ways)(name)
        return chosen

    def _dead(self, name: str) -> None:
        self.world.kept_down.add(name)
        self.world.bring_down(name)

    def _isolated(self, name: str) -> None:
        """Partition the node from all others, in one direction or both."""
        kept = self.random.choice([0, 1, 2])
        pairs = [pair for pair in self.world.pairs() if name in pair]
        self.world.block([pair for pair in pairs if not kept or pair[kept - 1] == name])

    def _partly_isolated(self, name: str) -> None:
        """Partition the node from some of the others."""
        some = [peer for peer in self.world.names if peer != name and self.random.random() < 0.5]
        self.world.block([pair for peer in some for pair in ((name, peer), (peer, name))])

    def _hung(self, name: str) -> None:
        self.world.disks[name].stall()

    def _frozen(self, name: str) -> None:
        if name in self.world.up and name not in self.world.paused:
            self.world.pause(name)

    def heal_all(self) -> None:
        self._calm()
        for name in self.world.names:
            self._end_faults_of(name)
