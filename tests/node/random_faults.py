"""Random faults of simulated nodes, and their end."""

import contextlib
from random import Random

import trio

from nefia.base.errors import NefiaError
from tests.node.cluster import Cluster


async def faults(cluster: Cluster, random: Random, seconds: float) -> None:
    """Start one fault after another, often before the previous one has ended."""
    until = trio.current_time() + seconds
    while trio.current_time() < until:
        await trio.sleep(random.uniform(0.05, 1.5))
        await one_fault(cluster, random)


async def one_fault(cluster: Cluster, random: Random) -> None:
    name = random.choice(sorted(cluster.disks))
    process = cluster.up.get(name)
    match random.choice(("crash", "isolate", "cut", "heal", "heal", "pause", "transfer")):
        case _ if process is None:
            await cluster.restart(name)
        case _ if name in cluster.paused:
            cluster.resume(name)
        case "crash":
            cluster.crash(name)
        case "isolate":
            cluster.isolate(name)
        case "cut":
            cluster.cut(name, random.choice(sorted(cluster.disks.keys() - {name})))
        case "heal":
            cluster.heal()
        case "pause":
            cluster.pause(name)
        case "transfer":
            with trio.move_on_after(0.5):
                with contextlib.suppress(NefiaError):
                    await cluster.ask(name, "transfer_leader")


RECOVERY_SECONDS = 30.0


async def end_faults(cluster: Cluster) -> None:
    for name in sorted(cluster.paused):
        cluster.resume(name)
    cluster.heal()
    for name in sorted(cluster.disks.keys() - cluster.up.keys()):
        await cluster.restart(name)
