"""Failovers and switchovers of the leader's services between real daemons, as seen from outside.

    python -m tests.trials.failovers [--trials 100] [--kinds kill freeze ...] [--fast]
    python -m tests.trials.failovers --mutants [NAME ...]

The first prints a table, and fails if two services ever ran at once. The second removes each safety
mechanism in a copy of the package, and fails unless two services then run at once.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, chdir, contextmanager, suppress
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from random import Random
from typing import TypeAlias

from attrs import frozen

from nefia.base.errors import NefiaError
from nefia.guard.linux.syscalls import boottime
from tests.lab import recording_service
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import Daemon
from tests.lab.disks import SLOW, hung_disk
from tests.lab.hosts import Hosts
from tests.lab.patched import patched_tree
from tests.trials.failover_mutants import MUTANTS, Mutant
from tests.trials.failover_time import hosted_daemons
from tests.trials.flood import flood
from tests.waiting import until

FROZEN_SECONDS = 5.0
FENCED_SECONDS = 1.0
"""The default lease and stop budget, after which a successor may start."""
STUTTER_SECONDS = (0.3, 0.7)
"""The bounds of each stop of a stuttering daemon. There are at most MAX_STOPS of them."""
RUN_BETWEEN_STOPS_SECONDS = (0.05, 0.3)
MAX_STOPS = 40
PUSH_SECONDS = 0.2
SETTLED = "one service, on the leader of a healthy cluster"
STOP_TIMEOUT = "500ms"
"""The service's stop timeout, which a planned stop of a stubborn service uses up."""
LOOK_SECONDS = 0.05
MUTANT_TRIALS = 5
START_SAMPLES = 20
FAST = {"leader_lease": "150ms", "heartbeat_timeout": "350ms", "election_timeout": "350ms"}
"""The fast profile of docs/operate/timeouts.md."""
NO_UDP = """table inet no_udp {
    chain outgoing { type filter hook output priority 0; udp dport 9700 drop; }
}
"""

_GUARD = re.compile(r"guard_(?:started|found)\b.*?\bpid\W+(\d+)")
_random = Random()


# The services' records.


@frozen
class Life:
    """One process of a service. `ended` is its latest heartbeat."""

    node_id: str
    term: int
    service: int
    pid: int
    began: float
    ended: float
    had_lock: bool


@frozen
class Run:
    """All processes of one start of a service."""

    lives: tuple[Life, ...]

    @property
    def node_id(self) -> str:
        return self.lives[0].node_id

    @property
    def key(self) -> tuple[str, int, int]:
        first = self.lives[0]
        return first.node_id, first.term, first.service

    @property
    def began(self) -> float:
        return min(life.began for life in self.lives)

    @property
    def ended(self) -> float:
        return max(life.ended for life in self.lives)

    @property
    def had_lock(self) -> bool:
        return all(life.had_lock for life in self.lives)

    @property
    def lives_on(self) -> bool:
        return any(Path(f"/proc/{life.pid}").exists() for life in self.lives)


def _life(path: Path) -> Life:
    node_id, term, service, pid = path.name.rsplit(".", 3)
    began, ended, had_lock = recording_service.LIFE.unpack(path.read_bytes())
    return Life(node_id, int(term), int(service), int(pid), began, ended, had_lock)


def runs_in(directory: Path) -> list[Run]:
    """Return the recorded runs in the order of their starts."""
    lives = [_life(path) for path in sorted(directory.glob("[!.]*"))]
    by_service = groupby(lives, key=lambda life: (life.node_id, life.term, life.service))
    return sorted((Run(tuple(group)) for _, group in by_service), key=lambda run: run.began)


@frozen
class Failover:
    """One failover or switchover, in seconds.

    `gap` runs from the old service's end to the new one's start, and `after` from the fault to that
    start. `overlaps` describes each pair of services that ran at once.
    """

    gap: float
    after: float
    overlaps: tuple[str, ...]


def overlaps_of(runs: Sequence[Run]) -> tuple[str, ...]:
    """Describe the overlaps among `runs`, of which the first was running before the fault."""
    found = [f"{run.key} did not get the lock" for run in runs[1:] if not run.had_lock]
    for number, run in enumerate(runs):
        for later in runs[number + 1 :]:
            if run.ended > later.began:
                seconds = min(run.ended, later.ended) - later.began
                found.append(f"{later.key} began {seconds:.3f} s before {run.key} had ended")
    return tuple(found)


# The cluster.


