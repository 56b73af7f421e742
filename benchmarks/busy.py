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

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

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
from tests import ROOT
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host
from tests.lab.machines.images import image_of_checkout
from tests.lab.machines.nspawn import Machine, base_image
from tests.processes import state_of
from tests.releases import RELEASES
from tests.waiting import until

FAULTS = {"switchover": "switchover", "kill": "`kill -9`", "vanish": "power loss"}
DEBIAN = "bookworm"
LEAD_SECONDS = 0.5
LOAD = "ulimit -t 600; for n in $(seq {}); do while :; do :; done & done; kill -STOP 0; sleep 1h"
"""It stops its own process group. The limit ends it even if this command is killed."""


class UnitDaemon(Daemon):
    """The daemon of a machine. The benchmark restarts it, in place of systemd."""

    def __init__(self, directory: Path, on: Machine, services: object) -> None:
        super().__init__(directory, on.name, f"{on.address}:9700", prefix=on.prefix)
        self._machine, self.state_dir = on, on.root / "var/lib/nefia"
        values = json.loads(self.config.read_text()) | {"services": services}
        (on.root / "etc/nefia/nefia.yaml").write_text(json.dumps(values))
        (drop_ins := on.root / "etc/systemd/system/nefia.service.d").mkdir()
        (drop_ins / "benchmark.conf").write_text("[Service]\nRestart=no\n")
        on.run("systemctl", "daemon-reload")

    @property
    def pid(self) -> int:
        return self._machine.main_pid("nefia")

    def argv(self, *arguments: str) -> list[str]:
        return [*self.prefix, "nefia", *arguments]

    def program(self) -> list[str]:
        return ["systemctl", "start", "--wait", "nefia"]


class UnderUnits(Nefia):
    def open(self, stack: ExitStack) -> None:
        source = ROOT
        if self._release:
            source, archive = self._directory / "source", self._directory / "source.tar"
            subprocess.run(["git", "archive", "-o", archive, self._release], cwd=ROOT, check=True)
            shutil.unpack_archive(archive, source)
        self._image = image_of_checkout(DEBIAN, self._directory, source)
        self.machines: list[Machine] = []
        super().open(stack)

    def _gateway(self, stack: ExitStack, number: int) -> Host:
        name, address = f"node-{number}", f"192.0.2.{number}"
        new = Machine(self._image, self._directory, name, self._switch, address)
        self.machines.append(stack.enter_context(new))
        return new.host

    def _daemon(self, number: int) -> Daemon:
        return UnitDaemon(self._directory, self.machines[number], self._services())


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
            beside.machines[0].run("systemd-run", "--unit=load", "--service-type=exec", *argv)
            group = beside.machines[0].main_pid("load")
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
    repair_all(sites.values(), fault)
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
    if options.units:
        base_image(DEBIAN)  # Both sites would build it at once.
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
