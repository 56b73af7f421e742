"""Provides three machines with Docker under the shipped units, for use by hand.

python -m tests.trials.compose.by_hand DIRECTORY
"""

import os
import signal
import sys
from pathlib import Path

from tests.lab.by_hand import write_script
from tests.lab.daemon import PATIENT
from tests.lab.observer import Check
from tests.trials.compose.machines import docker_cluster


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Otherwise the machines would run on.
    directory = Path(sys.argv[1]).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    with docker_cluster(PATIENT) as site:
        site.observer.waive(Check.TRACEBACK, because="the containers may crash")
        for machine in site.machines:
            write_script(directory / machine.node_id, machine.prefix, Path("/root"))
        print(f"{directory} has a script for each node. It runs a command line, or a shell.")
        print("The nodes are 192.0.2.1 to .3, and all have the same directory /shared.")
        print("They reach no registry. `docker import /root/busybox.tar NAME` makes an image.")
        print(f"End with Ctrl-C, or kill {os.getpid()}.", flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
