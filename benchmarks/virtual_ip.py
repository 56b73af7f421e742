"""Measure a virtual IP's silence after a fault, under nefia, its last release and keepalived.

    python -m benchmarks.virtual_ip [--trials 10] [SYSTEM ...]
    python -m benchmarks.virtual_ip --idle 3600 [SYSTEM ...]

It needs root, and Debian's keepalived. Each system gets three gateways and a client, in network
namespaces on a bridge of their own. The systems run side by side, and are idle most of the time.
The client sends a datagram to the virtual IP every 2 ms, and the silence is the longest time
between two answers. With `--idle` there is no fault and no client, and every time that a gateway
loses the address counts as a needless failover.
"""

import argparse
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

from attrs import frozen

from benchmarks.measure import machine, positive, require_known, table
from tests.lab import faults
from tests.lab.machines.base import Kind, Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.observer import Check
from tests.lab.profiles import FAST_PROFILE, VIP_PROFILE
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import holders
from tests.opened import Opened
from tests.releases import RELEASES
from tests.releases.installed import install
from tests.waiting import at_leisure, until

FAULTS = {"kill": "`kill -9`", "vanish": "the machine vanishes", "stop": "planned stop"}
OVERLAPS = {"kill": "two owners after a kill", "stop": "two owners after a stop"}
SAMPLE_SECONDS = 0.02
LIMIT_SECONDS = 6.0
"""A trial ends after this long even if two gateways still hold the address."""
AFTER_SECONDS = 0.2
"""The client is heard for this long after a move, in case the new owner falters."""
SETTLE_SECONDS = (4.0, 5.0)
"""The pause before a fault. It outlasts the start-up timer of a restarted keepalived, and is random
so that faults keep no step with the heartbeats."""
REPORT_SECONDS = 300.0

PYTHON = ("setsid", sys.executable, "-IS", "-c")
"""With a session of their own, the instruments do not wait behind the load of `busy`."""
SERVER = """
import contextlib, socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 7000))
while True:
    with contextlib.suppress(OSError):  # A tunnel may vanish before the answer.
        server.sendto(*server.recvfrom(16))
"""
CLIENT = """
import contextlib, socket, sys, time
client = socket.socket(type=socket.SOCK_DGRAM)
client.settimeout(0.002)
while True:
    with contextlib.suppress(OSError):
        client.sendto(b"?", (sys.argv[1], 7000))
    with contextlib.suppress(OSError):
        client.recv(16)
        print(time.monotonic(), flush=True)
        while True:  # Late answers would otherwise fill a later silence.
            client.recv(16)
"""
KEEPALIVED = """
global_defs {{
    vrrp_version 3
}}
vrrp_instance gateway {{
    state BACKUP
    nopreempt
    interface eth0
    virtual_router_id 51
    priority {priority}
    advert_int {advert_seconds}
    virtual_ipaddress {{
        {vip}/24
    }}
}}
"""


@frozen
class Outcome:
    """The result of one trial, in seconds."""

    silence: float
    two_owners: float


