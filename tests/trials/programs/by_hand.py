"""Provides three machines under the shipped units, with the real programs, for use by hand.

python -m tests.trials.programs.by_hand DIRECTORY
"""

import os
import signal
import sys
from pathlib import Path

from tests.lab.by_hand import DEBIAN, write_script
from tests.lab.machines.images import image_of_checkout, scratch
from tests.lab.observer import Check
from tests.trials.programs.image import FROM_DEBIAN, FROM_PYPI, VENV, with_programs
from tests.trials.programs.machines import REDIS, Outside, cluster_with


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Otherwise the machines would run on.
    directory = Path(sys.argv[1]).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    with scratch() as layers:
        image = with_programs(DEBIAN, image_of_checkout(DEBIAN, layers))
        with cluster_with(image, timeouts={}) as site:
            site.observer.waive(Check.TRACEBACK, because="the programs may crash")
            for machine in site.machines:
                write_script(directory / machine.node_id, machine.prefix, Path("/root"))
            write_script(
                directory / "outside", site.add(Outside(site, image)).prefix, Path("/root")
            )
            print(f"{directory} has a script for each host. It runs a command line, or a shell.")
            print(f"The nodes are 192.0.2.1 to .3. `outside` is {REDIS}, and runs Redis.")
            print(f"All have {FROM_DEBIAN}, and in {VENV} and for pip: {FROM_PYPI}.")
            print(f"End with Ctrl-C, or kill {os.getpid()}.", flush=True)
            signal.pause()


if __name__ == "__main__":
    main()
