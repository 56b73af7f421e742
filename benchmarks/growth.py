"""Measure how a change's cost scales with nodes, payload, concurrency, log and state size.

python -m benchmarks.growth [--only nodes,payload,in-flight,log,state] [--rounds 3] [--quick]
python -m benchmarks.growth --only size,turnover,day [--against COMMIT] [--rounds 5]

The tables of the second line measure bytes, memory and CPU time, which need no quiet machine. They
use one node, since all nodes write and hold the same, and payloads of random hexadecimal digits,
which compress to half. Bytes written are the process's `write_bytes`, which leave out the file
system's journal.
"""

import argparse
import socket
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random

from attrs import frozen

from benchmarks.measure import (
    HEADERS,
    Figures,
    cpu_of,
    machine,
    measure,
    median,
    memory_mib,
    positive,
    require_known,
    shown,
    sync_seconds,
    table,
)
from benchmarks.nefia_cluster import NefiaCluster
from nefia.cli.bench import Calls
from nefia.cli.bench.load import Load, LoadPlan
from nefia.client.admin_client import AdminClient
from tests.lab.daemon import Daemon
from tests.waiting import until

PAYLOAD_BYTES = 256
IN_FLIGHT = 64
WARM_UP = LoadPlan(in_flight=8, count=1_000, seconds=3.0)
CHANGES = 20_000
MIN_TURNS = 8
"""A measurement has at least this many requests for each one in flight."""
MAX_MEASURED_BYTES = 64 << 20
"""The most payload in one measurement, because all of it stays in every server's memory."""

NODES = (3, 5, 7)
PAYLOADS = (16, 256, 4096, 65_536)
IN_FLIGHTS = (1, 4, 16, 64, 256, 1024, 4096)
LOG_ENTRIES = (0, 10_000, 100_000)
STATE_TASKS = (0, 10_000, 100_000)
NO_SNAPSHOTS = {"snapshot_threshold": 10_000_000, "trailing_logs": 10_000_000}
"""These settings keep snapshots from shortening the log."""

IDLE_SECONDS = 5.0
STATUS_CALLS = 20

SIZES = (100_000, 1_000_000)
"""The larger one needs the highest default `state_limit`, which a machine with 17 GiB has."""
SINGLE_PUSHES = 100_000
"""The last tasks of a state are pushed singly. Earlier ones come in batches, to save time."""
BATCH = 500
TURNOVER_TASKS = 30_000
TURNOVERS = 30
"""How often all tasks are replaced. That spans several snapshots."""
DAY_TASKS_PER_SECOND = 10
DAY_MEASURED_SECONDS = 260
"""In this time the tasks fill about one segment of the log, which is written in one piece."""
UNHURRIED = {
    "heartbeat_timeout": "30s",
    "election_timeout": "30s",
    "leader_lease": "15s",
    "apply_timeout": "5m",
}
LIMIT_SECONDS = 600.0


