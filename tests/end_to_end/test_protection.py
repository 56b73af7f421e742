"""Who has nefia's priority, and who does not. tests/kernel/test_pressure.py shows its effect."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.hosts import needs
from tests.processes import pid_in, rollup_kib
from tests.waiting import until

pytestmark = [needs("choom", "setpriv"), pytest.mark.executes, pytest.mark.realtime]

REPORT = "echo $(nice) $(cat /proc/self/oom_score_adj) $(id -un) >"
UNPRIVILEGED = ("setpriv", "--bounding-set=-sys_nice,-sys_resource,-ipc_lock")


def standing(pid):
    """Return the niceness of all threads, and the OOM score."""
    threads = map(int, os.listdir(f"/proc/{pid}/task"))
    score = int(Path(f"/proc/{pid}/oom_score_adj").read_text())
    return {os.getpriority(os.PRIO_PROCESS, each) for each in threads}, score


def lowered_score():
    """A container usually lacks CAP_SYS_RESOURCE. The guest of tests/kernel has it."""
    is_refused = subprocess.run(["choom", "-n", "-900", "true"], capture_output=True).returncode
    return standing(os.getpid())[1] or (0 if is_refused else -900)


@pytest.mark.parametrize("user", ["root", "nobody"])
def test_nefia_is_protected_but_not_its_services_and_checks(workdir, user):
    (reports := workdir / "reports").mkdir()
    reports.chmod(0o777)
    workdir.chmod(0o755)
    service = {
        "name": "app",
        "kind": "command",
        "user": user,
        "run": ["sh", "-c", f"{REPORT} {reports}/run; echo $$ > {reports}/pid; exec sleep 100"],
        "check": ["sh", "-c", f"{REPORT} {reports}/check"],
    }
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [daemon] = cluster.daemons
        daemon.configure(services=[service])
        cluster.form()
        pid_in(reports / "pid")
        assert standing(daemon.pid) == ({-15}, lowered_score())
        assert standing(daemon.guard_pid) == ({-20}, lowered_score())
        assert rollup_kib(daemon.pid, "Locked") > 10_000
        for path in (reports / "run", reports / "check"):
            said = until(lambda path=path: path.exists() and path.read_text(), f"{path} is written")
            assert said == f"0 {max(lowered_score(), 0)} {user}\n"


@pytest.mark.parametrize(
    ("prefix", "niceness", "score"),
    [(UNPRIVILEGED, 0, None), (("nice", "-n3", "choom", "-n700", "--"), 3, 700)],
    ids=["without the privileges", "with the operator's values"],
)
def test_a_daemon_may_stay_as_it_was_started(workdir, prefix, niceness, score):
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [daemon] = cluster.daemons
        daemon.prefix = prefix
        cluster.form()
        assert standing(daemon.pid) == ({niceness}, score or standing(os.getpid())[1])


def test_a_program_that_has_changed_its_user_still_runs_commands():
    """Its files in /proc then belong to root."""
    program = """
import os
from nefia.base import command_runner, protection
protection._oom_score = lambda: -997
os.setuid(65534)
os._exit(command_runner.CommandRunner(["/bin/true"], {}).run())
"""
    assert subprocess.run([sys.executable, "-c", program]).returncode == 0
