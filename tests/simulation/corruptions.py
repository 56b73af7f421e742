"""Checks that the cluster repairs itself when two nodes are corrupt and the others may lag.

Each seed builds a cluster with a random history of snapshots, leaders and absences, stops it,
corrupts two disks, and starts it again, with crashes and allocation failures during the repair. No
last copy of a committed entry may be deleted (`copies`). If every entry survives somewhere, all
nodes must end with all acknowledged tasks. Otherwise `why` must point to `recover`.

`python -m tests.simulation.corruptions --seeds 1000`
"""

import argparse
import sys
from collections import Counter
from random import Random

import trio
from attrs import evolve

from nefia.diagnosis.why import explain
from nefia.node.settings import SnapshotSettings
from tests.node.simulated import run_simulated
from tests.simulation.checkers import require
from tests.simulation.copies import corrupt, failing_allocations, without_copy
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import draw
from tests.simulation.daemon_simulator import _explain, _is_settled
from tests.simulation.daemon_world import World
from tests.simulation.report import Report

REPAIR_SECONDS = 90.0
STUCK_SECONDS = 40.0
LEADERLESS_SHARE = 0.35
"""The share of seeds in which two nodes with the newest entries lose a snapshot, while a
minority lags. Random damage seldom does that, and with three nodes nobody can lead the repair."""


class Corruptions:
    def __init__(self, world: World) -> None:
        self.world = world
        self.random = Random(f"corruptions {world.scenario.seed}")
        self.acknowledged: set[str] = set()
        self._is_leaderless = self.random.random() < LEADERLESS_SHARE

    async def run(self) -> str:
        """Run the scenario, and return how it ended."""
        world = self.world
        await self._make_history()
        victims = await self._corrupt_snapshots() if self._is_leaderless else self._corrupt_any()
        # An uncommitted entry that both have lost counts too, as no node can know that it was
        # uncommitted.
        lost_by_both = {*world.disks[victims[0]].lost} & {*world.disks[victims[1]].lost}
        lost = world.copies.lost() or without_copy(world.disks.values(), lost_by_both)
        await self._start_with_faults()
        if await world.wait_for(
            lambda: _is_settled(world), STUCK_SECONDS if lost else REPAIR_SECONDS
        ):
            for name, process in world.up.items():
                held = {task.id for task in process.machine.list_tasks(limit=1000)[0]}
                require(self.acknowledged <= held, f"{name} lacks acknowledged tasks")
            return "repaired"
        said = {name: " ".join(explain(p.node.status())) for name, p in sorted(world.up.items())}
        require(bool(lost), f"every entry survives, but there is no repair: {said}")
        for name in victims:
            require(world.is_intact(name) or "cluster recover" in said[name], said[name])
        return "left for recover"

    def _corrupt_any(self) -> list[str]:
        world, random = self.world, self.random
        victims = random.sample(world.names, 2)
        for name in world.names:
            if name in victims or random.random() < 0.8:
                world.bring_down(name)
        for name in victims:
            world.journal.record(name, f"is corrupt: {corrupt(world.disks[name], random)}")
        return victims

    async def _corrupt_snapshots(self) -> list[str]:
        world, random = self.world, self.random
        lagging = random.sample(world.names, (len(world.names) - 1) // 2)
        victims = random.sample([name for name in world.names if name not in lagging], 2)
        for name in victims:
            await world.order(name, "snapshot")
        await world.until(world.is_calm)
        for name in lagging:
            world.bring_down(name)
        await self._push_some()
        for name in world.names:
            world.bring_down(name)
        for name in victims:
            world.disks[name].snapshot_area.corrupt(random)
            world.journal.record(name, "is corrupt: its newest snapshot")
        for name in lagging:
            await world.bring_up(name)
        await trio.sleep(3)  # Otherwise they would copy the newest entries as they start.
        return victims

    async def _push_some(self) -> None:
        leader = await self.world.new_leader()
        for _ in range(self.random.randint(1, 8)):
            answer = await self.world.order(leader, "queue_push", payload=1)
            self.acknowledged.add(answer["task"]["id"])

    async def _make_history(self) -> None:
        world, random = self.world, self.random
        for name in world.names:
            await world.bring_up(name)
        await world.order("n1", "init")
        await world.new_leader()
        for name in world.names[1:]:
            await world.order("n1", "add_peer", id=name, addr=world.addresses[name])
        await world.until(world.is_calm)
        minority = 0 if self._is_leaderless else (len(world.names) - 1) // 2
        for _ in range(random.randint(3, 8)):
            await self._push_some()
            for name in sorted(world.up):
                if random.random() < 0.5:
                    await world.order(name, "snapshot")
            if len(world.names) - len(world.up) < minority and random.random() < 0.3:
                world.bring_down(random.choice(sorted(world.up)))
        await trio.sleep(random.choice([0.0, 0.5]))

    async def _start_with_faults(self) -> None:
        world, random = self.world, self.random
        if random.random() < 0.3:
            world.starved |= set(random.sample(world.names, random.randint(1, len(world.names))))
        for name in world.names:
            world.revive_later(name, random.uniform(0, 2))
        for _ in range(random.randint(0, 3)):
            await trio.sleep(random.uniform(0, 3))
            name = random.choice(world.names)
            world.bring_down(name)
            world.revive_later(name)
        await trio.sleep(random.uniform(0, 3))
        world.starved.clear()


def simulate(seed: int, *, transcript: bool = False) -> Report:
    """Run one seed. `Report.counts` says how it ended, `Report.violation` what went wrong."""
    random = Random(f"corruption scenario {seed}")
    size = random.choice([3, 3, 3, 3, 4, 5])
    snapshots = SnapshotSettings(
        threshold=1_000_000,
        retain=random.choice([1, 1, 2]),
        trailing_logs=random.choice([1, 3, 10]),
    )
    scenario = evolve(
        draw(seed, 0.0), size=size, rates=(1.0,) * size, snapshots=snapshots, stall_chance=0.0
    )
    report, journal = Report(seed), Journal(seed, transcript=transcript)

    async def run() -> None:
        try:
            async with trio.open_nursery() as nursery:
                world = World(nursery, scenario, journal)
                try:
                    with failing_allocations(world.allocation_fails):
                        journal.count(f"ended: {await Corruptions(world).run()}")
                finally:
                    world.switch_off()
                nursery.cancel_scope.cancel()
        except Exception as error:
            report.violation = f"at {trio.current_time():.4f} s: {_explain(error)}"

    with journal.in_place():
        run_simulated(run, seed=seed)
    report.counts, report.transcript = journal.counts, journal.transcript or []
    return report


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="how many (default 200)")
    parser.add_argument("--first", type=int, default=0, help="the first of them (default 0)")
    parser.add_argument("--transcript", action="store_true", help="print all that happens")
    options = parser.parse_args()
    ends: Counter[str] = Counter()
    for seed in range(options.first, options.first + options.seeds):
        report = simulate(seed, transcript=options.transcript)
        print(*report.transcript, sep="\n", end="\n" * options.transcript)
        if report.violation:
            print(f"seed {seed}: {report.violation}", flush=True)
            ends["violated"] += 1
        ends.update(what for what in report.counts if what.startswith("ended"))
    print(dict(ends))
    return bool(ends["violated"])


if __name__ == "__main__":
    sys.exit(main())
