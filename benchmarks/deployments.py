"""How long a push of one file among 10,000 takes, and its downtime, beside rsync. It needs root.

python -m benchmarks.deployments [--rounds 3] [--files 10000] [--patient]

Three servers run a small web server, with default timeouts. Each round changes one file of the
build. It pushes that from a standby, and copies it with rsync over ssh to three directories at
once. It then pushes a version that exits at its start, and restarts the service for comparison.
"""

import argparse
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random

from benchmarks.measure import positive, table
from benchmarks.virtual_ip import summary
from nefia.base.errors import EXIT_REVERTED
from tests.lab.daemon import PATIENT
from tests.lab.hosts import Host
from tests.lab.services import command, virtual_ip
from tests.lab.site import Site
from tests.lab.ssh import OPTIONS, start_sshd
from tests.trials.deployments import small_service
from tests.trials.deployments.servers import PUSH_SECONDS, Server, page_at, three_servers
from tests.waiting import until

LIMIT_SECONDS = 220
"""It leaves out the rounds that would end later."""
PORT = 8000
MEAN_FILE_BYTES = 4000
FILES_PER_DIRECTORY = 10
ASK_SECONDS = 0.02
LOOK_SECONDS = 0.01
RSYNC_HOST = 50
RSYNC_OPTIONS = {"rsync": [], "rsync --checksum": ["--checksum"]}


def make_build(build: Path, files: int) -> None:
    random = Random(0)
    for number in range(files - 2):
        path = build / f"lib/package-{number // FILES_PER_DIRECTORY}/module-{number}.js"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(random.randbytes(round(random.expovariate(1 / MEAN_FILE_BYTES))))
    shutil.copy(small_service.__file__, build)
    (build / "version").write_text("good 0")


@contextmanager
def noting_silence(client: Host, silences: list[float]) -> Iterator[None]:
    """Note the longest time between two good answers. The block must end with a working service."""
    is_over = threading.Event()

    def watch() -> float:
        longest = 0.0
        answered_at = time.monotonic()
        while True:
            is_last = is_over.wait(ASK_SECONDS)
            if page_at(PORT):
                longest = max(longest, time.monotonic() - answered_at)
                answered_at = time.monotonic()
            elif is_last:
                raise AssertionError("the service does not answer")
            if is_last:
                return longest

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(client.call, watch)
        try:
            yield
        finally:
            is_over.set()
    silences.append(watching.result())


def seconds_until_copied(build: Path, copies: Sequence[Path], copy: Callable[[], None]) -> float:
    """Run `copy` to its end. Return how soon all the copies had the changed file."""
    wanted = (build / "version").read_text()

    def are_equal() -> bool:
        return all((each / "version").read_text() == wanted for each in copies)

    with ThreadPoolExecutor(1) as pool:
        began = time.monotonic()
        copying = pool.submit(copy)
        until(lambda: copying.done() or are_equal(), "it is copied", PUSH_SECONDS, LOOK_SECONDS, 0)
        seconds = time.monotonic() - began
    copying.result()
    assert are_equal()
    return seconds


class Deployer:
    """Deploys one build in both ways."""

    def __init__(self, site: Site, files: int) -> None:
        self.times: dict[str, list[float]] = defaultdict(list)
        self._site = site
        self._client = site.add_host(100)
        self._build = site.directory / "build"
        self._live = site.machines[0].seen / "app"
        self._mirrors = [site.directory / f"mirror-{each}" for each in site.machines]
        self._changes = 0
        make_build(self._build, files)
        self._ssh_address = site.network.addresses(RSYNC_HOST)[0].partition("/")[0]
        start_sshd(site.add_host(RSYNC_HOST), site.directory, self._ssh_address)
        self._rsync([])

        program = (sys.executable, "-I", "-S", self._live / "small_service.py")
        web = command("web", *program, "serve", PORT, os.devnull, accept_local_data=[])
        web |= {"files": [str(self._live)], "check_http": f"http://127.0.0.1:{PORT}/"}
        site.machines[0].declare(virtual_ip(), web)
        self._push(site.machines[0], exit_code=0)

    def _change(self, behaviour: str) -> None:
        self._changes += 1
        (self._build / "version").write_text(f"{behaviour} {self._changes}")

    def _push(self, server: Server, *, exit_code: int) -> None:
        pushed = server.script("push", "--file", f"{self._live}={self._build}")
        assert pushed.returncode == exit_code, pushed.stderr

    def _rsync(self, options: Sequence[str]) -> None:
        key = self._site.directory / "ssh-key"
        ssh = " ".join([f"ssh -q -F none -i {key}", *(f"-o{each}" for each in OPTIONS)])
        argv = [*self._client.prefix, "rsync", "--archive", "--delete", "--rsh", ssh, *options]
        copies = [
            subprocess.Popen([*argv, f"{self._build}/", f"{self._ssh_address}:{each}"])
            for each in self._mirrors
        ]
        assert [each.wait() for each in copies] == [0] * len(copies)

    def measure_round(self) -> None:
        leader = self._site.serving()
        standby = self._site.others(leader)[0]
        for name, options in RSYNC_OPTIONS.items():
            self._change("good")
            os.utime(self._build / "version", (self._changes, self._changes))
            began = time.monotonic()
            self._rsync(options)
            self.times[f"installed by {name}"].append(time.monotonic() - began)
            for each in self._mirrors:
                assert (each / "version").read_text() == f"good {self._changes}"

        copies = [each.disk / "app" for each in self._site.machines]
        with noting_silence(self._client, self.times["downtime of a good push"]):
            seconds = seconds_until_copied(
                self._build, copies, lambda: self._push(standby, exit_code=0)
            )
        self.times["installed by a push"].append(seconds)
        self._change("exits")
        with noting_silence(self._client, self.times["downtime of a bad push"]):
            self._push(standby, exit_code=EXIT_REVERTED)
        with noting_silence(self._client, self.times["downtime of a restart"]):
            leader.ok("service", "restart", "web")
            self._site.serving()


def lost_leases(site: Site) -> int:
    return sum(each.log_text.count("event=leadership_ends") for each in site.machines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--files", type=positive, default=10_000)
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy machine")
    options = parser.parse_args()
    deadline = time.monotonic() + LIMIT_SECONDS
    with three_servers(PATIENT if options.patient else {}) as site:
        lapses = -lost_leases(site)
        deployer = Deployer(site, options.files)
        for _ in range(options.rounds):
            began = time.monotonic()
            deployer.measure_round()
            round_seconds = time.monotonic() - began
            if time.monotonic() + round_seconds > deadline:
                break
        lapses += lost_leases(site)
    rows = [[name, summary(seconds)] for name, seconds in sorted(deployer.times.items())]
    print(table(["", "median / worst"], rows))
    rounds = len(deployer.times["installed by a push"])
    print(f"In {rounds} rounds, a leader has lost its lease {lapses} times.")


if __name__ == "__main__":
    main()
