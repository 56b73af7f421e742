"""Real daemons whose clients fill the state keep the promises of docs/operate/memory.md."""

import json
import os
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, islice
from pathlib import Path

import pytest

from nefia.base.errors import NefiaError, Overloaded
from nefia.client.admin_client import connect
from tests.lab import faults
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.crashes import killed
from tests.lab.hosts import needs_hosts
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import holders
from tests.waiting import until

pytestmark = pytest.mark.executes

MIB = 2**20
LIMIT_MIB = 64
RAFT = {"heartbeat_timeout": "6s", "election_timeout": "6s", "leader_lease": "4s"}
"""These timeouts suit a busy machine, since the trials do not measure time."""
IN_FLIGHT = 64
MAX_REQUESTS = 2_000_000
SMALL_BYTES = 512_000_000

_numbers = count()


def answers(daemon, requests):
    """Send the requests `IN_FLIGHT` at a time, and yield the answers to each batch."""
    requests = islice(requests, MAX_REQUESTS)
    with connect(str(daemon.socket)) as connection, connection.makefile("rb") as lines:
        connection.settimeout(60)
        while batch := list(islice(requests, IN_FLIGHT)):
            text = "".join(json.dumps({"seq": 1, **request}) + "\n" for request in batch)
            sender = threading.Thread(target=_send, args=(connection, text))
            sender.start()
            yield [json.loads(lines.readline()) for _ in batch]
            sender.join()


def _send(connection, text):
    with suppress(OSError):  # The reader notices a failure.
        data = memoryview(text.encode())
        while data:  # The timeout of sendall would apply to the whole text.
            data = data[connection.send(data) :]


def until_full(daemon, requests):
    """Send requests until a whole batch is refused."""
    for batch in answers(daemon, requests):
        codes = {answer["error"]["code"] for answer in batch if not answer["ok"]}
        assert codes <= {"overloaded"}, codes
        if not any(answer["ok"] for answer in batch):
            return


def text(size_bytes):
    """Return text that compresses poorly."""
    return os.urandom(size_bytes // 2).hex()


def pushes(size_bytes, **formats):
    for n in _numbers:
        fields = {name: form(n) for name, form in formats.items()}
        yield {"action": "queue_push", "payload": text(size_bytes), **fields}


def request_id(_=None):
    return os.urandom(16).hex()


def worked(daemon, action, **fields):
    """Claim tasks until a claim has to wait, and yield this answer for each."""
    claim = {"worker": "w", "limit": IN_FLIGHT, "lease": "1h"}
    with suppress(Overloaded):
        while tasks := daemon.call("queue_claim", **claim)["tasks"]:
            for task in tasks:
                yield {"action": action, "id": task["id"], "token": task["token"], **fields}


def remove_all(daemon):
    ids = [task["id"] for task in all_tasks(daemon) if task["state"] != "leased"]
    for start in range(0, len(ids), 25):
        daemon.call("queue_remove", ids=ids[start : start + 25])


def huge(daemon):
    until_full(daemon, pushes(250_000, request_id=request_id))


def tiny(daemon):
    until_full(daemon, pushes(2, request_id=request_id))


def queues(daemon):
    until_full(daemon, pushes(2, queue=str, host=str, key=str, priority=int))


def results(daemon):
    until_full(daemon, pushes(2))
    until_full(daemon, worked(daemon, "queue_ack", result=text(100_000)))


def errors(daemon):
    until_full(daemon, pushes(2, max_attempts=lambda _: 1))
    until_full(daemon, worked(daemon, "queue_fail", error=text(16_000)))


def reserve(daemon):
    """Fill the limit with payloads, and the reserve with results."""
    until_full(daemon, pushes(100_000))
    until_full(daemon, worked(daemon, "queue_ack", result=text(250_000)))


def sessions(daemon):
    labels = {f"label-{n}": text(1000) for n in range(64)}
    until_full(
        daemon, ({"action": "session_open", "host": f"h{n}", "labels": labels} for n in _numbers)
    )


def request_ids(daemon):
    claim = {"action": "queue_claim", "worker": "w"}
    until_full(daemon, (claim | {"request_id": request_id()} for _ in _numbers))


def churn(daemon):
    """Memory freed by one size of task must be reusable for the next."""
    for size_bytes in (250_000, 2, 3_000, 400):
        until_full(daemon, pushes(size_bytes))
        remove_all(daemon)
    until_full(daemon, pushes(100_000))


def crowd(daemon):
    """Sixteen producers at once, which together send more than the state holds."""
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda _: until_full(daemon, islice(pushes(100_000), 32)), range(16)))


def memory_of(daemon, field):
    status = Path(f"/proc/{daemon.pid}/status").read_text()
    return int(re.search(rf"{field}:\s+(\d+) kB", status)[1]) * 1024