class Scene:
    """A cluster of three with the recording service as its only one. `staged` creates it."""

    def __init__(self, cluster: Cluster, hosts: Hosts | None, lives: Path) -> None:
        self.cluster = cluster
        self._hosts = hosts
        self._lives = lives
        self._old: Run | None = None

    @property
    def hosts(self) -> Hosts:
        assert self._hosts is not None
        return self._hosts

    def host_of(self, daemon: Daemon) -> int:
        return self.cluster.daemons.index(daemon)

    def try_once(self, fault: Fault) -> Failover:
        leader, old = self.settle()
        time.sleep(_random.uniform(0.1, 0.6))  # Let the fault fall anywhere between two heartbeats.
        self._old = old
        fault_at = fault(self, leader)
        # Two services that overlap may do so forever.
        until(lambda: self._settled() or overlaps_of(self.runs()), SETTLED)
        old, new, *others = self.runs()
        for path in self._lives.glob("[!.]*"):
            if not Path(f"/proc/{_life(path).pid}").exists():
                path.unlink()
        overlaps = overlaps_of([old, new, *others])
        return Failover(new.began - old.ended, new.began - fault_at, overlaps)

    def runs(self) -> list[Run]:
        """Return the runs since the last trial."""
        return runs_in(self._lives)

    def successor(self) -> Run | None:
        """Return the run that followed the one from before the fault."""
        assert self._old is not None
        return next((run for run in self.runs() if run.key != self._old.key), None)

    def await_successor(self) -> None:
        until(self.successor, "the service runs again")

    def end_of_old(self) -> float:
        """Return the latest heartbeat of the run from before the fault."""
        assert self._old is not None
        return next(run.ended for run in self.runs() if run.key == self._old.key)

    def settle(self) -> tuple[Daemon, Run]:
        """Wait until all nodes answer, each has its guard, and one service runs, on the leader."""
        found: tuple[Daemon, Run] = until(self._settled, SETTLED)
        return found

    def _settled(self) -> tuple[Daemon, Run] | None:
        alive = [run for run in self.runs() if run.lives_on]
        if len(alive) == 1 and all(map(guard_of, self.cluster.daemons)):
            leader = self.cluster.leader()
            status = leader.ask("status") if leader else None
            if leader and status and status["healthy"] and leader.node_id == alive[0].node_id:
                return leader, alive[0]
        time.sleep(LOOK_SECONDS)  # Polling takes CPU time from the daemons.
        return None


def guard_of(daemon: Daemon) -> int | None:
    """Return the pid of the daemon's current guard, or None."""
    pids = _GUARD.findall(daemon.log_text)
    with suppress(IndexError, OSError):
        if os.fsencode(daemon.state_dir) in Path(f"/proc/{pids[-1]}/cmdline").read_bytes():
            return int(pids[-1])
    return None


@contextmanager
def staged(mode: str, *, on_hosts: bool, raft: Mapping[str, str] | None = None) -> Iterator[Scene]:
    """Set up a scene. `mode` is explained in `recording_service`. With `on_hosts`, each node has
    its own host."""
    with ExitStack() as stack:
        workdir = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="nefia-")))
        stack.callback(_end_all_of, workdir)
        lives = workdir / "lives"
        lives.mkdir()
        hosts = stack.enter_context(Hosts(3)) if on_hosts else None
        cluster = Cluster(hosted_daemons(workdir, hosts)) if hosts else new_cluster(workdir)
        run = [sys.executable, "-I", "-S", recording_service.__file__, str(lives), mode]
        service = {"name": "app", "kind": "command", "run": run, "stop_timeout": STOP_TIMEOUT}
        for daemon in cluster.daemons:
            values = json.loads(daemon.config.read_text()) | {"services": [service]}
            values["cluster"]["raft"] = dict(raft or {})
            daemon.config.write_text(json.dumps(values))
        scene = Scene(stack.enter_context(cluster).form(), hosts, lives)
        yield scene


def _end_all_of(workdir: Path) -> None:
    """Kill the guards and services that a mutant has left, found by our directory in their
    command.
    """
    for path in Path("/proc").glob("[1-9]*/cmdline"):
        with suppress(OSError):
            if os.fsencode(workdir) in path.read_bytes():
                os.kill(int(path.parent.name), signal.SIGKILL)


# The faults. Each waits for a successor, undoes itself, and returns the time of the fault.

Fault: TypeAlias = Callable[[Scene, Daemon], float]


def kill(scene: Scene, leader: Daemon) -> float:
    at = boottime()
    leader.kill()
    scene.await_successor()
    leader.start()
    return at


def kill_with_guard(scene: Scene, leader: Daemon) -> float:
    """With the guard dead too, no proof is sent."""
    guard = guard_of(leader)
    assert guard is not None
    leader.pause()  # Otherwise it would start another guard.
    os.kill(guard, signal.SIGKILL)
    return kill(scene, leader)


