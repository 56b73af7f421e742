"""Real nefia daemons on loopback, as a cluster to measure."""

import json
import math
import secrets
import socket
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from nefia.cli.bench import Calls, Pushes
from nefia.cli.bench.load import Exchange, Load, LoadPlan
from nefia.client.admin_client import AdminClient
from nefia.state.records import TaskState
from tests.lab.cluster import new_cluster
from tests.lab.daemon import Daemon
from tests.opened import Opened

QUEUE = "benchmark"
ENTRIES_IN_FLIGHT = 8
"""This is small, because changes that wait together share an entry."""
MAX_GROWTH_RUNS = 100
FILL_BATCH = 500
FILL_BYTES = 256
FILL_IN_FLIGHT = 4


class NefiaCluster(Opened):
    """A formed cluster of this checkout, or of the commit `release`.

    `raft` overrides the defaults of `cluster.raft` in nefia.yaml. With `via_follower`, the load
    goes to a follower.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        raft: dict[str, Any] | None = None,
        *,
        tls: bool = False,
        release: str | None = None,
        via_follower: bool = False,
        services: Sequence[dict[str, Any]] = (),
    ) -> None:
        self._via_follower = via_follower
        self._cluster = new_cluster(directory, nodes, raft=raft, tls=tls, of=Daemon)
        for daemon in self._cluster.daemons:
            daemon.release = release
            if services:
                daemon.configure(services=list(services))

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(self._cluster).form()

    @property
    def pids(self) -> Sequence[int]:
        return [daemon.pid for daemon in self._cluster.daemons]

    @property
    def leader(self) -> Daemon:
        return self._cluster.wait_leader()

    @property
    def follower(self) -> Daemon:
        leader = self.leader
        return next(daemon for daemon in self._cluster.daemons if daemon is not leader)

    @property
    def changes(self) -> int:
        """The number of tasks in the benchmark's queue."""
        queues = self.leader.call("queue_stats", queue=QUEUE)["queues"]
        return sum(queues[QUEUE][state.value] for state in TaskState)

    def take_snapshots(self) -> None:
        """Have all nodes take a snapshot at the same time, and wait for them."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda daemon: daemon.call("snapshot"), self._cluster.daemons))

    def status_seconds(self, calls: int) -> float:
        """Return the median time that the leader takes to answer `status`."""
        leader, taken = self.leader, []
        with AdminClient(leader.socket) as client:
            for _ in range(calls):
                begun = time.perf_counter()
                client.call("status")
                taken.append(time.perf_counter() - begun)
        return statistics.median(taken)

    def lengthen_log(self, entries: int) -> None:
        """Grow the log to this many entries, with changes that do not grow the state."""
        session = self.leader.call("session_open", host="h")["session"]["id"]
        line = b'{"action":"session_touch","seq":%%d,"id":"%b"}\n' % session.encode()
        self._grow(
            lambda number: line % number,
            ENTRIES_IN_FLIGHT,
            lambda: entries - self.leader.status()["last_index"],
        )

    def fill(self, tasks: int) -> None:
        """Grow the queue to this many pending tasks, in large batches."""
        pushes = Pushes(QUEUE, FILL_BYTES, FILL_BATCH, forward=False)
        self._grow(
            pushes.line(), FILL_IN_FLIGHT, lambda: math.ceil((tasks - self.changes) / FILL_BATCH)
        )

    def _grow(
        self, line: Callable[[int], bytes], in_flight: int, missing: Callable[[], int]
    ) -> None:
        """Send requests to the current leader until `missing` returns 0."""
        for _ in range(MAX_GROWTH_RUNS):
            if (count := missing()) <= 0:
                return
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(str(self.leader.socket))
                Load(connection, Calls(line), LoadPlan(in_flight, count)).run()
        raise AssertionError(f"{missing()} requests are missing still")

    def connect(self, payload_bytes: int) -> tuple[socket.socket, Exchange]:
        """Each write pushes one task that is ready at once, as `nefia.Client.push` would."""
        request = {
            "action": "queue_push",
            "seq": 0,
            "payload": "x" * payload_bytes,
            "queue": QUEUE,
            "request_id": f"{secrets.token_hex(8)}%016x",
            "forward": True,
        }
        line = json.dumps(request).replace('"seq": 0', '"seq": %d').encode() + b"\n"
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str((self.follower if self._via_follower else self.leader).socket))
        return connection, Calls(lambda number: line % (number, number))