@frozen
class Budget:
    """The limits of one run. Log and state sizes above `most` are skipped."""

    rounds: int
    seconds: float
    most: int
    directory: Path
    against: str | None
    """The commit that is measured beside the checkout, in the tables that compare."""

    def plan(self, in_flight: int = IN_FLIGHT, payload_bytes: int = PAYLOAD_BYTES) -> LoadPlan:
        count = min(max(CHANGES, MIN_TURNS * in_flight), MAX_MEASURED_BYTES // payload_bytes)
        return LoadPlan(in_flight=in_flight, count=count, seconds=self.seconds)

    @contextmanager
    def cluster(self, nodes: int = 3, raft: dict[str, int] | None = None) -> Iterator[NefiaCluster]:
        """Start a cluster and warm it up."""
        with (
            tempfile.TemporaryDirectory(dir=self.directory, prefix="nefia-") as place,
            NefiaCluster(Path(place), nodes, raft) as cluster,
        ):
            measure(cluster, WARM_UP, PAYLOAD_BYTES)
            yield cluster

    def compare(self, run: Callable[[Daemon], Sequence[float]]) -> Iterator[list[object]]:
        """Yield each tree's name and the medians of `run`, which gets a new node each round."""
        commits = [self.against, None] if self.against else [None]
        found: defaultdict[str | None, list[Sequence[float]]] = defaultdict(list)
        for commit in commits * self.rounds:
            with (
                tempfile.TemporaryDirectory(dir=self.directory, prefix="nefia-") as place,
                NefiaCluster(Path(place), 1, UNHURRIED, release=commit) as cluster,
            ):
                found[commit].append(run(cluster.leader))
            print(commit or "checkout", *map(shown, found[commit][-1]), file=sys.stderr)
        for commit, rounds in found.items():
            yield [commit or "checkout", *map(statistics.median, zip(*rounds, strict=True))]


def by_nodes(budget: Budget) -> str:
    found: defaultdict[int, list[Figures]] = defaultdict(list)
    for _ in range(budget.rounds):
        for nodes in NODES:
            with budget.cluster(nodes) as cluster:
                found[nodes].append(measure(cluster, budget.plan(), PAYLOAD_BYTES))
    return _table("nodes", found)


def by_payload(budget: Budget) -> str:
    found: defaultdict[int, list[Figures]] = defaultdict(list)
    for _ in range(budget.rounds):
        for payload_bytes in PAYLOADS:
            with budget.cluster() as cluster:
                plan = budget.plan(payload_bytes=payload_bytes)
                found[payload_bytes].append(measure(cluster, plan, payload_bytes))
    return _table("bytes", found)


def by_in_flight(budget: Budget) -> str:
    found: defaultdict[int, list[Figures]] = defaultdict(list)
    for _ in range(budget.rounds):
        with budget.cluster() as cluster:
            for in_flight in IN_FLIGHTS:
                plan = budget.plan(in_flight)
                found[in_flight].append(measure(cluster, plan, PAYLOAD_BYTES))
    return _table("in flight", found)


def by_log(budget: Budget) -> str:
    """Grow the log without growing the state, by touching one session repeatedly."""
    return _by_stages(budget, "entries", LOG_ENTRIES, NefiaCluster.lengthen_log)


def by_state(budget: Budget) -> str:
    """Grow the state in large batches, so that the log stays short."""
    return _by_stages(budget, "tasks", STATE_TASKS, NefiaCluster.fill)


def _by_stages(
    budget: Budget, what: str, stages: Sequence[int], grow: Callable[[NefiaCluster, int], None]
) -> str:
    """Grow one cluster, and measure it under load and idle at each stage.

    Stage 0 holds what the warm-up left.
    """
    rows = []
    with budget.cluster(raft=NO_SNAPSHOTS) as cluster:
        for stage in stages:
            if stage > budget.most:
                break
            grow(cluster, stage)
            plan = budget.plan()
            rounds = [measure(cluster, plan, PAYLOAD_BYTES) for _ in range(budget.rounds)]
            rows.append([stage, *median(rounds).row(), *_at_rest(cluster)])
    return table([what, *HEADERS, "idle CPU %", "status ms", "leader MiB"], rows)


def _at_rest(cluster: NefiaCluster) -> tuple[float, float, float]:
    """Return the idle servers' CPU share, the latency of `status`, and the leader's memory."""
    time.sleep(1.0)
    before, begun = cpu_of(cluster.pids), time.perf_counter()
    time.sleep(IDLE_SECONDS)
    share = (cpu_of(cluster.pids) - before) / (time.perf_counter() - begun)
    return 100 * share, cluster.status_seconds(STATUS_CALLS) * 1000, memory_mib(cluster.leader.pid)


def by_size(budget: Budget) -> str:
    """Fill a node, and restart it twice: as the pushes have left it, and after a snapshot."""
    sizes = sorted({min(size, budget.most) for size in SIZES})
    rows = [[size, *row] for size in sizes for row in budget.compare(partial(_filled, size))]
    costs = ["written / payload", "snapshots", "CPU us / push", "MiB", "bytes / task"]
    restarts = ["from the log: memory x", "CPU s", "from a snapshot: memory x", "CPU s"]
    return table(["tasks", "tree", *costs, *restarts], rows)


def _filled(tasks: int, node: Daemon) -> Sequence[float]:
    random, single = Random(1), min(tasks, SINGLE_PUSHES)
    empty_mib, written_before = memory_mib(node.pid), _written_bytes(node)
    if tasks > single:
        _send(node, partial(_push, random, BATCH), LoadPlan(2, (tasks - single) // BATCH))
    cpu_before = cpu_of([node.pid])
    _send(node, partial(_push, random, 1), LoadPlan(IN_FLIGHT, single))
    push_seconds = (cpu_of([node.pid]) - cpu_before) / single
    written = (_written_bytes(node) - written_before) / (tasks * PAYLOAD_BYTES)
    snapshots, running_mib = node.log_text.count("snapshot_taken"), memory_mib(node.pid)
    figures = [written, snapshots, push_seconds * 1e6, running_mib]
    figures.append((running_mib - empty_mib) * 2**20 / tasks)
    figures += _restart(node, tasks, running_mib)
    node.call("snapshot", timeout=LIMIT_SECONDS)
    return figures + _restart(node, tasks, running_mib)


def _restart(node: Daemon, tasks: int, running_mib: float) -> list[float]:
    """Return the memory of the restarted node against `running_mib`, and its start's CPU time."""
    node.kill()
    node.start()
    until(lambda: node.ask("queue_stats", LIMIT_SECONDS), "it has caught up", LIMIT_SECONDS)
    assert node.call("queue_stats")["queues"]["default"]["pending"] == tasks
    return [memory_mib(node.pid) / running_mib, cpu_of([node.pid])]


def by_turnover(budget: Budget) -> str:
    """Keep the state's size while tasks come and go, so that the log must be compacted."""
    tasks = min(TURNOVER_TASKS, budget.most)
    headers = ["tree", "written / payload", "snapshots", "most MiB on disk"]
    return table(headers, budget.compare(partial(_turned_over, tasks)))


def _turned_over(tasks: int, node: Daemon) -> Sequence[float]:
    random, batches, most_bytes = Random(1), tasks // BATCH, 0

    def replace(first_batch: int, number: int) -> bytes:
        """Push a batch and remove the oldest one, in turn."""
        if number % 2 == 0:
            return _push(random, BATCH, number)
        first = (first_batch + number // 2) * BATCH + 1
        ids = b",".join([b'"%d"' % task for task in range(first, first + BATCH)])
        return b'{"action":"queue_remove","seq":%d,"ids":[%b]}\n' % (number, ids)

    _send(node, partial(_push, random, BATCH), LoadPlan(2, batches))
    written_before = _written_bytes(node)
    for turn in range(TURNOVERS):
        _send(node, partial(replace, turn * batches), LoadPlan(2, 2 * batches))
        most_bytes = max(most_bytes, _stored_bytes(node))
    assert node.call("queue_stats")["queues"]["default"]["pending"] == tasks
    written = (_written_bytes(node) - written_before) / (TURNOVERS * tasks * PAYLOAD_BYTES)
    return written, node.log_text.count("snapshot_taken"), most_bytes / 2**20


def by_day(budget: Budget) -> str:
    """Push, claim and ack tasks one at a time. The run is too short for a day's snapshots."""
    return table(["tree", "GiB a day without snapshots"], budget.compare(_worked))


def _worked(node: Daemon) -> Sequence[float]:
    random, written_before, began = Random(1), _written_bytes(node), time.monotonic()
    with AdminClient(node.socket) as client:
        for number in range(DAY_TASKS_PER_SECOND * DAY_MEASURED_SECONDS):
            time.sleep(max(0.0, began + number / DAY_TASKS_PER_SECOND - time.monotonic()))
            client.call("queue_push", payload=random.randbytes(PAYLOAD_BYTES // 2).hex())
            task = client.call("queue_claim", worker="w")["task"]
            client.call("queue_ack", id=task["id"], token=task["token"])
    return [(_written_bytes(node) - written_before) * 86_400 / DAY_MEASURED_SECONDS / 2**30]


def _push(random: Random, tasks: int, number: int) -> bytes:
    """Build request `number`, which pushes this many tasks."""
    payloads = [random.randbytes(PAYLOAD_BYTES // 2).hex().encode() for _ in range(tasks)]
    fields = [b'"payload":"%b"' % payload for payload in payloads]
    rest = fields[0] if tasks == 1 else b'"tasks":[{%b}]' % b"},{".join(fields)
    return b'{"action":"queue_push","seq":%d,%b}\n' % (number, rest)


def _send(node: Daemon, line: Callable[[int], bytes], plan: LoadPlan) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(node.socket))
        load = Load(connection, Calls(line), plan)
        load.run()
    if load.error:
        raise load.error


def _written_bytes(node: Daemon) -> int:
    words = Path(f"/proc/{node.pid}/io").read_text().split()
    return int(words[words.index("write_bytes:") + 1])


def _stored_bytes(node: Daemon) -> int:
    total_bytes = 0
    for path in node.state_dir.rglob("*"):
        with suppress(FileNotFoundError):  # The node has deleted it meanwhile.
            total_bytes += path.stat().st_size
    return total_bytes


def _table(what: str, found: dict[int, list[Figures]]) -> str:
    return table([what, *HEADERS], [[key, *median(found[key]).row()] for key in found])


TABLES: dict[str, tuple[str, Callable[[Budget], str]]] = {
    "nodes": (f"Nodes ({IN_FLIGHT} in flight, {PAYLOAD_BYTES} bytes)", by_nodes),
    "payload": (f"Payload (3 nodes, {IN_FLIGHT} in flight)", by_payload),
    "in-flight": (f"Requests in flight (3 nodes, {PAYLOAD_BYTES} bytes)", by_in_flight),
    "log": (f"Length of the log (3 nodes, {IN_FLIGHT} in flight)", by_log),
    "state": (f"Size of the state (3 nodes, {IN_FLIGHT} in flight)", by_state),
    "size": (f"Disk, memory and restarts (1 node, {IN_FLIGHT} in flight)", by_size),
    "turnover": (f"{TURNOVER_TASKS:,} tasks, replaced {TURNOVERS} times (1 node)", by_turnover),
    "day": (f"{DAY_TASKS_PER_SECOND} tasks a second (1 node)", by_day),
}
USUAL = "nodes,payload,in-flight,log,state"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--only", default=USUAL, help="which tables, with commas")
    parser.add_argument("--rounds", type=positive, default=3)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--seconds", type=float, default=5.0, help="of one measurement, at most")
    parser.add_argument("--quick", action="store_true", help="one short round, to see it work")
    parser.add_argument("--directory", type=Path, default=Path(tempfile.gettempdir()))
    options = parser.parse_args()
    require_known(parser, options.only.split(","), TABLES)
    make = partial(Budget, directory=options.directory, against=options.against)
    budget = make(1, 1.0, 10_000) if options.quick else make(options.rounds, options.seconds, 10**9)
    sync = sync_seconds(options.directory)
    print(f"{machine()}; append and sync of 4 KiB: {sync * 1e6:.0f} us\n", flush=True)
    for name in options.only.split(","):
        title, run = TABLES[name]
        print(f"### {title}\n\n{run(budget)}", flush=True)


if __name__ == "__main__":
    main()
