"""A job with a `schedule` on real daemons. It runs once a minute at most, so this is slow."""

import json
import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

PUSH = ("config", "push", "--yes")
JOB = """\
cd {shared}
exec 9>lock
flock --nonblock 9 || echo overlap >>ended
echo "${{NEFIA_TASK_KEY#*@}} $NEFIA_NODE_ID" >>begun
echo "as $(id -un), with the socket '$NEFIA_SOCKET' and the input '$(cat)'"
touch {undeclared}/file && echo unconfined >>ended
while test -e hold; do sleep 0.1; done
test -e fail && exit 3
echo "${{NEFIA_TASK_KEY#*@}} $NEFIA_NODE_ID" >>ended
"""


class Report:
    """The job, and what it has written on all nodes."""

    def __init__(self, workdir, undeclared):
        workdir.chmod(0o755)
        self.shared = workdir / "shared"
        self.shared.mkdir()
        self.shared.chmod(0o777)
        self._script = JOB.format(shared=self.shared, undeclared=undeclared)

    def declare(self, machine, **keys):
        machine.write("report/job.sh", self._script)
        job = {"name": "report", "kind": "command", "user": "nobody"}
        job |= {"run": ["/bin/sh", f"{machine.seen}/report/job.sh"]}
        job |= {"files": [f"{machine.seen}/report"], "accept_local_data": [str(self.shared)]}
        machine.config.write_text(json.dumps(machine.settings() | {"services": [job | keys]}))

    def lines(self, name):
        path = self.shared / name
        return [each.split() for each in path.read_text().splitlines()] if path.exists() else []

    def await_lines(self, name, count):
        until(lambda: len(self.lines(name)) >= count, f"{count} runs have {name}", 180)
        return self.lines(name)


@pytest.fixture
def report(workdir):
    """Only confinement keeps the job from writing to the directory that it does not declare."""
    with TemporaryDirectory(dir="/srv") as undeclared:
        os.chmod(undeclared, 0o777)
        yield Report(workdir, undeclared)


def schedule_of(machine):
    listed = json.loads(machine.ok("service", "list", "-o", "json"))
    return listed["services"][0]["schedule"]


def test_each_minute_has_one_run_through_a_killed_leader_and_a_switchover(workdir, report):
    hold = report.shared / "hold"
    hold.touch()
    with machines(workdir, 3) as (cluster, (first, *others)):
        first.found([])
        for machine in others:
            machine.join(first)
        report.declare(first, schedule="* * * * *", zone="Asia/Kathmandu")
        first.ok(*PUSH)

        [(minute, _)] = report.await_lines("begun", 1)
        assert schedule_of(first)["last"]["outcome"] == "running"
        assert schedule_of(first)["next_at"].endswith(":00+05:45")
        said = "as nobody, with the socket '' and the input ''"
        until(lambda: said in first.ok("service", "logs", "report"), "its output is in the log")
        first.kill()
        _, (_, node) = report.await_lines("begun", 2)
        assert node != first.node_id
        hold.unlink()
        report.await_lines("ended", 2)

        first.start()
        leader = cluster.wait_healthy()
        until(
            lambda: time.time() % 60 < 50 and schedule_of(leader)["last"]["outcome"] == "ok", "idle"
        )
        hold.touch()
        runs = len(report.lines("ended"))
        report.await_lines("begun", runs + 2)
        with subprocess.Popen(leader.argv("cluster", "transfer-leader")) as switchover:
            until(lambda: "jobs may finish" in leader.ok("service", "list"), "the switchover waits")
            hold.unlink()
        assert switchover.returncode == 0
        ended = report.await_lines("ended", runs + 2)

        assert [line[0] for line in ended] == [str(int(minute) + 60 * n) for n in range(runs + 2)]
        assert ended[-2][1] == leader.node_id
        assert ended[-1][1] != leader.node_id
        assert len(report.lines("begun")) == len(ended) + 1


def test_a_run_by_hand_a_failure_and_a_stop(workdir, report):
    with machines(workdir, 1) as (_, [node]):
        node.found([])
        task = node.ok("queue", "push", "--queue", "report", "{}").strip()
        report.declare(node, schedule="0 0 29 2 *", max_attempts=1)
        refused = node.cli(*PUSH)
        assert "nefia queue remove --queue report --state pending" in refused.stderr
        node.ok("queue", "remove", task)
        node.ok(*PUSH)
        assert schedule_of(node)["last"] is None
        timer = node.cli("queue", "push", "--queue", "report", "--period", "1h", "{}")
        assert "nefia service run report" in timer.stderr

        (report.shared / "fail").touch()
        assert node.cli("service", "run", "report", "--wait").returncode == 1
        assert schedule_of(node)["last"]["outcome"] == "failed"
        assert "tasks_dead" in json.dumps(node.call("status"))
        (report.shared / "fail").unlink()
        assert "as nobody" in node.ok("service", "run", "report", "--wait")
        assert "tasks_dead" not in json.dumps(node.call("status"))
        assert len(report.lines("ended")) == 1

        node.ok("service", "stop", "report")
        assert "nefia service start report" in node.cli("service", "run", "report").stderr
        assert node.cli("service", "run", "other").returncode != 0


def test_an_idle_schedule_takes_under_a_mebibyte_and_a_failure_is_not_repeated(workdir):
    def own_kib():
        """Return the memory of each process that has one of this node's bells."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                command = (process / "cmdline").read_bytes()
                if b"--bell=" in command and os.fsencode(workdir) in command:
                    rollup = (process / "smaps_rollup").read_text()
                    found.append(int(rollup.split("Pss:")[1].split()[0]))
        return found

    def declare(*run):
        job = {"kind": "command", "run": run, "schedule": "0 0 29 2 *"}
        jobs = [job | {"name": f"job-{number}"} for number in range(5)]
        node.config.write_text(json.dumps(node.settings() | {"services": jobs}))

    with machines(workdir, 1) as (_, [node]):
        node.found([])
        declare("true", "&&", "false")
        assert "[sh, -c," in node.cli(*PUSH).stderr
        declare("sh", "-c", f"true && false # {workdir}")
        node.ok(*PUSH)
        until(lambda: len(own_kib()) == 5, "all jobs wait")
        assert max(own_kib()) < 1024
        for number in ("1", "2"):
            assert node.cli("service", "run", "job-0", "--wait").returncode == 1
            assert node.call("queue_get", id=number)["task"]["attempt"] == 1
            until(lambda: max(own_kib()) < 1024, "the worker is a shell again")
        node.ok("service", "stop", "job-0")
        assert len(own_kib()) == 4
