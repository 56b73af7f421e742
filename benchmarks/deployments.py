"""How long a push of one changed file takes, and its downtime, beside rsync. It needs root.

python -m benchmarks.deployments [--rounds 3] [--files 100 10000 20000] [--systemd] [--patient]

Three servers run a small web server, with default timeouts. Each round changes one file of the
build. It pushes that from a standby, and copies it with rsync over ssh to three directories at
once. It then pushes a version that exits at its start, and restarts the service for comparison.

With --systemd the servers are Debian machines with the shipped units, so that nefia-files@.service
writes the files. The bytes of a push include the heartbeats until its files are installed.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from random import Random
from statistics import median_low
from typing import Any

from attrs import frozen
from ruamel.yaml import YAML

from benchmarks.measure import positive, table
from benchmarks.virtual_ip import summary
from nefia.base.errors import EXIT_REVERTED
from nefia.config.files.sets import MAX_ENTRIES
from tests.lab import procedures
from tests.lab.daemon import PATIENT
from tests.lab.hosts import Host
from tests.lab.machines.base import Machine
from tests.lab.machines.images import image_of_checkout, scratch
from tests.lab.machines.nspawn import nspawn
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import command, virtual_ip
from tests.lab.site import Site
from tests.lab.ssh import OPTIONS, start_sshd
from tests.trials.deployments import small_service
from tests.trials.deployments.servers import PUSH_SECONDS, page_at, three_servers
from tests.waiting import until
from tools.debian_package import PREFIX

LIMIT_SECONDS = 220
"""It leaves out the rounds of one size that would end later."""
DEBIAN = "bookworm"
PORT = 8000
MEAN_FILE_BYTES = 4000
FILES_PER_DIRECTORY = 10
ASK_SECONDS = 0.02
LOOK_SECONDS = 0.01
RSYNC_HOST = 50
RSYNC_OPTIONS = {"rsync": [], "rsync --checksum": ["--checksum"]}


def make_build(build: Path, files: int) -> None:
    """The limit of `files:` counts directories too, so the largest build has fewer files."""
    random = Random(0)
    most_files = (MAX_ENTRIES - 4) * FILES_PER_DIRECTORY // (FILES_PER_DIRECTORY + 1)
    for number in range(min(files, most_files) - 2):
        path = build / f"lib/package-{number // FILES_PER_DIRECTORY}/module-{number}.js"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(random.randbytes(round(random.expovariate(1 / MEAN_FILE_BYTES))))
    shutil.copy(small_service.__file__, build)
    (build / "version").write_text("good 0")


@contextmanager
def noting_silence(client: Host, address: str, silences: list[float]) -> Iterator[None]:
    """Note the longest time between two good answers. The block must end with a working service."""
    is_over = threading.Event()

    def watch() -> float:
        longest = 0.0
        answered_at = time.monotonic()
        while True:
            is_last = is_over.wait(ASK_SECONDS)
            if page_at(PORT, address=address):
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


def sent_bytes(hosts: Iterable[Host]) -> int:
    """Return what these hosts have sent to their network so far."""
    lines = (
        it for each in hosts for it in Path(f"/proc/{each.pid}/net/dev").read_text().splitlines()
    )
    return sum(int(line.partition(":")[2].split()[8]) for line in lines if "eth0:" in line)


@frozen
class Servers:
    """A formed cluster without services, and how one kind of machine is used."""

    site: Site
    virtual_ip: str
    python: str
    live: Path
    """The listed directory, as a server sees it."""
    build: Path
    """The build, as the server that pushes sees it."""
    outside: Callable[[Machine, Path], Path]
    """Returns the place at which this process finds a server's path."""
    declare: Callable[[Machine, list[dict[str, Any]]], None]


@contextmanager
def plain_servers(raft: dict[str, str]) -> Iterator[Servers]:
    def outside(server: Any, path: Path) -> Path:
        return server.disk / path.relative_to(server.seen)

    def declare(server: Any, services: list[dict[str, Any]]) -> None:
        server.declare(*services)

    with three_servers(raft) as site:
        seen = site.machines[0].seen
        yield Servers(
            site, VIRTUAL_IP, sys.executable, seen / "app", seen / "build", outside, declare
        )


@contextmanager
def debian_servers(raft: dict[str, str]) -> Iterator[Servers]:
    def outside(server: Any, path: Path) -> Path:
        return server.root / path.relative_to("/")

    def declare(server: Machine, services: list[dict[str, Any]]) -> None:
        path = outside(server, Path("/", procedures.YAML))
        settings = YAML(typ="safe", pure=True).load(path)
        path.write_text(json.dumps(settings | {"services": services}))

    with scratch() as images, scratch() as disks:
        kind = nspawn(image_of_checkout(DEBIAN, images))
        with Site(disks, kind, network=procedures.MANUAL) as site:
            site.machines[0].write(procedures.YAML, procedures.first_config(raft))
            procedures.form_cluster(*site.machines)
            site.settle()
            places = Path("/srv/app"), Path("/srv/build")
            python = f"{PREFIX}/bin/python"
            yield Servers(site, procedures.VIRTUAL_IP, python, *places, outside, declare)


