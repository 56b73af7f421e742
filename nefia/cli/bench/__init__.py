"""`nefia bench`: measure the cluster's write throughput and latency.

Each write pushes a task to the benchmark's own queue, and is synced on a majority and applied like
any other. The tasks are delayed by a year, so that no worker can claim them. They are removed at
the end, which is not measured. Until then they take memory, so the size of a run is limited.

`load` generates the requests.
"""

import json
import math
import re
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import click
from attrs import evolve, frozen
from msgspec import Struct

from nefia.admin.protocol import LineBuffer
from nefia.api.cluster import GetMembers
from nefia.api.members import Member
from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import EXIT_INTERRUPTED, InvalidArgument, NefiaError, TooLarge
from nefia.base.text import format_size
from nefia.cli.bench.load import Load, LoadPlan, percentile
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.node_client import NodeClient
from nefia.cli.options import duration, forward_option, timeout_option
from nefia.cli.output import note, show_data, show_fields
from nefia.cli.processes import cpu_seconds, listeners_at, server_of
from nefia.cli.trial_tasks import DELAY, note_leftovers, remove
from nefia.client.admin_client import DEFAULT_TIMEOUT_SECONDS, AdminClient, connect

DEFAULT_QUEUE = "nefia-bench"
DEFAULT_COUNT = 10_000

MAX_IN_FLIGHT = 4096
"""The daemon's limit for one connection. More requests would only wait in the socket."""
MAX_BATCH = 1000
MAX_PAYLOAD_BYTES = 256 * 1024 - 2
"""The largest payload of a task, less the quotes of a JSON string."""
TASK_OVERHEAD_BYTES = 1024
"""The approximate memory of a task in the daemon, without its payload."""
MAX_STATE_BYTES = 256 << 20
"""The most memory that one run may take on each node."""

IN_FLIGHT = 64


_DONE = re.compile(rb'\{"seq":\s*(\d+),\s*"ok":\s*true')
"""The fast path for a successful answer. Any other answer is parsed as JSON."""
_TASK_ID = re.compile(rb'"id":\s*"(\d+)"')


class Calls:
    """An `Exchange` for the admin API. `line` builds a request, and `done` receives each answer."""

    def __init__(
        self, line: Callable[[int], bytes], done: Callable[[bytes], None] = lambda answer: None
    ) -> None:
        self.error: NefiaError | None = None
        self.refused = 0
        self.request = line
        self._done = done
        self._lines = LineBuffer()

    def feed(self, data: bytes) -> list[int]:
        answers = [line for line in self._lines.feed(data) if line is not None]
        return [number for number in map(self._read, answers) if number is not None]

    def owed(self) -> bytes:
        return b""

    def _read(self, line: bytes) -> int | None:
        if found := _DONE.match(line):
            number = int(found[1])
        else:
            answer = json.loads(line)
            if answer["ok"] is not True:
                self.refused += 1
                self.error = self.error or NefiaError.from_json(answer["error"])
                return None
            number = answer["seq"]
        self._done(line)
        return number


@frozen
class Pushes:
    """The workload: `batch` tasks a request, each with a string of `payload_bytes`."""

    queue: str
    payload_bytes: int
    batch: int
    forward: bool = True
    """Needed on a follower. On the leader it limits the requests in flight further."""

    def line(self) -> Callable[[int], bytes]:
        """Return a function that builds request n. Raises TooLarge if it exceeds the line limit."""
        task = {"payload": "x" * self.payload_bytes, "queue": self.queue, "delay": DELAY}
        rest = task if self.batch == 1 else {"tasks": [task] * self.batch}
        make = _line_of("queue_push", rest, self.forward)
        longest = len(make(sys.maxsize))
        if longest > MAX_LINE_BYTES:
            raise TooLarge(
                f"{self.batch} tasks of {self.payload_bytes} bytes make a request of {longest} "
                f"bytes; the limit is {MAX_LINE_BYTES}",
                hint="lower --batch or --payload",
            )
        return make

    def most(self) -> int:
        """Return the most tasks that one run may push."""
        return MAX_STATE_BYTES // (self.payload_bytes + TASK_OVERHEAD_BYTES)


