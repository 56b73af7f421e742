"""Two servers beside a witness pause for a little more than a lease, as overcommitted VMs do.

    python -m tests.trials.pauses_in_turn [--count 20] [--scale 1] [--shuffle SEED]

The trial fails if the virtual IP and its command move more than three times, or ever run twice. On
a busy machine, `--scale` multiplies the default timeouts and all times of the trial. With
`--shuffle`, the servers pause in random order instead of in turn.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

from tests.end_to_end.sites import CLIENT_SIDE, Site
from tests.lab import faults, recording_service
from tests.trials.failovers import overlaps_of, runs_in
from tests.waiting import until

DEFAULT_TIMEOUTS_MS = {"leader_lease": 500, "heartbeat_timeout": 1000, "election_timeout": 1000}
PAUSE_SECONDS = 0.6
BETWEEN_SECONDS = 2.0
MAX_MOVES = 3


def nodes(lives: Path, scale: float) -> list[dict[str, Any]]:
    raft = {key: f"{round(ms * scale)}ms" for key, ms in DEFAULT_TIMEOUTS_MS.items()}
    record = [sys.executable, "-I", "-S", recording_service.__file__, str(lives), "polite"]
    services = [
        {"name": "ip", "kind": "address", "address": "192.0.2.10/24", "interface": CLIENT_SIDE},
        {"name": "life", "kind": "command", "run": record},
    ]
    server = {"cluster": {"raft": raft}, "services": services}
    witness = {"cluster": {"raft": raft, "may_lead": False}}
    return [server, server, witness]


def trial(directory: Path, order: list[int], scale: float) -> bool:
    """Pause the servers with these numbers, one after the other. Return whether all went well."""
    lives = directory / "lives"
    lives.mkdir()

    def serves() -> bool:
        return any(run.lives_on for run in runs_in(lives))

    with Site(directory, nodes(lives, scale)) as site:
        site.cluster.form().wait_healthy()
        until(serves, "the services run")
        earlier = len(runs_in(lives)) - 1
        for number in order:
            time.sleep(BETWEEN_SECONDS * scale)
            with faults.freeze(site.cluster.daemons[number]):
                time.sleep(PAUSE_SECONDS * scale)
        time.sleep(BETWEEN_SECONDS * scale)
        until(serves, "the services run again")
        runs = runs_in(lives)[earlier:]
    moves = sum(one.node_id != other.node_id for one, other in pairwise(runs))
    overlaps = overlaps_of(runs)
    print("The services ran on", *(f"{run.node_id} (term {run.key[1]})" for run in runs))
    print(f"{len(order)} pauses: {len(runs) - 1} restarts, {moves} moves, {len(overlaps)} overlaps")
    return moves <= MAX_MOVES and not overlaps


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--shuffle", type=int, metavar="SEED")
    options = parser.parse_args()
    order = [turn % 2 for turn in range(options.count)]
    if options.shuffle is not None:
        Random(options.shuffle).shuffle(order)
    with tempfile.TemporaryDirectory() as directory:
        return 0 if trial(Path(directory), order, options.scale) else 1


if __name__ == "__main__":
    sys.exit(main())
