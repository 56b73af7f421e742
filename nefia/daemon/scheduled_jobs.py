"""What the daemon does for a service with a `schedule`, while that service's socket is open.

Between its runs the service's process is a shell, which waits at its *bell*, a named pipe
(`services.guarded.scheduled_command`). The daemon rings the bell for as long as a run is ready, so
no ring can be lost. It also reads the job's time zone again, since tzdata may have been updated.
"""

import os
from contextlib import suppress
from pathlib import Path

import trio

from nefia.base.threads import in_thread
from nefia.base.timetable import read_zone_again
from nefia.node.node import Node

RING_SECONDS = 0.5
"""The pause after each ring, and on a node that does not lead."""
WAIT_SECONDS = 60.0
ZONE_SECONDS = 60.0


def make_bell(bell: Path, owner: int) -> None:
    """Blocks. A bell that exists stays, since a shell may be waiting at it. Raises OSError."""
    with suppress(FileExistsError):
        os.mkfifo(bell, 0o600)
    os.chown(bell, owner, -1, follow_symlinks=False)


async def ring_for_runs(node: Node, queue: str, bell: Path) -> None:
    while True:
        await node.waiters.wait(queue, ("",), WAIT_SECONDS)
        if node.replica.applier.machine.ready(queue, ""):
            await in_thread(_ring, bell)
        await trio.sleep(RING_SECONDS)


def _ring(bell: Path) -> None:
    with suppress(OSError):  # Nobody waits while the worker runs, or the service is stopped.
        os.close(os.open(bell, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW))


async def follow_zone(zone: str) -> None:
    while True:
        await in_thread(read_zone_again, zone)
        await trio.sleep(ZONE_SECONDS)
