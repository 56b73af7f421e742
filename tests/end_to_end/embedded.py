"""The counter of docs/guides/embedding.md, with a service that detects a second copy of itself.

    python -m tests.end_to_end.embedded NEFIA.YAML LOCK

The service locks the file LOCK while it runs, and prints OVERLAP if it cannot. Marker files change
its behaviour:

* LOCK.stubborn: it ignores cancellation.
* LOCK.blocks: it blocks the event loop while the file names its node.
* LOCK.untimed: no kill timer ends its process.
"""

import fcntl
import math
import os
import runpy
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import trio

import nefia
from nefia.linux.syscalls import KillTimer
from nefia.services import embedded
from tests import ROOT

COUNTER = ROOT / "fixtures" / "embedding" / "counter.py"
LOCK_MODE = 0o600
LOOK_SECONDS = 0.02


def is_stubborn(lock: str) -> bool:
    return Path(f"{lock}.stubborn").exists()


def block_if_told(lock: str, node_id: str) -> None:
    with suppress(FileNotFoundError):
        while Path(f"{lock}.blocks").read_text() == node_id:
            time.sleep(LOOK_SECONDS)


async def main(path: str, lock: str) -> None:
    class Timer(KillTimer):
        def set(self, when: float) -> None:
            super().set(math.inf if Path(f"{lock}.untimed").exists() else when)

    vars(embedded)["KillTimer"] = Timer

    async def serve(node: nefia.EmbeddedNode[nefia.StateMachine], tenure: nefia.Tenure) -> None:
        fd = os.open(lock, os.O_RDWR | os.O_CREAT, LOCK_MODE)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print("OVERLAP", flush=True)
        # In one write, since a line of the log could come between those of print.
        os.write(1, f"serving in term {tenure.term}\n".encode())
        try:
            while True:
                block_if_told(lock, tenure.node_id)
                await trio.sleep(LOOK_SECONDS)
        finally:
            if is_stubborn(lock):
                with trio.CancelScope(shield=True):
                    await trio.sleep_forever()
            os.close(fd)

    machine = runpy.run_path(str(COUNTER))["Counter"]
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with nefia.open_node(nefia.load_config(path), machine=machine, serve=serve):
            await anext(signals)


if __name__ == "__main__":
    trio.run(main, sys.argv[1], sys.argv[2], clock=nefia.BootClock())
