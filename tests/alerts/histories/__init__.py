"""Random histories of a simulated cluster, in which each alert is compared with what really held.

    world    real nodes with real alerts, and a record of the truth that does not ask nefia
    faults   what happens to the machines, the services and the channel
    judge    reads the messages as a person would, and compares them with that record

The package uses only what 0.6.0 has too, so that a test can run it against that release.
"""

from functools import partial
from random import Random

import trio

from tests.alerts.histories import faults, judge
from tests.alerts.histories.world import Record, open_world
from tests.node.simulated import run_simulated

FAULTY_SECONDS = 500
CALM_SECONDS = 200


def violations_of(seed: int) -> list[judge.Violation]:
    """Run one history. It is printed, so that pytest shows it with a failure."""
    record = run_simulated(partial(_history, seed), seed=seed)
    print(*record.story, sep="\n")
    return [*judge.violations(record)]


def violations_of_fault(fault: faults.Fault) -> list[judge.Violation]:
    """The same for a history with only this fault."""

    async def history() -> Record:
        async with open_world() as world:
            await faults.inflict(world, Random(1), [fault], until=trio.current_time() + 90)
        return world.record

    return [*judge.violations(run_simulated(history))]


async def _history(seed: int) -> Record:
    async with open_world(seed) as world:
        until = trio.current_time() + FAULTY_SECONDS
        async with trio.open_nursery() as nursery:
            for number, lane in enumerate(faults.LANES):
                nursery.start_soon(faults.inflict, world, Random(f"{seed} {number}"), lane, until)
        await trio.sleep(CALM_SECONDS)
    return world.record
