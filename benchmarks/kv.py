"""Measure the key-value store: a put against a push, and a large store against a small one.

python -m benchmarks.kv [--rounds 5] [--keys 10000,100000] [--requests 20000]

Each case runs on three daemons, with one request in flight and with many. The cases of a comparison
take turns, and the table has the medians of their ratios. It exits with 1 if one exceeds its bound.
Writes carry a request id, as those of `nefia.Client` do, and a put is fenced.
"""

import argparse
import secrets
import socket
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from attrs import frozen

from benchmarks.measure import cpu_of, machine, positive, sync_seconds, table
from benchmarks.nefia_cluster import NefiaCluster
from nefia.cli.bench import Calls
from nefia.cli.bench.load import Load, LoadPlan

VALUE = b"x" * 256
PAGE_KEYS = 100
IN_FLIGHTS = (1, 64)
MAX_PUT_PER_PUSH = 1.1
MAX_LARGE_PER_SMALL = 1.3
SECONDS = 3.0
"""No request of a measurement is sent later than this."""
NO_SNAPSHOTS = {"snapshot_threshold": 10_000_000}
"""A snapshot would fall into one measurement, though all of them have caused it."""
HEADERS = ("case", "in flight", "µs", "against µs", "ratio", "CPU µs", "against", "ratio", "bound")

Line = Callable[[int], bytes]


@frozen
class Cost:
    """Microseconds for each request: of the wall clock, and of all daemons' CPU time."""

    wall: float
    cpu: float


class Store:
    """A cluster with this many keys, and the requests to measure on it."""

    def __init__(self, cluster: NefiaCluster, keys: int) -> None:
        self._cluster = cluster
        self._keys = keys
        self._term = cluster.leader.status()["term"]
        self._random = Random(0)
        self._run(self._put_line(lambda number: number), LoadPlan(max(IN_FLIGHTS), keys))

    def cost(self, case: str, in_flight: int, requests: int) -> Cost:
        lines = {"push": self._push, "put": self._put, "get": self._get, "list": self._list}
        before = cpu_of(self._cluster.pids)
        load = self._run(lines[case](), LoadPlan(in_flight, requests, SECONDS))
        cpu_seconds = cpu_of(self._cluster.pids) - before
        count = len(load.latencies)
        return Cost(1e6 * load.seconds / count, 1e6 * cpu_seconds / count)

    def _run(self, line: Line, plan: LoadPlan) -> Load:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self._cluster.leader.socket))
            load = Load(connection, Calls(line), plan)
            load.run()
        if load.error:
            raise load.error
        return load

    def _any_key(self, _number: int) -> int:
        return self._random.randrange(self._keys)

    def _push(self) -> Line:
        line = b'{"action":"queue_push","seq":%%d,"payload":"%b","request_id":"%b%%016x"}\n'
        line %= VALUE, secrets.token_hex(8).encode()
        return lambda number: line % (number, number)

    def _put(self) -> Line:
        return self._put_line(self._any_key)

    def _put_line(self, key_of: Callable[[int], int]) -> Line:
        line = (
            b'{"action":"kv_put","seq":%%d,"key":"key/%%08d","value":"%b","term":%d,'
            b'"request_id":"%b%%016x"}\n'
        )
        line %= VALUE, self._term, secrets.token_hex(8).encode()
        return lambda number: line % (number, key_of(number), number)

    def _get(self) -> Line:
        line = b'{"action":"kv_get","seq":%d,"key":"key/%08d"}\n'
        return lambda number: line % (number, self._any_key(number))

    def _list(self) -> Line:
        line = b'{"action":"kv_list","seq":%d,"prefix":"key/","cursor":"key/%08d","limit":%d}\n'
        starts = max(self._keys - PAGE_KEYS, 1)
        return lambda number: line % (number, self._random.randrange(starts), PAGE_KEYS)


@contextmanager
def store_with(keys: int, directory: Path) -> Iterator[Store]:
    with (
        tempfile.TemporaryDirectory(dir=directory, prefix="nefia-") as place,
        NefiaCluster(Path(place), 3, NO_SNAPSHOTS) as cluster,
    ):
        yield Store(cluster, keys)


@frozen
class Comparison:
    name: str
    measured: tuple[Store, str]
    against: tuple[Store, str]
    bound: float

    def row(self, in_flight: int, rounds: int, requests: int) -> tuple[list[object], bool]:
        """Return the table's row, and whether it keeps the bound."""
        pairs = [
            [store.cost(case, in_flight, requests) for store, case in (self.measured, self.against)]
            for _ in range(rounds)
        ]
        wall = _medians([(one.wall, other.wall) for one, other in pairs])
        cpu = _medians([(one.cpu, other.cpu) for one, other in pairs])
        return [self.name, in_flight, *wall, *cpu, self.bound], max(wall[2], cpu[2]) <= self.bound


def _medians(pairs: list[tuple[float, float]]) -> list[float]:
    """Return the medians of both sides, and of their ratios. A short run may count no CPU time."""
    ratios = [one / other if other else 1.0 for one, other in pairs]
    return [*map(statistics.median, (*zip(*pairs, strict=True), ratios))]


def two_sizes(text: str) -> tuple[int, int]:
    small, large = map(positive, text.split(","))
    return small, large


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.kv", description=__doc__)
    add = parser.add_argument
    add("--rounds", type=positive, default=5)
    add("--keys", type=two_sizes, default=(10_000, 100_000), metavar="SMALL,LARGE")
    add("--requests", type=positive, default=20_000, help="at most, in one measurement")
    add("--directory", type=Path, default=Path(tempfile.gettempdir()), help="on a real disk")
    options = parser.parse_args()
    print(f"{machine()}, a sync takes {1000 * sync_seconds(options.directory):.2f} ms\n")
    few, many = options.keys
    with store_with(few, options.directory) as small, store_with(many, options.directory) as large:
        comparisons = [
            Comparison(
                f"{case}, {many:,} against {few:,} keys",
                (large, case),
                (small, case),
                MAX_LARGE_PER_SMALL,
            )
            for case in ("get", "list", "put")
        ]
        # This comes last, since its tasks stay in the small store's state.
        comparisons.append(
            Comparison("put against push", (small, "put"), (small, "push"), MAX_PUT_PER_PUSH)
        )
        results = [
            each.row(in_flight, options.rounds, options.requests)
            for each in comparisons
            for in_flight in IN_FLIGHTS
        ]
    print(table(HEADERS, [row for row, _ in results]))
    return 0 if all(is_kept for _, is_kept in results) else 1


if __name__ == "__main__":
    sys.exit(main())