def kill_without_udp(scene: Scene, leader: Daemon) -> float:
    host = scene.hosts.all[scene.host_of(leader)]
    host.run("nft", NO_UDP)
    at = kill(scene, leader)
    host.run("nft", "delete table inet no_udp")
    return at


def freeze(scene: Scene, leader: Daemon) -> float:
    at = boottime()
    leader.pause()
    try:
        scene.await_successor()
        time.sleep(max(0.0, at + FROZEN_SECONDS - boottime()))
    finally:
        leader.resume()
    return at


def stutter(scene: Scene, leader: Daemon) -> float:
    """Return the time of the last stop before the old service ended."""
    stops: list[float] = []
    while not scene.successor():
        assert len(stops) < MAX_STOPS, "nobody takes over"
        stops.append(boottime())
        leader.pause()
        time.sleep(_random.uniform(*STUTTER_SECONDS))
        leader.resume()
        time.sleep(_random.uniform(*RUN_BETWEEN_STOPS_SECONDS))
    ended = scene.end_of_old()
    # The last trial's lapses can make the leader resign before this one's first stop.
    return max((at for at in stops if at <= ended), default=ended)


def _cut(*directions: str) -> Fault:
    def fault(scene: Scene, leader: Daemon) -> float:
        scene.hosts.cut(scene.host_of(leader), *directions)
        at = boottime()
        scene.await_successor()
        scene.hosts.heal(scene.host_of(leader))
        return at

    return fault


def hang_disk(scene: Scene, leader: Daemon) -> float:
    with hung_disk(leader, *SLOW):
        at = boottime()
        with suppress(NefiaError):  # Its followers may still store and commit it.
            leader.call("queue_push", timeout=PUSH_SECONDS, payload="hangs")
        scene.await_successor()
    leader.kill()
    leader.start()
    return at


def terminate(scene: Scene, leader: Daemon) -> float:
    at = boottime()
    leader.stop()
    scene.await_successor()
    leader.start()
    return at


def transfer(scene: Scene, leader: Daemon) -> float:
    at = boottime()
    leader.call("transfer_leader")
    scene.await_successor()
    return at


def drain(scene: Scene, leader: Daemon) -> float:
    at = boottime()
    leader.call("drain", id=leader.node_id)
    scene.await_successor()
    scene.cluster.wait_leader().call("resume", id=leader.node_id)
    return at


def _signal_guard(number: signal.Signals) -> Fault:
    def fault(scene: Scene, leader: Daemon) -> float:
        guard = guard_of(leader)
        assert guard is not None
        at = boottime()
        os.kill(guard, number)
        scene.await_successor()
        return at

    return fault


def _flooded(fault: Fault) -> Fault:
    """Clients keep all three daemons busy, at their raised priority, while the guard fences."""

    def under_flood(scene: Scene, leader: Daemon) -> float:
        with flood([daemon.socket for daemon in scene.cluster.daemons]):
            at = fault(scene, leader)
        lasted = scene.end_of_old() - at
        assert lasted < FENCED_SECONDS, f"the service ran for {lasted:.3f} s after the fault"
        return at

    return under_flood


@frozen
class Kind:
    title: str
    fault: Fault
    mode: str = "polite"
    on_hosts: bool = False


KINDS = {
    "kill": Kind("kill -9", kill),
    "kill_both": Kind("kill -9, of its guard too", kill_with_guard),
    "freeze": Kind("SIGSTOP for 5 s", freeze),
    "stutter": Kind("SIGSTOP for 0.3-0.7 s, again and again", stutter),
    "disk": Kind("disk hangs", hang_disk),
    "sigterm": Kind("SIGTERM", terminate),
    "transfer": Kind("transfer", transfer),
    "drain": Kind("drain", drain),
    "kill_no_udp": Kind("kill -9, UDP closed", kill_without_udp, on_hosts=True),
    "cut": Kind("cut off", _cut("incoming", "outgoing"), on_hosts=True),
    "cut_incoming": Kind("hears nothing", _cut("incoming"), on_hosts=True),
    "cut_outgoing": Kind("is not heard", _cut("outgoing"), on_hosts=True),
    "kill_stubborn": Kind("kill -9, stubborn service", kill, "stubborn"),
    "freeze_stubborn": Kind("SIGSTOP for 5 s, stubborn service", freeze, "stubborn"),
    "transfer_stubborn": Kind("transfer, stubborn service", transfer, "stubborn"),
    "guard": Kind("guard killed, stubborn service", _signal_guard(signal.SIGKILL), "stubborn"),
    "guard_frozen": Kind(
        "guard frozen, stubborn service", _signal_guard(signal.SIGSTOP), "stubborn"
    ),
    "flood_freeze": Kind("SIGSTOP in a flood, stubborn service", _flooded(freeze), "stubborn"),
    "flood_guard": Kind(
        "guard frozen in a flood, stubborn service",
        _flooded(_signal_guard(signal.SIGSTOP)),
        "stubborn",
    ),
    "flood_cut": Kind(
        "cut off in a flood, stubborn service",
        _flooded(_cut("incoming", "outgoing")),
        "stubborn",
        on_hosts=True,
    ),
}