def _line_of(action: str, params: dict[str, Any], forward: bool) -> Callable[[int], bytes]:
    params = params | ({"forward": True} if forward else {})
    before = f'{{"action":"{action}","seq":'.encode()
    after = b"," + json.dumps(params, separators=(",", ":")).encode()[1:] + b"\n"
    return lambda number: b"%b%d%b" % (before, number, after)


@click.command(cls=NefiaCommand)
@click.option(
    "--in-flight",
    type=click.IntRange(1, MAX_IN_FLIGHT),
    metavar="N",
    help=f"Concurrent requests. By default {IN_FLIGHT}.",
)
@click.option(
    "--payload",
    "payload_bytes",
    type=click.IntRange(0, MAX_PAYLOAD_BYTES),
    default=256,
    show_default=True,
    metavar="BYTES",
    help="The size of each task's payload.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, MAX_BATCH),
    default=1,
    show_default=True,
    metavar="N",
    help="Tasks in one request.",
)
@click.option(
    "--count",
    type=click.IntRange(min=1),
    metavar="N",
    help=f"The total number of tasks. By default {DEFAULT_COUNT}, unless --duration is given.",
)
@click.option(
    "--duration",
    "seconds",
    metavar="DURATION",
    callback=duration,
    help="How long to run. With --count, the first limit reached ends the run.",
)
@click.option(
    "--queue",
    default=DEFAULT_QUEUE,
    show_default=True,
    metavar="NAME",
    help="The queue for the tasks.",
)
@forward_option
@timeout_option
@pass_setup
def bench(
    setup: Setup,
    /,
    in_flight: int | None,
    count: int | None,
    seconds: float | None,
    **params: Any,
) -> int:
    """Measure the cluster's write throughput and latency.

    Pushes tasks that no worker can claim, then removes them. On a follower, the figures include
    forwarding to the leader. Ctrl-C stops early and shows the results so far.
    """
    pushes = Pushes(**params)
    line = pushes.line()
    tasks = _tasks(pushes, count, seconds)
    path = str(setup.socket_path())
    timeout_seconds = DEFAULT_TIMEOUT_SECONDS if setup.timeout is None else setup.timeout
    with AdminClient(path) as client:
        members = client.ask(GetMembers(), timeout=timeout_seconds).members
    if any(member.local and member.state == "Leader" for member in members):
        pushes = evolve(pushes, forward=False)
        line = pushes.line()
    plan = LoadPlan(
        in_flight=in_flight or IN_FLIGHT,
        count=math.ceil(tasks / pushes.batch),
        seconds=math.inf if seconds is None else seconds,
        timeout_seconds=timeout_seconds,
    )
    made: list[bytes] = []
    calls = Calls(line, lambda answer: made.extend(_TASK_ID.findall(answer)))
    with connect(path) as connection, _bar("pushing tasks") as progress:
        load = Load(connection, calls, plan, progress)
        cpu = _Cpu(members, connection)
        with _ending_at_ctrl_c(load) as interrupted:
            load.run()
    if load.sent == plan.count and count is None and seconds is not None:
        note(f"It ended after {tasks} tasks, the most that one run may make.")
    if load.latencies:
        _show(_result(load, pushes, plan.in_flight, cpu, bool(interrupted)))
    _clean_up(path, made, pushes, plan.timeout_seconds, lost=load.outstanding * pushes.batch)
    if load.error:
        if load.latencies:
            note("The run ended early because a request failed:")
        raise load.error
    return EXIT_INTERRUPTED if interrupted else 0


def _tasks(pushes: Pushes, count: int | None, seconds: float | None) -> int:
    """Return the most tasks to push. Raises InvalidArgument if they would take too much memory."""
    if seconds == 0:
        raise InvalidArgument("--duration must be greater than zero")
    most = pushes.most()
    if count is not None and count > most:
        raise InvalidArgument(
            f"{count} tasks of {pushes.payload_bytes} bytes would take more than "
            f"{format_size(MAX_STATE_BYTES)} of every node's memory",
            hint=f"at most {most} of them can be pushed in one run",
        )
    if count is not None:
        return count
    return most if seconds is not None else min(DEFAULT_COUNT, most)


