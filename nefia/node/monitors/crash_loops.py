"""Reports the services that start well, and then fail again and again.

A command that crashes half a minute after each start is back within a second. So it is never down
for long enough to be a fault, and its back-off starts over each time. The failures are counted from
the history, so that a move of the service does not reset the count either.

The history has only the first crashes of a loop, and then its end (`services.service_history`). So
a loop goes on for as long as a crash is the last that the history says of the service.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator
from typing import NamedTuple

from nefia.api import history
from nefia.api.remarks.crashes import ServiceKeepsFailing
from nefia.base.clock import NodeClock
from nefia.node.replication.replica import Replica
from nefia.state.cluster.events import what_happened
from nefia.state.records import Event

CRASHES = 3
WITHIN_MS = 3600_000
MIN_CALM_MS = 600_000
"""A loop is over after this long without a crash. A slow loop needs as long as its crashes took."""


class _Crash(NamedTuple):
    time_ms: int
    error: str


class CrashLoops:
    """`services` returns the names of the services that the cluster has now."""

    def __init__(
        self, replica: Replica, clock: NodeClock, services: Callable[[], Container[str]]
    ) -> None:
        self._services = services
        self._replica = replica
        self._clock = clock
        self._newest = 0
        """The number of the last event that was read."""
        self._running: dict[str, int] = {}
        """The term in which each service has run. Before that, a failure is no crash."""
        self._unrecovered: dict[str, int] = {}
        """The term of each service whose last event is a crash."""
        self._recovered_ms: dict[str, int] = {}
        """When the history first said something else after a service's last crash."""
        self._crashes: defaultdict[str, deque[_Crash]] = defaultdict(lambda: deque(maxlen=CRASHES))

    def notices(self) -> Iterator[ServiceKeepsFailing]:
        applier = self._replica.applier
        if applier.failure is None:
            for line in applier.machine.history_after(self._newest):
                self._read(line)
        now_ms = self._replica.cluster_ms(self._clock.now())
        for service, crashes in sorted(self._crashes.items()):
            last = crashes[-1]
            took_ms = last.time_ms - crashes[0].time_ms
            is_loop = len(crashes) == CRASHES and took_ms <= WITHIN_MS
            ended_ms = now_ms if service in self._unrecovered else self._recovered_ms[service]
            calm_ms = max(MIN_CALM_MS, took_ms)
            if is_loop and now_ms < ended_ms + calm_ms and service in self._services():
                must_run_ms = calm_ms if self._runs_again(service) else None
                yield ServiceKeepsFailing(service, CRASHES, took_ms, last.error, must_run_ms)

    def _runs_again(self, service: str) -> bool:
        has_run = self._running.get(service) == self._replica.raft.term
        return has_run and service not in self._unrecovered

    def _read(self, line: Event) -> None:
        self._newest = line.number
        for service in [name for name, term in self._unrecovered.items() if term < line.term]:
            self._recover(service, line)
        match what_happened(line):
            case history.ServiceRuns(service=service):
                self._running[service] = line.term
                self._recover(service, line)
            case history.ServiceStopped(service=service):
                self._running.pop(service, None)
                self._recover(service, line)
            case history.RepeatedFailure():
                pass
            case history.ServiceFailure(service=service, error=error):
                if self._running.get(service) == line.term:
                    self._crashes[service].append(_Crash(line.time_ms, error))
                    self._unrecovered[service] = line.term
            case history.ServiceSwitched(service=service, change="stopped"):
                self._crashes.pop(service, None)

    def _recover(self, service: str, line: Event) -> None:
        if self._unrecovered.pop(service, None) is not None:
            self._recovered_ms[service] = line.time_ms
