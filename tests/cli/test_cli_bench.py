"""`nefia bench` against a real single-node daemon, and its errors against a fake one."""

import json
import os
import pty
import re
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from nefia.admin import server
from nefia.admin.protocol import AdminRequest
from nefia.base.errors import NotLeader, Overloaded
from nefia.base.text import parse_duration
from nefia.cli import bench, trial_tasks
from nefia.cli.bench import Calls
from nefia.cli.bench.load import Load, LoadPlan, percentile
from nefia.cli.processes import cpu_seconds, listeners_at, server_of
from nefia.state import limits
from nefia.state.records import TaskState
from tests.cli.fake_daemon import TASK, Answer, FakeDaemon, run
from tests.lab.cluster import new_cluster
from tests.lab.daemon import Daemon
from tests.waiting import until

pytestmark = pytest.mark.realtime

LEADER = {"id": "node-1", "address": "192.0.2.1:9700", "state": "Leader", "local": False}
LEADER |= {"voter": True, "reachable": True}
MEMBERS = {"members": [LEADER]}


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with (
        tempfile.TemporaryDirectory(prefix="nefia-") as name,
        new_cluster(Path(name), 1) as cluster,
    ):
        yield cluster.form().wait_leader()


def counts(daemon: Daemon, queue: str) -> dict[str, int]:
    """Count the tasks in each state, omitting empty states."""
    stats = daemon.call("queue_stats", queue=queue)["queues"].get(queue, {})
    return {state.value: stats[state.value] for state in TaskState if stats.get(state.value)}


def bench_of(daemon: Daemon, queue: str, *options: str) -> dict[str, Any]:
    """Run the benchmark and return its measurements."""
    at = ("--state-dir", str(daemon.state_dir), "--queue", queue, "-o", "json")
    result = run("bench", *at, *options)
    assert (result.exit_code, result.stderr) == (0, "")
    measured: dict[str, Any] = json.loads(result.stdout)
    return measured


class TestOnARealDaemon:
    def test_measures_and_leaves_nothing_to_do(self, daemon: Daemon) -> None:
        measured = bench_of(daemon, "a", "--count", "300")
        assert measured["changes"] == 300
        assert measured["interrupted"] is False
        rate = measured["changes"] / measured["seconds"]
        assert measured["changes_per_second"] == pytest.approx(rate, rel=0.05)
        latencies = measured["latency_ms"]
        assert 0 < latencies["p50"] <= latencies["p99"] <= latencies["max"]
        assert measured["cpu_seconds"].keys() == {"node-1"}
        assert counts(daemon, "a") == {}

    def test_shows_it_line_by_line(self, daemon: Daemon) -> None:
        result = run("bench", "--state-dir", str(daemon.state_dir), "--count", "5", "--queue", "b")
        lines = (
            r"Changes: +5 in \d+\.\d{3} s",
            r"Changes/s: +\d+",
            *(rf"Latency {name}: +\d+\.\d\d ms" for name in ("p50", "p99", "max")),
            r"CPU of node-1: +\d+\.\d\d s",
            r"CPU of nefia bench: +\d+\.\d\d s",
        )
        assert re.fullmatch("\n".join(lines) + "\n", result.stdout)

    def test_batches_are_filled(self, daemon: Daemon) -> None:
        measured = bench_of(daemon, "c", "--count", "95", "--batch", "10", "--payload", "0")
        assert measured["changes"] == 100
        assert counts(daemon, "c") == {}

    def test_more_than_one_request_can_remove(self, daemon: Daemon) -> None:
        bench_of(daemon, "h", "--count", "40", "--payload", "250000", "--in-flight", "2")
        assert counts(daemon, "h") == {}

    def test_a_duration_ends_it(self, daemon: Daemon) -> None:
        measured = bench_of(daemon, "d", "--duration", "1s")
        # It is measured until the last answer, which may come before the duration ends.
        assert measured["seconds"] > 0.5
        assert counts(daemon, "d") == {}

    def test_ctrl_c_shows_what_was_measured(self, daemon: Daemon) -> None:
        command = daemon.argv("bench", "--duration", "10m", "--queue", "e")
        child = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        until(lambda: counts(daemon, "e"), "tasks are pushed")
        child.send_signal(signal.SIGINT)
        stdout, stderr = child.communicate(timeout=30)
        assert (child.returncode, stderr) == (130, "")
        assert re.match(r"Changes: +\d+ in ", stdout)
        assert counts(daemon, "e") == {}

    def test_a_second_ctrl_c_waits_for_nothing(self, tmp_path: Path, daemon: Daemon) -> None:
        with FakeDaemon(tmp_path, members=MEMBERS, queue_push=None) as fake:
            command = [*daemon.argv("bench"), "--state-dir", str(tmp_path)]
            child = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
            until(lambda: len(fake.requests) > 1, "tasks are pushed")
            child.send_signal(signal.SIGINT)
            with pytest.raises(subprocess.TimeoutExpired):
                child.wait(0.5)
            child.send_signal(signal.SIGINT)
            _, stderr = child.communicate(timeout=30)
        assert child.returncode == 130
        assert "note: up to 64 tasks are left" in stderr

    def test_a_terminal_gets_a_progress_bar(self, daemon: Daemon) -> None:
        ours, theirs = pty.openpty()
        command = daemon.argv("bench", "--count", "50", "--queue", "f")
        child = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=theirs)
        os.close(theirs)
        shown = ""
        with suppress(OSError):  # A pty raises this once its last user has closed it.
            while True:
                shown += os.read(ours, 65_536).decode()
        os.close(ours)
        assert child.wait() == 0
        assert re.search(r"pushing tasks +\[#+\] +100%", shown)
        assert re.search(r"removing them +\[#+\] +100%", shown)

    def test_nothing_heavy_is_imported(self, daemon: Daemon) -> None:
        command = daemon.argv("bench", "--count", "1", "--queue", "g")
        command[1:1] = ["-X", "importtime"]
        imported = {
            line.rsplit("|")[-1].strip() for line in daemon.execute(command).stderr.split("\n")
        }
        assert "nefia.cli.processes" in imported
        assert imported.isdisjoint({"trio", "cattrs", "structlog", "msgpack"})