@contextmanager
def _bar(label: str) -> Iterator[Callable[[float], None]]:
    """Show a progress bar on a terminal. Yield a function that sets it to a fraction."""
    if not sys.stderr.isatty():
        yield lambda share: None
        return
    with click.progressbar(length=1000, label=label, file=sys.stderr) as bar:
        yield lambda share: bar.update(round(1000 * share) - bar.pos)


@contextmanager
def _ending_at_ctrl_c(load: Load) -> Iterator[list[int]]:
    """Make the first Ctrl-C wait for the requests in flight, and the second stop at once.

    Yields a list that is non-empty after the first.
    """
    received: list[int] = []

    def receive(number: int, frame: object) -> None:
        if received:
            load.give_up()
        load.stop()
        received.append(number)

    before = signal.signal(signal.SIGINT, receive)
    try:
        yield received
    finally:
        signal.signal(signal.SIGINT, before)


class _Cpu:
    """Measures the CPU time of the members' daemons that run on this machine."""

    def __init__(self, members: list[Member], connection: socket.socket) -> None:
        own = {member.id: server_of(connection) for member in members if member.local}
        others = {member.id: member.address for member in members if not member.local}
        self._processes = own | listeners_at(others)
        self._before = self._now()

    def spent(self) -> dict[str, float | None]:
        """Return the CPU seconds since the start by node id, or None where they are unknown."""
        now = self._now()
        return {name: _less(now[name], before) for name, before in self._before.items()}

    def _now(self) -> dict[str, float | None]:
        return {name: cpu_seconds(pid) for name, pid in self._processes.items()}


def _less(after: float | None, before: float | None) -> float | None:
    return None if after is None or before is None else round(after - before, 2)


class _Result(Struct, kw_only=True):
    changes: int
    seconds: float
    changes_per_second: float
    latency_ms: dict[str, float]
    cpu_seconds: dict[str, float | None]
    client_cpu_seconds: float
    in_flight: int
    payload_bytes: int
    batch: int
    queue: str
    interrupted: bool


def _result(load: Load, pushes: Pushes, in_flight: int, cpu: _Cpu, interrupted: bool) -> _Result:
    ordered = sorted(load.latencies)
    changes = len(ordered) * pushes.batch
    shares = {"p50": 0.50, "p99": 0.99, "max": 1.0}
    return _Result(
        changes=changes,
        seconds=round(load.seconds, 6),
        changes_per_second=round(changes / load.seconds, 1),
        latency_ms={name: round(percentile(ordered, at) * 1000, 3) for name, at in shares.items()},
        cpu_seconds=cpu.spent(),
        client_cpu_seconds=round(load.cpu_seconds, 3),
        in_flight=in_flight,
        payload_bytes=pushes.payload_bytes,
        batch=pushes.batch,
        queue=pushes.queue,
        interrupted=interrupted,
    )


def _show(result: _Result) -> None:
    if show_data(result):
        return
    fields: dict[str, object] = {
        "Changes": f"{result.changes} in {result.seconds:.3f} s",
        "Changes/s": round(result.changes_per_second),
    }
    for name, milliseconds in result.latency_ms.items():
        fields[f"Latency {name}"] = f"{milliseconds:.2f} ms"
    for name, seconds in result.cpu_seconds.items():
        unknown = "not known: it runs elsewhere or for another user"
        fields[f"CPU of {name}"] = unknown if seconds is None else f"{seconds:.2f} s"
    fields["CPU of nefia bench"] = f"{result.client_cpu_seconds:.2f} s"
    show_fields(fields)


def _clean_up(path: str, made: list[bytes], pushes: Pushes, timeout: float, *, lost: int) -> None:
    """Remove the pushed tasks. `lost` more may exist, whose answers never came."""
    ids = [task.decode() for task in made]
    gone = 0
    try:
        with closing(NodeClient("", path, None)) as client, _bar("removing them") as progress:
            for count in remove([client], ids, timeout, pushes.payload_bytes):
                gone += count
                progress(gone / len(ids))
    finally:  # This also runs after Ctrl-C.
        note_leftovers(len(ids) - gone + lost, pushes.queue)