@pytest.mark.parametrize(
    "fill", [huge, tiny, queues, results, errors, reserve, sessions, request_ids, churn, crowd]
)
def test_a_daemon_grows_by_less_than_twice_the_state_limit(workdir, fill):
    with new_cluster(workdir, raft=RAFT | {"trailing_logs": 1}) as cluster:
        for daemon in cluster.daemons:
            daemon.configure(state_limit=f"{LIMIT_MIB}MiB")
        leader = cluster.form().wait_healthy()
        empty = min(memory_of(daemon, "VmRSS") for daemon in cluster.daemons)

        def check_peak(phase, daemons):
            cluster.wait_equal()
            grown_mib = (max(memory_of(daemon, "VmHWM") for daemon in daemons) - empty) / MIB
            print(f"{fill.__name__}, {phase}: {grown_mib:.0f} MiB")
            assert grown_mib < 2 * LIMIT_MIB, f"too much memory for the {phase}"

        fill(leader)
        cluster.wait_equal()
        for daemon in cluster.daemons:
            daemon.call("snapshot", timeout=120)
        check_peak("filling and a snapshot", cluster.daemons)

        late = next(daemon for daemon in cluster.daemons if daemon is not leader)
        with faults.kill(late):
            for _ in range(5):
                leader.call("queue_remove", ids=["99999999"])
            leader.call("snapshot", timeout=120)
        until(lambda: "snapshot_installed" in late.log_text, "the snapshot is installed", 300)
        check_peak("installation of a snapshot", [late])

        with killed(cluster.daemons):
            pass
        cluster.wait_healthy()
        check_peak("restart", cluster.daemons)


@contextmanager
def memory_cgroup(name):
    """Create a cgroup of `SMALL_BYTES` without swap, and yield a prefix that runs a command in
    it.
    """
    own = re.search(r"(?m)^\d+:memory:/(.*)$", Path("/proc/self/cgroup").read_text())
    if own:
        path = Path("/sys/fs/cgroup/memory", own[1], name)
        limits = {"memory.limit_in_bytes": SMALL_BYTES, "memory.swappiness": 0}
    else:  # In cgroups v2, a cgroup with processes cannot give its children limits.
        path = Path("/sys/fs/cgroup", name)
        limits = {"memory.max": SMALL_BYTES, "memory.swap.max": 0}
    path.mkdir()
    try:
        for file, value in limits.items():
            (path / file).write_text(str(value))
        yield "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(path / "cgroup.procs")
    finally:
        until(lambda: not (path / "cgroup.procs").read_text(), "the cgroup is empty")
        path.rmdir()


def produce(cluster, ended, heard):
    """Push tasks of 100 KB to the current leader, regardless of the answers."""
    while not ended.wait(0.1):
        with suppress(NefiaError, OSError, ValueError):
            if (leader := cluster.leader()) is None:
                continue
            for batch in answers(leader, pushes(100_000, request_id=request_id)):
                heard.update("ok" if each["ok"] else each["error"]["code"] for each in batch)
                if ended.is_set() or not leader.status()["is_leader"]:
                    break


def assert_stays_up(site: Site, phase: str, seconds: int) -> None:
    until(lambda: holders(site.machines, VIRTUAL_IP), f"the virtual IP is up {phase}")
    for _ in range(seconds):
        time.sleep(1)
        assert len(holders(site.machines, VIRTUAL_IP)) == 1, f"the virtual IP is lost {phase}"
    assert site.cluster.running == site.machines, f"a daemon has died {phase}"


@needs_hosts
def test_small_machines_keep_the_virtual_ip_under_an_endless_producer(workdir, sized):
    seconds = sized(20, 60, 120)
    with ExitStack() as stack:
        groups = [stack.enter_context(memory_cgroup(f"nefia-{os.getpid()}-{n}")) for n in range(3)]
        site = stack.enter_context(Site(workdir, namespaces(raft=RAFT)))
        for machine, group in zip(site.machines, groups, strict=True):
            machine.prefix = group + machine.prefix
        site.form(virtual_ip())
        site.add_client(VIRTUAL_IP)
        ended = threading.Event()
        heard = Counter()
        producer = threading.Thread(target=produce, args=(site.cluster, ended, heard))
        producer.start()
        stack.callback(producer.join)
        stack.callback(ended.set)

        assert_stays_up(site, "while the state fills", seconds // 2)
        for victims in ([site.leader()], site.machines):
            with killed(victims):
                until(lambda: not holders(site.machines, VIRTUAL_IP), "the virtual IP is gone")
            assert_stays_up(site, f"after the kill of {victims}", seconds // 4)

        leader = site.cluster.wait_healthy()
        assert heard["overloaded"], "the producer has not filled the state"
        assert leader.call("queue_stats")["queues"]["default"]["pending"] >= heard["ok"]
        assert "state_limit" in leader.status()["warning"]