class TestPushedTasks:
    def test_is_out_of_every_workers_reach(self, tmp_path: Path) -> None:
        answers: dict[str, Answer] = {
            "queue_push": {"task": TASK, "changed": True},
            "queue_remove": {},
        }
        with FakeDaemon(tmp_path, members=MEMBERS, **answers) as daemon:
            result = run("bench", "--count", "1", "--payload", "3")
        assert "CPU of node-1:       not known" in result.stdout
        _, push, remove = daemon.requests
        assert remove.params.ids == ("12",)
        assert push.params.payload.text == b'"xxx"'
        assert push.params.queue == "nefia-bench"
        assert push.params.delay.ms == limits.MAX_DELAY_MS
        assert push.forward, "it was asked on a follower"
        assert push.request_id == ""
        assert remove.forward

    def test_a_leader_forwards_nothing(self, tmp_path: Path) -> None:
        members = {"members": [LEADER | {"local": True}]}
        with FakeDaemon(tmp_path, members=members, queue_push=Overloaded("no")) as daemon:
            run("bench", "--count", "1")
        assert not daemon.requests[-1].forward

    def test_limits_are_those_of_the_daemon(self) -> None:
        assert bench.MAX_IN_FLIGHT == server.MAX_IN_FLIGHT_PER_CONNECTION
        assert bench.MAX_BATCH == trial_tasks.MAX_REMOVED_TASKS == limits.MAX_PUSH_TASKS
        assert bench.MAX_PAYLOAD_BYTES + len('""') == limits.MAX_PAYLOAD_BYTES
        assert parse_duration(trial_tasks.DELAY) * 1000 == limits.MAX_DELAY_MS