def measure(
    names: Sequence[str], trials: int, raft: Mapping[str, str] | None = None
) -> Iterator[tuple[str, Failover]]:
    """Yield the results by kind, in order. Adjacent kinds share a cluster if they can."""
    for (mode, on_hosts), group in groupby(
        names, key=lambda name: (KINDS[name].mode, KINDS[name].on_hosts)
    ):
        with staged(mode, on_hosts=on_hosts, raft=raft) as scene:
            for name in group:
                for _ in range(trials):
                    yield name, scene.try_once(KINDS[name].fault)


def violation(mutant: Mutant) -> str:
    """Return the first overlap in a few failovers with the mutant, or "" if there is none."""
    kind = KINDS[mutant.kind]
    with (
        patched_tree(mutant, *mutant.also) as tree,
        chdir(tree),
        staged(kind.mode, on_hosts=kind.on_hosts, raft=mutant.raft) as scene,
    ):
        for _ in range(MUTANT_TRIALS):
            if overlaps := scene.try_once(kind.fault).overlaps:
                return overlaps[-1]
    return ""


def measure_start() -> float:
    """Return the seconds that the service itself takes to start."""
    environment = os.environ | {"NEFIA_NODE_ID": "none", "NEFIA_TERM": "0"}
    times: list[float] = []
    with tempfile.TemporaryDirectory() as name:
        for _ in range(START_SAMPLES):
            argv = [sys.executable, "-I", "-S", recording_service.__file__, name, "polite"]
            at = boottime()
            pid = os.posix_spawn(sys.executable, argv, environment)
            path = until(lambda: next(Path(name).glob("[!.]*"), None), "it begins")
            times.append(_life(path).began - at)
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            path.unlink()
    return statistics.median(times)


def row(title: str, failovers: Sequence[Failover]) -> str:
    gaps = [each.gap * 1000 for each in failovers]
    afters = [each.after * 1000 for each in failovers]
    overlapped = sum(bool(each.overlaps) for each in failovers)
    return (
        f"| {title} | {len(failovers)} | {overlapped} "
        f"| {statistics.median(gaps):.0f} ms | {max(gaps):.0f} ms "
        f"| {statistics.median(afters):.0f} ms | {max(afters):.0f} ms |"
    )


def tabulate(kinds: Sequence[str], trials: int, raft: Mapping[str, str]) -> bool:
    """Print the table, and return whether there was no overlap."""
    print(f"The service itself takes {measure_start() * 1000:.0f} ms to begin.\n")
    print("| the leader | failovers | overlaps | gap | worst | from the fault | worst |")
    print("|---|---|---|---|---|---|---|", flush=True)
    is_well = True
    for name, group in groupby(measure(kinds, trials, raft), key=itemgetter(0)):
        failovers: list[Failover] = []
        try:
            for _, failover in group:
                failovers.append(failover)
                for line in failover.overlaps:
                    is_well = False
                    print(f"{name}: {line}", file=sys.stderr, flush=True)
        finally:
            if failovers:
                print(row(KINDS[name].title, failovers), flush=True)
    return is_well


def try_mutants(names: Sequence[str]) -> bool:
    """Return whether every mutant causes an overlap."""
    print("| taken away | failover | what is seen |", "|---|---|---|", sep="\n", flush=True)
    survivors = 0
    for name in names or MUTANTS:
        seen = violation(MUTANTS[name])
        survivors += not seen
        print(f"| {name} | {KINDS[MUTANTS[name].kind].title} | {seen or 'NOTHING'} |", flush=True)
    return not survivors


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.failovers")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS), metavar="KIND")
    parser.add_argument("--trials", type=int, default=100, help="of each kind (default 100)")
    parser.add_argument("--fast", action="store_true", help="with the fast profile")
    parser.add_argument("--mutants", nargs="*", choices=MUTANTS, metavar="NAME")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    if options.mutants is not None:
        return 0 if try_mutants(options.mutants) else 1
    return 0 if tabulate(options.kinds, options.trials, FAST if options.fast else {}) else 1


if __name__ == "__main__":
    sys.exit(main())
