"""Measure a virtual IP's silence after a fault, under nefia, its last release and keepalived.

    python -m benchmarks.virtual_ip [--trials 10] [SYSTEM ...]
    python -m benchmarks.virtual_ip --idle 3600 [SYSTEM ...]

It needs root, and Debian's keepalived. Each system gets three gateways and a client, in network
namespaces on a bridge of their own. The systems run side by side, and are idle most of the time.
The client sends a datagram to the virtual IP every 2 ms, and the silence is the longest time
between two answers. With `--idle` there is no fault and no client, and every time that a gateway
loses the address counts as a needless failover.
"""

from __future__ import annotations

import argparse
import json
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
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

from attrs import frozen

from benchmarks.measure import machine, positive, require_known, table
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host, Switch
from tests.lab.virtual_ip_watch import holders
from tests.opened import Opened
from tests.releases import RELEASES
from tests.releases.installed import install
from tests.waiting import at_leisure, until

VIP = "192.0.2.10"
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
FAST_PROFILE = {"leader_lease": "150ms", "heartbeat_timeout": "350ms", "election_timeout": "350ms"}
VIP_PROFILE = {"leader_lease": "200ms", "heartbeat_timeout": "250ms", "election_timeout": "250ms"}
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
    """Three gateways, numbered from 0, and a client."""

    target = VIP
    """The address that the client asks."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._answers = directory / "answers"

    def open(self, stack: ExitStack) -> None:
        self._switch = stack.enter_context(Switch())
        self._hosts = [self._gateway(stack, number) for number in (1, 2, 3)]
        self._client = stack.enter_context(Host())
        self._switch.plug_in(self._client, "192.0.2.100/24")
        for host in self._hosts:
            host.keep(*PYTHON, SERVER)

    def _gateway(self, stack: ExitStack, number: int) -> Host:
        host = stack.enter_context(Host())
        self._switch.plug_in(host, f"192.0.2.{number}/24")
        return host

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Run the client during the block, which begins with its first answer."""
        pid = self._client.keep(*PYTHON, CLIENT, self.target, output=self._answers)
        try:
            until(self._answer_times, "the client has an answer")
            yield
        finally:
            os.kill(pid, signal.SIGKILL)

    @abstractmethod
    def signal(self, number: int, which: signal.Signals) -> None:
        """Signal the process that decides where the address is, without waiting for it."""

    @abstractmethod
    def restart(self, number: int) -> None:
        """Start that process again, and wait until it could take over."""

    def _owners(self) -> list[int]:
        named = {str(number): host for number, host in enumerate(self._hosts)}
        return [int(name) for name in holders(named, VIP)]

    def switch_over(self, number: int) -> None:
        self.signal(number, signal.SIGTERM)

    def trial(self, fault: str) -> Outcome:
        with self.asking():
            time.sleep(random.uniform(*SETTLE_SECONDS))
            outcome = self.move(fault)
        self.repair(fault)
        return outcome

    def move(self, fault: str) -> Outcome:
        """Inflict the fault on the owner, and wait until the client has an answer from the next."""
        self._old, *_ = at_leisure(self._owners, "a gateway has the address")
        began = time.monotonic()
        if fault == "vanish":
            self._switch.set_port(f"port{self._old + 1}", "down")
        elif fault == "switchover":
            self.switch_over(self._old)
        else:
            self.signal(self._old, signal.SIGKILL if fault == "kill" else signal.SIGTERM)
        two_owners = self._watch(self._old, is_connected=fault != "vanish")
        moved = time.monotonic()
        time.sleep(AFTER_SECONDS)
        at_leisure(lambda: self._answer_times()[-1] > moved + AFTER_SECONDS, "it answers again")
        times = [at for at in self._answer_times() if at > began]
        return Outcome(max(b - a for a, b in pairwise([began, *times])), two_owners)

    def repair(self, fault: str) -> None:
        """Undo the fault of the last `move`."""
        if fault == "vanish":
            self._switch.set_port(f"port{self._old + 1}", "up")
        else:
            self.restart(self._old)
        at_leisure(lambda: len(self._owners()) == 1, "one gateway has the address")

    def idle(self, seconds: float) -> Iterator[tuple[float, int]]:
        """Yield the seconds and the needless failovers so far, at intervals and at the end."""
        at_leisure(lambda: len(self._owners()) == 1, "one gateway has the address")
        time.sleep(max(SETTLE_SECONDS))
        logs = [self._directory / f"addresses-{number}" for number in range(len(self._hosts))]
        for host, log in zip(self._hosts, logs, strict=True):
            host.keep("ip", "-oneline", "monitor", "address", output=log)
        began = time.monotonic()
        while (left := began + seconds - time.monotonic()) > 0:
            time.sleep(min(left, REPORT_SECONDS))
            at_leisure(self._owners, "a gateway has the address")
            lines = [line for log in logs for line in log.read_text().splitlines()]
            losses = sum(line.startswith("Deleted") and f" {VIP}/" in line for line in lines)
            yield time.monotonic() - began, losses

    def _watch(self, old: int, *, is_connected: bool) -> float:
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
        self._raft, self._release = raft, release

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        self._daemons = [self._daemon(number) for number in range(3)]
        self._cluster = stack.enter_context(Cluster(self._daemons)).form()

    def _daemon(self, number: int) -> Daemon:
        name, address = f"node-{number + 1}", f"192.0.2.{number + 1}:9700"
        prefix = self._hosts[number].prefix
        daemon = Daemon(self._directory, name, address, prefix=prefix, raft=self._raft)
        daemon.release = self._release
        values = json.loads(daemon.config.read_text()) | {"services": self._services()}
        daemon.config.write_text(json.dumps(values))
        return daemon

    def _services(self) -> list[dict[str, object]]:
        return [{"name": "vip", "kind": "address", "address": f"{VIP}/24"}]

    def switch_over(self, number: int) -> None:
        """A starved cluster may give up, and is then asked again."""
        ask = partial(self._daemons[number].ask, "transfer_leader", LIMIT_SECONDS)
        at_leisure(lambda: ask() or {*self._owners()} - {number}, "the leader hands over")

    def repair(self, fault: str) -> None:
        if fault != "switchover":
            super().repair(fault)
        self._cluster.wait_healthy()

    def signal(self, number: int, which: signal.Signals) -> None:
        os.kill(self._daemons[number].pid, which)

    def restart(self, number: int) -> None:
        daemon = self._daemons[number]
        at_leisure(lambda: daemon not in self._cluster.running, "the daemon has ended")
        daemon.start()