class TestErrors:
    def test_nothing_is_measured(self, tmp_path: Path) -> None:
        error = NotLeader("this node is not the leader", leader_id="n", leader_addr="a:1")
        with FakeDaemon(tmp_path, members=MEMBERS, queue_push=error):
            result = run("bench")
        assert (result.exit_code, result.stdout) == (1, "")
        assert result.stderr.startswith("error: not_leader: ")

    def test_a_refusal_ends_it_and_the_measurements_are_shown(self, tmp_path: Path) -> None:
        pushed = 0

        def push(request: AdminRequest) -> object:
            nonlocal pushed
            pushed += 1
            if pushed > 3:
                return Overloaded("too much")
            return {"task": TASK | {"id": str(pushed)}, "changed": True}

        with FakeDaemon(tmp_path, members=MEMBERS, queue_push=push, queue_remove={}) as daemon:
            result = run("bench", "--in-flight", "2", "-o", "json")
        assert result.exit_code == 1
        assert json.loads(result.stdout)["changes"] == 3
        assert pushed <= 5, "none is sent after a refusal"
        assert "error: overloaded: too much." in result.stderr
        assert daemon.requests[-1].params.ids == ("1", "2", "3")

    def test_silence(self, tmp_path: Path) -> None:
        with FakeDaemon(tmp_path, members=MEMBERS, queue_push=None):
            result = run("bench", "--timeout", "1s", "--in-flight", "3", "--batch", "2")
        assert result.exit_code == 7
        assert "note: up to 6 tasks are left in the queue nefia-bench." in result.stderr
        assert "error: timeout: no answer within 1 s; 3 requests" in result.stderr

    def test_tasks_that_cannot_be_removed_are_reported(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(trial_tasks, "RETRY_SECONDS", 0.0)
        answers: dict[str, Answer] = {
            "queue_push": {"task": TASK, "changed": True},
            "queue_remove": Overloaded("no"),
        }
        with FakeDaemon(tmp_path, members=MEMBERS, **answers):
            result = run("bench", "--count", "1")
        assert "up to 1 tasks are left" in result.stderr

    def test_removing_is_retried(self, tmp_path: Path) -> None:
        removals = [Overloaded("not now"), {}]
        answers: dict[str, Answer] = {
            "queue_push": {"task": TASK, "changed": True},
            "queue_remove": lambda _: removals.pop(0),
        }
        with FakeDaemon(tmp_path, members=MEMBERS, **answers):
            result = run("bench", "--count", "1")
        assert (result.exit_code, result.stderr, removals) == (0, "", [])

    @pytest.mark.parametrize(
        "args",
        [
            ("--in-flight", "0"),
            ("--in-flight", "5000"),
            ("--payload", "262143"),
            ("--count", "0"),
            ("--count", "100000000"),
            ("--payload", "262142", "--count", "2000"),
            ("--duration", "0s"),
            ("--duration", "5"),
            ("--batch", "1001"),
        ],
    )
    def test_usage(self, args: tuple[str, ...]) -> None:
        result = run("bench", *args)
        assert result.exit_code == 2
        assert result.stderr.startswith("error: invalid_argument: ")

    def test_a_request_that_fits_no_line(self) -> None:
        result = run("bench", "--batch", "100", "--payload", "20000")
        assert result.exit_code == 1
        assert "error: too_large: 100 tasks of 20000 bytes" in result.stderr

    def test_no_daemon(self) -> None:
        assert run("bench").exit_code == 8


def answer(connection: socket.socket, most: list[int]) -> None:
    """Answer one request at a time. `most` records how many were waiting before each answer."""
    waiting: list[bytes] = []
    data = b""
    with connection:
        while True:
            with suppress(BlockingIOError):
                flags = socket.MSG_DONTWAIT if waiting else 0
                more = connection.recv(1 << 20, flags)
                if not more:
                    return
                *lines, data = (data + more).split(b"\n")
                waiting += lines
            if waiting:
                most.append(len(waiting))
                number = json.loads(waiting.pop(0))["seq"]
                connection.sendall(b'{"seq":%d,"ok":true,"result":{}}\n' % number)


@contextmanager
def loading(plan: LoadPlan) -> Iterator[tuple[Load, socket.socket]]:
    """Yield a running load and the server side of its connection, then wait for its end."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        load = Load(ours, Calls(lambda number: b"%d\n" % number), plan)
        thread = threading.Thread(target=load.run)
        thread.start()
        yield load, theirs
        thread.join()


class TestLoad:
    def measured(self, plan: LoadPlan, line: bytes = b'{"seq":%d}\n') -> tuple[Load, list[int]]:
        ours, theirs = socket.socketpair()
        waiting: list[int] = []
        thread = threading.Thread(target=answer, args=(theirs, waiting))
        thread.start()
        with ours:
            load = Load(ours, Calls(lambda number: line % number), plan)
            load.run()
        thread.join()
        return load, waiting

    def test_no_more_are_in_flight_than_planned(self) -> None:
        load, waiting = self.measured(LoadPlan(7, 100))
        assert (load.error, load.sent, len(load.latencies)) == (None, 100, 100)
        assert len(waiting) == 100
        assert max(waiting) <= 7

    def test_requests_larger_than_the_sockets_buffer(self) -> None:
        line = b'{"x":"' + b"x" * 1_000_000 + b'","seq":%d}\n'
        load, _ = self.measured(LoadPlan(4, 12), line)
        assert (load.error, len(load.latencies)) == (None, 12)

    def test_a_stop_lets_those_in_flight_be_answered(self) -> None:
        with loading(LoadPlan(3, 100)) as (load, other):
            until(lambda: load.sent == 3, "three are sent")
            load.stop()
            for number in range(3):
                other.sendall(b'{"seq":%d,"ok":true}\n' % number)
        assert (load.error, load.sent, len(load.latencies)) == (None, 3, 3)

    def test_giving_up_waits_for_none(self) -> None:
        with loading(LoadPlan(3, 100)) as (load, _):
            until(lambda: load.sent == 3, "three are sent")
            load.give_up()
        assert (load.error, load.outstanding) == (None, 3)

    @pytest.mark.parametrize("how", [socket.SHUT_RDWR, socket.SHUT_WR])
    def test_a_broken_connection_leaves_outcomes_unknown(self, how: int) -> None:
        with loading(LoadPlan(3, 100)) as (load, other):
            other.shutdown(how)
        assert load.error is not None
        assert (load.error.code, load.error.changed) == ("timeout", "unknown")
        assert load.outstanding == 3

    def test_latencies_count_from_the_sending(self) -> None:
        """The other side waits, so every latency is at least as long as its wait."""
        with loading(LoadPlan(1, 3)) as (load, other):
            for number in range(3):
                other.recv(100)
                time.sleep(0.02)
                other.sendall(b'{"seq": %d, "ok": true}\n' % number)
        assert min(load.latencies) >= 0.02
        assert load.seconds >= sum(load.latencies)

    @pytest.mark.parametrize(
        ("share", "value"),
        [(0.0, 1.0), (0.01, 1.0), (0.5, 50.0), (0.985, 99.0), (0.99, 99.0), (1.0, 100.0)],
    )
    def test_percentiles_are_nearest_ranks(self, share: float, value: float) -> None:
        assert percentile([float(number) for number in range(1, 101)], share) == value


class TestProcesses:
    def test_the_process_that_listens_on_a_port(self) -> None:
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(listener.getsockname()) as client,
        ):
            port = listener.getsockname()[1]
            found = listeners_at(
                {
                    "here": f"127.0.0.1:{port}",
                    "elsewhere": f"192.0.2.1:{port}",
                    "by name": f"localhost:{port}",
                    "a client": f"127.0.0.1:{client.getsockname()[1]}",
                    "nobody": "127.0.0.1:1",
                }
            )
        assert found.pop("here") == os.getpid()
        assert found == dict.fromkeys(("elsewhere", "by name", "a client", "nobody"))

    def test_over_ipv6(self) -> None:
        try:
            listener = socket.create_server(("::1", 0), family=socket.AF_INET6)
        except OSError:
            pytest.skip("no IPv6 here")
        with listener:
            address = f"[::1]:{listener.getsockname()[1]}"
            assert listeners_at({"here": address}) == {"here": os.getpid()}

    def test_the_process_that_serves_a_socket(self, daemon: Daemon) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(daemon.socket))
            assert server_of(connection) == daemon.pid

    def test_cpu_time(self) -> None:
        known = cpu_seconds(os.getpid())
        assert known is not None
        assert abs(known - time.process_time()) < 0.5
        assert cpu_seconds(None) is None
        assert cpu_seconds(2**22 + 1) is None
