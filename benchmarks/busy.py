"""Measure a virtual IP's silence on a busy machine, under nefia, its last release and keepalived.

    python -m benchmarks.busy [--units] [--trials 7] [--processes 32] [FAULT ...]

It needs root and keepalived, and for `--units` mmdebstrap and systemd-nspawn. The sites are those
of `virtual_ip`. All three get each fault at the same moment, half a second after the load begins.
The load pauses while they are repaired. keepalived has its defaults, and switches over by stopping.
It is not killed, since it would leave its address behind.

The daemons and the load share one session, and so one scheduling group. With `--units`, each node
of nefia is a container with its version's units, the load is another unit in one of them, and each
keepalived has a session of its own, as systemd would give it.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

from benchmarks.measure import machine, positive, require_known, table
from benchmarks.virtual_ip import (
    SYSTEMS,
    Gateways,
    Keepalived,
    Nefia,
    repair_all,
    side_by_side,
    summary,
)
from tests.lab.machines.base import Kind
from tests.lab.machines.images import image_of
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import YAML, add_peers, own_config
from tests.processes import state_of
from tests.releases import RELEASES
from tests.waiting import until

FAULTS = {"switchover": "switchover", "kill": "`kill -9`", "vanish": "power loss"}
DEBIAN = "bookworm"
LEAD_SECONDS = 0.5
LOAD = "ulimit -t 600; for n in $(seq {}); do while :; do :; done & done; kill -STOP 0; sleep 1h"
"""It stops its own process group. The limit ends it even if this command is killed."""


class UnderUnits(Nefia):
    """The benchmark restarts a killed daemon, in place of systemd."""

    def kind(self) -> Kind:
        return nspawn(image_of(DEBIAN, self._directory, self._release))

    def start(self) -> None:
        for each in self.site.machines:
            each.write(YAML, own_config(each, {}) + f"services: {json.dumps(self.services())}")
            each.write("etc/systemd/system/nefia.service.d/once.conf", "[Service]\nRestart=no\n")
            each.run("systemctl", "daemon-reload")
            each.is_supervised = False
        self.site.machines[0].ok("cluster", "init")
        for each in self.site.machines:
            each.start()
        add_peers(self.site)
        self.site.healthy()


BARE = {name: SYSTEMS[name] for name in ("nefia", "release", "keepalived")}
UNITS = {
    "nefia": UnderUnits,
    "release": partial(UnderUnits, release=RELEASES[-1]),
    "keepalived": partial(Keepalived, prefix=("setsid",)),
}


@contextmanager
def stopped_load(processes: int, beside: Gateways) -> Iterator[int]:
    """Yield the process group of the load."""
    argv = ("sh", "-c", LOAD.format(processes))
    with ExitStack() as stack:
        if isinstance(beside, UnderUnits):
            beside.site.machines[0].run("systemd-run", "--unit=load", "--service-type=exec", *argv)
            group = beside.site.machines[0].main_pid("load")
        else:
            group = stack.enter_context(subprocess.Popen(argv, process_group=0)).pid
        stack.callback(os.killpg, group, signal.SIGKILL)
        until(lambda: state_of(group) == "T", "the load is ready")
        yield group


def trial(sites: Mapping[str, Gateways], fault: str, load: int) -> dict[str, float]:
    """Return each site's silence."""
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        for site in sites.values():
            stack.enter_context(site.asking())
        os.killpg(load, signal.SIGCONT)
        stack.callback(os.killpg, load, signal.SIGSTOP)
        time.sleep(LEAD_SECONDS)
        silences = list(pool.map(lambda site: site.move(fault).silence, sites.values()))
    repair_all(sites.values())
    return dict(zip(sites, silences, strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("faults", metavar="FAULT", nargs="*", help=", ".join(FAULTS))
    parser.add_argument("--trials", type=positive, default=7)
    parser.add_argument("--processes", type=int, default=32, help="that keep the CPUs busy")
    parser.add_argument("--units", action="store_true", help="run nefia from its units")
    options = parser.parse_args()
    require_known(parser, options.faults, FAULTS)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    print(f"{machine()}\n", flush=True)
    rows = []
    with (
        side_by_side(UNITS if options.units else BARE) as sites,
        stopped_load(options.processes, sites["nefia"]) as load,
    ):
        for fault in options.faults or FAULTS:
            hit = {
                name: it for name, it in sites.items() if (name, fault) != ("keepalived", "kill")
            }
            found = [trial(hit, fault, load) for _ in range(options.trials)]
            cells = (summary([it[name] for it in found]) if name in hit else "" for name in sites)
            rows.append([FAULTS[fault], *cells])
            print(time.strftime("%T"), *rows[-1], sep="  ", file=sys.stderr)
    print(table(["median / worst", *sites], rows))


if __name__ == "__main__":
    main()
