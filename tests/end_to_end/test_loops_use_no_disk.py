"""The loops of the daemon and the guard make no system call that could wait for a disk."""

import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.lab import faults
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.disks import needs_strace
from tests.processes import free_ports
from tests.waiting import until

pytestmark = pytest.mark.realtime

CALLS = "%file,%fstat,%fstatfs,read,pread64,write,pwrite64,fsync,fdatasync,close,connect,io_submit"
IN_MEMORY = r"(?:proc|sys|dev|run)\b|memfd:"
ON_DISK = re.compile(rf'io_submit|(?:\(|AT_FDCWD, |path=)(?:\d+<|")/(?!{IN_MEMORY})')
ANSWER_SECONDS = 20
"""Less than the 45 s after which the kernel breaks a lease."""


def services(webhook):
    actions = [{"action": "enqueue", "queue": "events"}, {"action": "alert", "webhook": webhook}]
    rule = {"name": "all", "match": {"type": "nefia.*"}, "do": actions}
    return [
        {"name": "app", "kind": "command", "run": ["sleep", "infinity"], "check": ["true"]},
        {"name": "switch", "kind": "hook", "on_promote": ["true"], "on_demote": ["true"]},
        {"name": "events", "kind": "reactor", "rules": [rule]},
    ]


@contextmanager
def using_no_disk(pid, trace):
    """Trace the main thread, which is the one that runs the loop."""
    command = ["strace", "-qq", "-y", "-s0", "-o", trace, "-e", f"trace={CALLS}", "-p", str(pid)]
    with subprocess.Popen(command) as tracer:
        try:
            status = Path(f"/proc/{pid}/status")
            until(lambda: "TracerPid:\t0\n" not in status.read_text(), "strace is attached")
            yield
        finally:
            tracer.terminate()
    calls = re.sub(r"AT_FDCWD<[^>]*>", "AT_FDCWD", trace.read_text()).splitlines()
    calls = [each for each in calls if not each.startswith("getcwd")]  # It reads only memory.
    assert calls
    assert not (found := list(filter(ON_DISK.search, calls))), "\n".join(found)


def guard_pid(daemon):
    return int(re.findall(r"event=guard_ready .*pid=(\d+)", daemon.log_text)[-1])


def states(daemon):
    return {each["state"] for each in daemon.status()["services"]}


def test_not_for_the_first_condition():
    """The test below meets a condition only by chance."""
    program = """
import sys, nefia.daemon.daemon
from nefia.api.remarks import kind_of
used = []
sys.addaudithook(lambda event, _: event in ("open", "os.listdir") and used.append(event))
assert kind_of("low_disk")
assert not used, used
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@needs_strace
@pytest.mark.executes  # A forked daemon would have imported everything already.
def test_not_for_changes_queries_a_reload_or_a_lapsed_lease(workdir):
    with new_cluster(workdir, 2, raft=PATIENT, tls=True) as cluster, ExitStack() as traced:
        first, second = cluster.daemons
        [port] = free_ports(1)
        url = f"http://127.0.0.1:{port}"
        for daemon, more in ((first, {}), (second, {"http": {"listen": f"127.0.0.1:{port}"}})):
            daemon.configure(services=services(url), **more)
        cluster.form().lead_with(first)
        until(lambda: "event=guard_ready" in second.log_text, "it has a guard")
        for pid in (second.pid, guard_pid(second)):
            traced.enter_context(using_no_disk(pid, workdir / f"{pid}.trace"))

        first.call("queue_push", payload="as a follower")
        cluster.lead_with(second)
        until(lambda: states(second) == {"running"}, "its services run")
        for _ in range(50):  # They fill a segment.
            second.call("queue_push", payload="x" * 100_000)
        for action in ("members", "settings", "history", "service_list", "snapshot"):
            second.call(action)
        for path in ("", "metrics", "leader"):
            urlopen(f"{url}/{path}").close()
        second.process.send_signal(signal.SIGHUP)
        until(lambda: "event=configuration_reloaded" in second.log_text, "it has reloaded")
        with faults.freeze(first):
            until(lambda: states(second) == {"stopped"}, "its lease has lapsed")
        leader = cluster.wait_healthy()
        until(lambda: states(leader) == {"running"}, "the services run again")
