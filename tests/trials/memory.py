"""Real daemons whose clients fill the state. Checks the promises of docs/operate/memory.md.

python -m tests.trials.memory resident [--limit 64MiB] [WORKLOAD ...]
python -m tests.trials.memory small [--seconds 120]

`resident` measures each daemon's peak memory through snapshots, an install and restarts. `small`
needs root: it samples the virtual IP of daemons with 512 MB each, under an endless producer.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, islice
from pathlib import Path

from nefia.admin.client import connect
from nefia.base.errors import NefiaError
from nefia.base.text import parse_size
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Hosts
from tests.lab.virtual_ip_watch import holders
from tests.waiting import until

MIB = 2**20
RAFT = {"heartbeat_timeout": "6s", "election_timeout": "6s", "leader_lease": "4s"}
"""These timeouts suit a busy machine, since the trials do not measure time."""
IN_FLIGHT = 64
MAX_REQUESTS = 2_000_000
VIP = "10.231.7.100"
SMALL_BYTES = 512_000_000

_numbers = count()


def configure(daemon, **keys):
    daemon.config.write_text(json.dumps(json.loads(daemon.config.read_text()) | keys))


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
    """Claim tasks, and yield this answer for each."""
    claim = {"worker": "w", "limit": IN_FLIGHT, "lease": "1h"}
    while tasks := daemon.call("queue_claim", **claim)["tasks"]:
        for task in tasks:
            yield {"action": action, "id": task["id"], "token": task["token"], **fields}


def remove_all(daemon):
    ids = [task["id"] for task in all_tasks(daemon) if task["state"] != "leased"]
    for start in range(0, len(ids), 25):
        daemon.call("queue_remove", ids=ids[start : start + 25])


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


WORKLOADS = {
    "huge": lambda daemon: until_full(daemon, pushes(250_000, request_id=request_id)),
    "tiny": lambda daemon: until_full(daemon, pushes(2, request_id=request_id)),
    "queues": lambda daemon: until_full(
        daemon, pushes(2, queue=str, host=str, key=str, priority=int)
    ),
    **{
        each.__name__: each
        for each in (results, errors, reserve, sessions, request_ids, churn, crowd)
    },
}


def memory_of(daemon, field):
    status = Path(f"/proc/{daemon.pid}/status").read_text()
    return int(re.search(rf"{field}:\s+(\d+) kB", status)[1]) * 1024


def resident(directory, workload, limit):
    """Return the peak memory above an empty daemon's by phase, and the state's size."""
    with new_cluster(directory, raft=RAFT | {"trailing_logs": 1}) as cluster:
        for daemon in cluster.daemons:
            configure(daemon, state_limit=limit)
        leader = cluster.form().wait_healthy()
        empty = min(memory_of(daemon, "VmRSS") for daemon in cluster.daemons)
        peaks = {}

        def measure(phase, daemons):
            cluster.wait_equal()
            peaks[phase] = max(memory_of(daemon, "VmHWM") for daemon in daemons) - empty
            print(f"{workload}, {phase}: {peaks[phase] / MIB:.0f} MiB", file=sys.stderr)

        WORKLOADS[workload](leader)
        cluster.wait_equal()
        for daemon in cluster.daemons:
            daemon.call("snapshot", timeout=120)
        measure("fill, snapshot", cluster.daemons)

        late = next(daemon for daemon in cluster.daemons if daemon is not leader)
        late.kill()
        for _ in range(5):
            leader.call("queue_remove", ids=["99999999"])
        leader.call("snapshot", timeout=120)
        late.start()
        until(lambda: "snapshot_installed" in late.log_text, "the snapshot is installed", 300)
        measure("install", [late])

        for daemon in cluster.daemons:
            daemon.kill()
        for daemon in cluster.daemons:
            daemon.start()
        leader = cluster.wait_healthy()
        measure("restart", cluster.daemons)
        return peaks, leader.status()["state_size"]["used_bytes"]


def all_resident(options):
    print("| workload | counted | fill, snapshot | install | restart |", "|---" * 5 + "|", sep="\n")
    worst = 0
    for workload in options.workloads:
        with tempfile.TemporaryDirectory() as directory:
            peaks, used_bytes = resident(Path(directory), workload, options.limit)
        figures = " | ".join(f"{each / MIB:.0f}" for each in (used_bytes, *peaks.values()))
        print(f"| {workload} | {figures} |", flush=True)
        worst = max(worst, *peaks.values())
    return worst < 2 * parse_size(options.limit)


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


def small(options):
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        groups = [stack.enter_context(memory_cgroup(f"nefia-{os.getpid()}-{n}")) for n in range(3)]
        hosts = stack.enter_context(Hosts(3))
        daemons = [
            Daemon(directory, f"node-{n}", f"{address}:9700", raft=RAFT, prefix=group + host.prefix)
            for n, (group, host, address) in enumerate(
                zip(groups, hosts.all, hosts.addresses, strict=True), 1
            )
        ]
        service = {"name": "vip", "kind": "address", "address": f"{VIP}/24", "interface": "eth0"}
        for daemon in daemons:
            configure(daemon, services=[service])
        cluster = stack.enter_context(Cluster(daemons)).form()
        by_name = {daemon.node_id: host for daemon, host in zip(daemons, hosts.all, strict=True)}
        ended, heard = threading.Event(), Counter()
        producer = threading.Thread(target=produce, args=(cluster, ended, heard))
        producer.start()
        stack.callback(producer.join)
        stack.callback(ended.set)

        def stays_up(phase, seconds):
            until(lambda: holders(by_name, VIP), "the virtual IP is up")
            up = 0
            for _ in range(seconds):
                time.sleep(1)
                up += len(holders(by_name, VIP)) == 1
            died = len(daemons) - len(cluster.running)
            peak = max(memory_of(daemon, "VmHWM") for daemon in cluster.running) / MIB
            print(f"{phase}: up in {up} of {seconds} samples, {died} died, peak {peak:.0f} MiB")
            return up == seconds and not died

        held = [stays_up("filling", options.seconds // 2)]
        for phase, victims in (("leader killed", [cluster.wait_leader()]), ("all killed", daemons)):
            for daemon in victims:
                daemon.kill()
            until(lambda: not holders(by_name, VIP), "the virtual IP is gone")
            for daemon in victims:
                daemon.start()
            held.append(stays_up(phase, options.seconds // 4))
        leader = cluster.wait_healthy()
        pending = leader.call("queue_stats")["queues"]["default"]["pending"]
        warning = leader.status().get("warning", "")
        print(f"answers: {dict(heard)}; tasks: {pending}\nwarning: {warning}")
        return (
            all(held)
            and heard["overloaded"]
            and pending >= heard["ok"]
            and "state_limit" in warning
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    trials = parser.add_subparsers(required=True)
    trial = trials.add_parser("resident")
    trial.add_argument("workloads", metavar="WORKLOAD", nargs="*", default=list(WORKLOADS))
    trial.add_argument("--limit", default="64MiB")
    trial.set_defaults(run=all_resident)
    trial = trials.add_parser("small")
    trial.add_argument("--seconds", type=int, default=120)
    trial.set_defaults(run=small)
    options = parser.parse_args()
    return 0 if options.run(options) else 1


if __name__ == "__main__":
    raise SystemExit(main())