class Gateways(Opened):
    """Makes the machines of a site gateways, and gives them a client."""

    target = VIRTUAL_IP
    """The address that the client asks."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._answers = directory / "answers"
        self._fault = ExitStack()

    def kind(self) -> Kind:
        return namespaces()

    def open(self, stack: ExitStack) -> None:
        self.site = stack.enter_context(Site(self._directory, self.kind()))
        self.site.at_boot(lambda gateway: gateway.host.keep(*PYTHON, SERVER))
        self._client = self.site.add_host(100)
        self.start()

    @abstractmethod
    def start(self) -> None:
        """Start the system on all gateways."""

    @abstractmethod
    def process_fault(self, name: str, gateway: Machine) -> AbstractContextManager[object]:
        """Return "kill", "stop" or "switchover", like one of the lab's faults."""

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Run the client during the block, which begins with its first answer."""
        pid = self._client.keep(*PYTHON, CLIENT, self.target, output=self._answers)
        try:
            until(self._answer_times, "the client has an answer")
            yield
        finally:
            os.kill(pid, signal.SIGKILL)

    def _owners(self) -> tuple[Machine, ...]:
        return holders(self.site.machines, VIRTUAL_IP)

    def trial(self, fault: str) -> Outcome:
        with self.asking():
            time.sleep(random.uniform(*SETTLE_SECONDS))
            outcome = self.move(fault)
        self.repair()
        return outcome

    def move(self, fault: str) -> Outcome:
        """Inflict the fault on the owner, and wait until the client has an answer from the next."""
        old, *_ = at_leisure(self._owners, "a gateway has the address")
        inflict = faults.pulled_cable if fault == "vanish" else partial(self.process_fault, fault)
        with ThreadPoolExecutor(1) as watcher:
            two_owners = watcher.submit(self._watch, old, is_connected=fault != "vanish")
            began = time.monotonic()
            self._fault.enter_context(inflict(old))
        moved = time.monotonic()
        time.sleep(AFTER_SECONDS)
        at_leisure(lambda: self._answer_times()[-1] > moved + AFTER_SECONDS, "it answers again")
        times = [at for at in self._answer_times() if at > began]
        return Outcome(max(b - a for a, b in pairwise([began, *times])), two_owners.result())

    def repair(self) -> None:
        """Undo the fault of the last `move`."""
        self._fault.close()
        at_leisure(lambda: len(self._owners()) == 1, "one gateway has the address")

    def idle(self, seconds: float) -> Iterator[tuple[float, int]]:
        """Yield the seconds and the needless failovers so far, at intervals and at the end."""
        at_leisure(lambda: len(self._owners()) == 1, "one gateway has the address")
        time.sleep(max(SETTLE_SECONDS))
        logs = [gateway.directory / "addresses" for gateway in self.site.machines]
        for gateway, log in zip(self.site.machines, logs, strict=True):
            gateway.host.keep("ip", "-oneline", "monitor", "address", output=log)
        began = time.monotonic()
        while (left := began + seconds - time.monotonic()) > 0:
            time.sleep(min(left, REPORT_SECONDS))
            at_leisure(self._owners, "a gateway has the address")
            lines = [line for log in logs for line in log.read_text().splitlines()]
            losses = sum(line.startswith("Deleted") and f" {VIRTUAL_IP}/" in line for line in lines)
            yield time.monotonic() - began, losses

    def _watch(self, old: Machine, *, is_connected: bool) -> float:
        """Wait until the address has moved. Return how long two connected gateways had it."""
        began = last = time.monotonic()
        two_owners = 0.0
        while last - began < LIMIT_SECONDS:
            time.sleep(SAMPLE_SECONDS)
            owners = [each for each in self._owners() if is_connected or each != old]
            now = time.monotonic()
            if len(owners) > 1:
                two_owners += now - last
            elif owners and owners != [old]:
                break
            last = now
        return two_owners

    def _answer_times(self) -> list[float]:
        *lines, _unfinished = self._answers.read_text().split("\n")
        return [*map(float, lines)]


class Nefia(Gateways):
    def __init__(
        self, directory: Path, raft: dict[str, str] | None = None, release: str | None = None
    ) -> None:
        super().__init__(directory)
        self._raft = raft or {}
        self._release = release

    def kind(self) -> Kind:
        return namespaces(raft=self._raft, release=self._release)

    def services(self) -> list[dict[str, object]]:
        return [{"name": "vip", "kind": "address", "address": f"{VIRTUAL_IP}/24"}]

    def start(self) -> None:
        self.site.form(*self.services())

    def process_fault(self, name: str, gateway: Machine) -> AbstractContextManager[object]:
        by_name = {"kill": faults.kill, "stop": faults.stop, "switchover": self._switchover}
        return by_name[name](gateway)

    @contextmanager
    def _switchover(self, gateway: Machine) -> Iterator[None]:
        """A starved cluster may give up, and is then asked again."""
        ask = partial(gateway.ask, "transfer_leader", LIMIT_SECONDS)
        at_leisure(lambda: ask() or {*self._owners()} - {gateway}, "the leader hands over")
        yield

    def repair(self) -> None:
        super().repair()
        self.site.cluster.wait_healthy()


class Keepalived(Gateways):
    def __init__(
        self, directory: Path, advert_seconds: float = 1, prefix: tuple[str, ...] = ()
    ) -> None:
        super().__init__(directory)
        self._advert_seconds, self._prefix = advert_seconds, prefix
        self._pids: dict[Machine, int] = {}

    def start(self) -> None:
        self.site.observer.waive(Check.TWO_OWNERS, because="keepalived's overlaps are measured")
        for gateway in self.site.machines:
            self._start_on(gateway)

    @contextmanager
    def process_fault(self, name: str, gateway: Machine) -> Iterator[None]:
        pid = self._pids[gateway]
        if name == "kill":
            # The VRRP child goes first, since it would otherwise resign in good order.
            for each in (*Path(f"/proc/{pid}/task/{pid}/children").read_text().split(), pid):
                os.kill(int(each), signal.SIGKILL)
        else:
            os.kill(pid, signal.SIGTERM)
        yield
        at_leisure(lambda: pid not in gateway.host.processes(), "keepalived has ended")
        self._start_on(gateway)

    def _start_on(self, gateway: Machine) -> None:
        host = gateway.host
        number = self.site.machines.index(gateway)
        host.run("ip", "address", "delete", f"{VIRTUAL_IP}/24", "dev", "eth0", check=False)
        host.run("rm", "-f", "/run/keepalived.pid", "/run/vrrp.pid")
        config, log = (self._directory / f"keepalived-{number}.{end}" for end in ("conf", "log"))
        values = {
            "priority": 100 - number,
            "advert_seconds": self._advert_seconds,
            "vip": VIRTUAL_IP,
        }
        config.write_text(KEEPALIVED.format(**values))
        options = ("--dont-fork", "--log-console", "--vrrp", "--use-file", str(config))
        self._pids[gateway] = host.keep(*self._prefix, "keepalived", *options, output=log)
        at_leisure(lambda: "BACKUP STATE" in log.read_text(), "keepalived runs")


SYSTEMS: dict[str, Callable[[Path], Gateways]] = {
    "nefia": Nefia,
    "release": partial(Nefia, release=RELEASES[-1]),
    "keepalived": Keepalived,
    "nefia-fast": partial(Nefia, raft=FAST_PROFILE),
    "nefia-vip": partial(Nefia, raft=VIP_PROFILE),
    "keepalived-fast": partial(Keepalived, advert_seconds=0.1),
}


@contextmanager
def side_by_side(
    systems: Mapping[str, Callable[[Path], Gateways]],
) -> Iterator[dict[str, Gateways]]:
    """Start the systems, and yield them by name."""
    with ExitStack() as stack:

        def start(system: Callable[[Path], Gateways]) -> Gateways:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-"))
            return stack.enter_context(system(Path(directory)))

        install(RELEASES[-1])
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            sites = dict(zip(systems, pool.map(start, systems.values()), strict=True))
        yield sites


def repair_all(sites: Iterable[Gateways]) -> None:
    """Also pause at random, so that the next fault keeps no step with the heartbeats."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda site: site.repair(), sites))
    time.sleep(random.uniform(0.2, 1.2))