class Deployer:
    """Deploys one build in both ways."""

    def __init__(self, servers: Servers, files: int) -> None:
        self.times: dict[str, list[float]] = defaultdict(list)
        self.sent: dict[str, list[int]] = defaultdict(list)
        self._servers = servers
        self._site = site = servers.site
        self._client = site.add_host(100)
        self._pusher = site.others(site.leader())[0]
        self._build = servers.outside(self._pusher, servers.build)
        self._mirrors = [site.directory / f"mirror-{each}" for each in site.machines]
        self._changes = 0
        make_build(self._build, files)
        self._ssh_address = site.network.addresses(RSYNC_HOST)[0].partition("/")[0]
        self._ssh_host = site.add_host(RSYNC_HOST)
        start_sshd(self._ssh_host, site.directory, self._ssh_address)
        self._rsync([])

        program = (servers.python, "-I", "-S", servers.live / "small_service.py")
        web = command("web", *program, "serve", PORT, os.devnull, accept_local_data=[])
        web |= {"files": [str(servers.live)], "check_http": f"http://127.0.0.1:{PORT}/"}
        servers.declare(self._pusher, [virtual_ip(f"{servers.virtual_ip}/24"), web])
        self._push(exit_code=0)

    def _change(self, behaviour: str) -> None:
        self._changes += 1
        (self._build / "version").write_text(f"{behaviour} {self._changes}")

    def _push(self, *, exit_code: int) -> None:
        source = f"--file={self._servers.live}={self._servers.build}"
        pushed = subprocess.run(
            self._pusher.argv("config", "push", "--yes", source),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PUSH_SECONDS,
        )
        assert pushed.returncode == exit_code, pushed.stderr

    @contextmanager
    def _noting(self, name: str, hosts: Sequence[Host]) -> Iterator[None]:
        before = sent_bytes(hosts)
        began = time.monotonic()
        yield
        self.times[f"installed by {name}"].append(time.monotonic() - began)
        self.sent[name].append(sent_bytes(hosts) - before)

    def _push_good_version(self) -> None:
        """It counts as installed once all servers have the changed file. Its trial takes longer."""
        machines = self._site.machines
        copies = [self._servers.outside(each, self._servers.live / "version") for each in machines]
        wanted = (self._build / "version").read_text()

        def are_equal() -> bool:
            return all(each.read_text() == wanted for each in copies)

        with ThreadPoolExecutor(1) as pool, self._noting("a push", [it.host for it in machines]):
            pushing = pool.submit(self._push, exit_code=0)
            until(
                lambda: pushing.done() or are_equal(), "it is copied", PUSH_SECONDS, LOOK_SECONDS, 0
            )
        pushing.result()
        assert are_equal()

    def _noting_silence(self, name: str) -> AbstractContextManager[None]:
        silences = self.times[f"downtime of {name}"]
        return noting_silence(self._client, self._servers.virtual_ip, silences)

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
        for name, options in RSYNC_OPTIONS.items():
            self._change("good")
            os.utime(self._build / "version", (self._changes, self._changes))
            with self._noting(name, [self._client, self._ssh_host]):
                self._rsync(options)
            for each in self._mirrors:
                assert (each / "version").read_text() == f"good {self._changes}"

        with self._noting_silence("a good push"):
            self._push_good_version()
        self._change("exits")
        with self._noting_silence("a bad push"):
            self._push(exit_code=EXIT_REVERTED)
        with self._noting_silence("a restart"):
            leader.ok("service", "restart", "web")
            self._site.serving()


def lost_leases(site: Site) -> int:
    return sum(each.log_text.count("event=leadership_ends") for each in site.machines)


def measure(servers: Servers, files: int, rounds: int) -> None:
    deadline = time.monotonic() + LIMIT_SECONDS
    lapses = -lost_leases(servers.site)
    deployer = Deployer(servers, files)
    for _ in range(rounds):
        began = time.monotonic()
        deployer.measure_round()
        round_seconds = time.monotonic() - began
        if time.monotonic() + round_seconds > deadline:
            break
    lapses += lost_leases(servers.site)
    rows = [[name, summary(seconds)] for name, seconds in sorted(deployer.times.items())]
    for name, sizes in sorted(deployer.sent.items()):
        rows.append([f"sent by {name}", f"{median_low(sizes):,} / {max(sizes):,} bytes"])
    print(table([f"{files:,} files", "median / worst"], rows))
    rounds = len(deployer.times["installed by a push"])
    print(f"In {rounds} rounds, a leader has lost its lease {lapses} times.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--files", type=positive, nargs="+", default=[10_000])
    parser.add_argument("--systemd", action="store_true", help="boot Debian machines")
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy machine")
    options = parser.parse_args()
    make_servers = debian_servers if options.systemd else plain_servers
    for files in options.files:
        with make_servers(PATIENT if options.patient else {}) as servers:
            measure(servers, files, options.rounds)


if __name__ == "__main__":
    main()