class Keepalived(Gateways):
    def __init__(
        self, directory: Path, advert_seconds: float = 1, prefix: tuple[str, ...] = ()
    ) -> None:
        super().__init__(directory)
        self._advert_seconds, self._prefix = advert_seconds, prefix
        self._pids: dict[int, int] = {}

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        for number in range(3):
            self.restart(number)

    def signal(self, number: int, which: signal.Signals) -> None:
        """SIGKILL goes to the VRRP child first, which would otherwise resign in good order."""
        pid = self._pids[number]
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        for each in [*map(int, children), pid] if which == signal.SIGKILL else [pid]:
            os.kill(each, which)

    def restart(self, number: int) -> None:
        host = self._hosts[number]
        at_leisure(lambda: self._pids.get(number) not in host.processes(), "keepalived has ended")
        host.run("ip", "address", "delete", f"{VIP}/24", "dev", "eth0", check=False)
        host.run("rm", "-f", "/run/keepalived.pid", "/run/vrrp.pid")
        config, log = (self._directory / f"keepalived-{number}.{end}" for end in ("conf", "log"))
        values = {"priority": 100 - number, "advert_seconds": self._advert_seconds, "vip": VIP}
        config.write_text(KEEPALIVED.format(**values))
        options = ("--dont-fork", "--log-console", "--vrrp", "--use-file", str(config))
        self._pids[number] = host.keep(*self._prefix, "keepalived", *options, output=log)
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


def repair_all(sites: Iterable[Gateways], fault: str) -> None:
    """Also pause at random, so that the next fault keeps no step with the heartbeats."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda site: site.repair(fault), sites))
    time.sleep(random.uniform(0.2, 1.2))


def in_turn(sites: Mapping[str, Gateways], fault: str, trials: int) -> dict[str, list[float]]:
    """Return each site's silences. Only one moves at a time, while the others are idle."""
    silences: dict[str, list[float]] = {name: [] for name in sites}
    for _ in range(trials):
        for name in random.sample([*sites], len(sites)):
            with sites[name].asking():
                silences[name].append(sites[name].move(fault).silence)
        repair_all(sites.values(), fault)
    return silences


def measure(system: str, trials: int, faults: list[str]) -> list[str]:
    """Return the system's row of the table."""
    with tempfile.TemporaryDirectory() as directory, SYSTEMS[system](Path(directory)) as gateways:
        found = {fault: [gateways.trial(fault) for _ in range(trials)] for fault in faults}
    silences = [summary([each.silence for each in found[fault]]) for fault in faults]
    watched = [fault for fault in faults if fault in OVERLAPS]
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
    systems, faults = options.systems or [*SYSTEMS], options.fault or [*FAULTS]
    print(f"{machine()}\n", flush=True)
    with ProcessPoolExecutor(len(systems)) as pool:
        if options.idle:
            list(pool.map(partial(stay_idle, seconds=options.idle), systems))
            return
        rows = list(pool.map(partial(measure, trials=options.trials, faults=faults), systems))
    overlaps = [OVERLAPS[fault] for fault in faults if fault in OVERLAPS]
    print(table(["median / worst", *(FAULTS[fault] for fault in faults), *overlaps], rows))
    print(f"Two owners are watched for at most {LIMIT_SECONDS:g} s after the fault.")


if __name__ == "__main__":
    main()
