"""Each way in which a leader loses its service, and what the service itself records of that."""

import os
import random
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from itertools import count
from pathlib import Path

from attrs import frozen

from tests.lab import faults
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import Daemon
from tests.lab.disks import SLOW, hung_disk
from tests.lab.flood import flood
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.moves import Fault
from tests.lab.recorder import Recorder, Run, overlaps_of
from tests.lab.site import Site
from tests.waiting import repeating, until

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
TRY_SECONDS = 0.5
CHANGE_SECONDS = 20.0
NO_UDP = """table inet no_udp {
    chain outgoing { type filter hook output priority 0; udp dport 9700 drop; }
}
"""


@contextmanager
def kill_without_udp(leader: Machine) -> Iterator[float]:
    leader.run("nft", NO_UDP)
    with faults.kill(leader) as began:
        yield began
    leader.run("nft", "delete table inet no_udp")


@contextmanager
def long_freeze(leader: Daemon) -> Iterator[float]:
    with faults.freeze(leader) as began:
        yield began
        time.sleep(max(0.0, began + FROZEN_SECONDS - time.monotonic()))


@contextmanager
def stutter(leader: Daemon) -> Iterator[float]:
    """The daemon stops again and again. The fault counts from the first stop."""
    stops = count()

    def stop_once() -> None:
        assert next(stops) < MAX_STOPS, "nobody takes over"
        with faults.freeze(leader):
            time.sleep(random.uniform(*STUTTER_SECONDS))
        time.sleep(random.uniform(*RUN_BETWEEN_STOPS_SECONDS))

    with repeating(stop_once, 0):
        yield time.monotonic()


@contextmanager
def hang_disk(leader: Daemon) -> Iterator[float]:
    with hung_disk(leader, *SLOW):
        began = time.monotonic()
        leader.ask("queue_push", PUSH_SECONDS, payload="hangs")  # Its followers may commit it.
        yield began
    leader.kill()
    leader.start()


@frozen
class FailoverKind:
    fault: Fault
    mode: str = "polite"
    """`recording_service` explains it."""
    needs_site: bool = False
    is_flooded: bool = False
    """Clients keep all three daemons busy, at their raised priority, while the guard fences."""


KINDS = {
    "kill": FailoverKind(faults.kill),
    "kill_both": FailoverKind(faults.kill_with_guard),
    "freeze": FailoverKind(long_freeze),
    "stutter": FailoverKind(stutter),
    "disk": FailoverKind(hang_disk),
    "sigterm": FailoverKind(faults.stop),
    "transfer": FailoverKind(faults.switchover),
    "drain": FailoverKind(faults.drain),
    "kill_no_udp": FailoverKind(kill_without_udp, needs_site=True),
    "cut": FailoverKind(faults.partition, needs_site=True),
    "cut_incoming": FailoverKind(partial(faults.partition, only="incoming"), needs_site=True),
    "cut_outgoing": FailoverKind(partial(faults.partition, only="outgoing"), needs_site=True),
    "kill_stubborn": FailoverKind(faults.kill, "stubborn"),
    "freeze_stubborn": FailoverKind(long_freeze, "stubborn"),
    "transfer_stubborn": FailoverKind(faults.switchover, "stubborn"),
    "guard": FailoverKind(faults.kill_guard, "stubborn"),
    "guard_frozen": FailoverKind(faults.freeze_guard, "stubborn"),
    "flood_freeze": FailoverKind(long_freeze, "stubborn", is_flooded=True),
    "flood_guard": FailoverKind(faults.freeze_guard, "stubborn", is_flooded=True),
    "flood_cut": FailoverKind(faults.partition, "stubborn", needs_site=True, is_flooded=True),
}


@frozen
class Failover:
    """Seconds until the new service's start: from the old one's end, and from the fault."""

    gap: float
    after: float


class OverlapError(AssertionError):
    """Two services have run at once."""


@frozen
class Scene:
    """A cluster of three with the recording service as its only one. `staged` creates it."""

    cluster: Cluster
    recorder: Recorder

    def fail_over(self, kind: FailoverKind) -> Failover:
        """Let the fault last until the service runs again. Raises OverlapError."""
        leader, first = self.settle()
        runs = partial(self.recorder.runs, since=first.began)
        time.sleep(random.uniform(0.1, 0.6))  # Let the fault fall anywhere between two heartbeats.
        sockets = [daemon.socket for daemon in self.cluster.daemons]
        with flood(sockets) if kind.is_flooded else nullcontext(), kind.fault(leader) as began:
            until(lambda: len(runs()) > 1, "the service runs again")
        # Two services that overlap may do so forever.
        until(lambda: self._settled() or overlaps_of(runs()), SETTLED)
        if overlaps := overlaps_of(self.recorder.runs()):
            raise OverlapError("; ".join(overlaps))
        old, new, *_ = runs()
        self.recorder.forget_ended()
        if kind.is_flooded:
            lasted = old.ended - began
            assert lasted < FENCED_SECONDS, f"the service ran for {lasted:.3f} s after the fault"
        return Failover(gap=new.began - old.ended, after=new.began - began)

    def settle(self) -> tuple[Daemon, Run]:
        """Wait until all nodes answer, each has its guard, and one service runs, on the leader."""
        found: tuple[Daemon, Run] = until(self._settled, SETTLED)
        return found

    def _settled(self) -> tuple[Daemon, Run] | None:
        alive = self.recorder.alive()
        if len(alive) == 1 and all(daemon.guard_pid for daemon in self.cluster.daemons):
            leader = self.cluster.leader()
            status = leader.ask("status") if leader else None
            if leader and status and status["healthy"] and leader.node_id == alive[0].node_id:
                return leader, alive[0]
        time.sleep(LOOK_SECONDS)  # Polling takes CPU time from the daemons.
        return None


@contextmanager
def staged(directory: Path, kind: FailoverKind, raft: dict[str, str]) -> Iterator[Scene]:
    """Set up a scene that suits this kind. On loopback, it needs no root."""
    recorder = Recorder(directory)
    with ExitStack() as stack:
        if kind.needs_site:
            cluster = stack.enter_context(Site(directory, namespaces(raft=raft))).cluster
        else:
            stack.callback(_end_all_of, directory)
            cluster = stack.enter_context(new_cluster(directory, raft=raft))
        for daemon in cluster.daemons:
            daemon.configure(services=[recorder.service(kind.mode, stop_timeout=STOP_TIMEOUT)])
        yield Scene(cluster.form(), recorder)


def _end_all_of(workdir: Path) -> None:
    """Kill the guards and services that are left, whose commands name our directory."""
    for path in Path("/proc").glob("[1-9]*/cmdline"):
        with suppress(OSError):
            if os.fsencode(workdir) in path.read_bytes():
                os.kill(int(path.parent.name), signal.SIGKILL)


def next_change(cluster: Cluster, *, without: Daemon) -> float:
    """Ask all other nodes until a change is acknowledged, and return the seconds that took."""
    others = [daemon for daemon in cluster.daemons if daemon is not without]

    def push() -> bool:
        return any(each.ask("queue_push", TRY_SECONDS, payload="next") for each in others)

    began = time.monotonic()
    until(push, "a change is acknowledged", CHANGE_SECONDS, pause=0.002, max_pause=0.002)
    return time.monotonic() - began