def in_turn(sites: Mapping[str, Gateways], fault: str, trials: int) -> dict[str, list[float]]:
    """Return each site's silences. Only one moves at a time, while the others are idle."""
    silences: dict[str, list[float]] = {name: [] for name in sites}
    for _ in range(trials):
        for name in random.sample([*sites], len(sites)):
            with sites[name].asking():
                silences[name].append(sites[name].move(fault).silence)
        repair_all(sites.values())
    return silences


def measure(system: str, trials: int, chosen: list[str]) -> list[str]:
    """Return the system's row of the table."""
    with tempfile.TemporaryDirectory() as directory, SYSTEMS[system](Path(directory)) as gateways:
        found = {fault: [gateways.trial(fault) for _ in range(trials)] for fault in chosen}
    silences = [summary([each.silence for each in found[fault]]) for fault in chosen]
    watched = [fault for fault in chosen if fault in OVERLAPS]
    overlaps = [summary([each.two_owners for each in found[fault]]) for fault in watched]
    return [system, *silences, *overlaps]


def stay_idle(system: str, seconds: float) -> None:
    with tempfile.TemporaryDirectory() as directory, SYSTEMS[system](Path(directory)) as gateways:
        for passed, failovers in gateways.idle(seconds):
            load = f"load {os.getloadavg()[1]:.1f}"
            print(f"{system}: {failovers} failovers in {passed:.0f} idle s ({load})", flush=True)


def summary(seconds: list[float]) -> str:
    return f"{statistics.median(seconds):.3f} / {max(seconds):.3f} s" if any(seconds) else "never"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("systems", metavar="SYSTEM", nargs="*", help=", ".join(SYSTEMS))
    parser.add_argument("--trials", type=positive, default=10)
    parser.add_argument("--fault", action="append", choices=FAULTS, help="by default all")
    parser.add_argument("--idle", type=float, metavar="SECONDS", help="count needless failovers")
    options = parser.parse_args()
    require_known(parser, options.systems, SYSTEMS)
    systems, chosen = options.systems or [*SYSTEMS], options.fault or [*FAULTS]
    print(f"{machine()}\n", flush=True)
    with ProcessPoolExecutor(len(systems)) as pool:
        if options.idle:
            list(pool.map(partial(stay_idle, seconds=options.idle), systems))
            return
        rows = list(pool.map(partial(measure, trials=options.trials, chosen=chosen), systems))
    overlaps = [OVERLAPS[fault] for fault in chosen if fault in OVERLAPS]
    print(table(["median / worst", *(FAULTS[fault] for fault in chosen), *overlaps], rows))
    print(f"Two owners are watched for at most {LIMIT_SECONDS:g} s after the fault.")


if __name__ == "__main__":
    main()
