"""Record the fixtures of a new release, once: `python -m tests.releases.record COMMIT`.

The release's own daemons write them. fixtures/releases/README.md describes the files.
"""

import json
import lzma
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from nefia.base.errors import NefiaError
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.releases import FIXTURES, RELEASES
from tests.releases.hub import record_hub
from tests.releases.installed import program_of
from tests.waiting import until

NODES = ("node-1", "node-2", "node-3")
SLOW = {"heartbeat_timeout": "8s", "election_timeout": "8s", "leader_lease": "6s"}
"""The leader has to outlast its followers for a moment, to append entries that only it has."""
TAIL_QUEUES = ("tail-b", "tail-a")
TAIL_PRIORITY = 1000


def cluster_of(release, directory, **raft):
    """Return the three nodes of a release's fixture, at the addresses in its data directories."""
    prefix = f"127.70.{RELEASES.index(release) + 1}"
    daemons = []
    for number, name in enumerate(NODES, 1):
        compacts = {"trailing_logs": 5} if name == "node-2" else {}
        address = f"{prefix}.{number}:19700"
        daemons.append(Daemon(directory, name, address, raft=raft | compacts))
    return Cluster(daemons)


def stories_of(release, seeds):
    """Run `stories.py` in the release's environment, and return its output."""
    script = Path(__file__).with_name("stories.py")
    return subprocess.check_output([*program_of(release, "python"), "-P", script, *map(str, seeds)])


class Client:
    """Sends every change with a request id, and keeps it with its answer."""

    def __init__(self, leader):
        self.leader = leader
        self.requests = []

    def __call__(self, action, **params):
        params["request_id"] = f"request-{len(self.requests)}"
        try:
            answer = self.leader.call(action, **params)
        except NefiaError as error:
            answer = {"error": error.code}
        self.requests.append({"action": action, "params": params, "answer": answer})
        return answer


def work(ask, name):
    """Send each kind of change that a client can, and leave tasks in every state."""
    opened = [ask("session_open", host=f"web-{n}", user="ada", cwd="/ü") for n in range(3)]
    first, second, third = (each["session"]["id"] for each in opened)
    ask("session_touch", id=first)
    ask("session_update", id=second, labels={"round": name, "b": "a"})
    ask("session_close", id=third)
    for number, queue in enumerate(("mail", "backup", "mail", "default") * 3):
        ask("queue_push", queue=queue, payload={"round": name, "n": number, "big": 2**70})
    ask("queue_push", tasks=[{"payload": 1.5, "key": name}, {"payload": "é", "host": "web-1"}])
    ask("queue_push", payload=1.5, key=name)
    later = ask("queue_push", payload=[], delay="100h", priority=7)["task"]
    ask("queue_push", payload="once", max_attempts=1, priority=9, queue="fragile")

    def claim(**params):
        task = ask("queue_claim", worker=f"worker-{name}", lease="24h", **params)["task"]
        return {"id": task["id"], "token": task["token"]}

    ask("queue_fail", **claim(), error="dead at once")
    ask("queue_ack", **claim(), result={"sent": True})
    ask("queue_extend", **claim(), lease="24h")
    ask("queue_fail", **claim(queue="backup"), retry_after="50h")
    ask("queue_claim", worker="bulk", lease="24h", limit=3)
    ask("queue_claim", worker="idle", queue="empty")
    ask("queue_ack", **claim(host="web-1") | {"token": 1})
    ask("queue_fail", **claim(), error="default back-off")
    ask("queue_cancel", id=later["id"])
    ask("queue_retry", id=later["id"])
    ask("queue_cancel", id=claim()["id"])
    ask("queue_cancel", id="9999")
    ask("kv_put", key="cursor", value=name)
    ask("kv_put", key=f"rounds/{name}", value="Zoë", if_version=0)
    ask("kv_put", key="cursor", value="conflicts", if_version=0)
    ask("kv_put", key="cursor", value="too late", term=9999)
    ask("kv_put", key="gone", value="")
    ask("kv_delete", key="gone")
    # A slot keeps only its last answer, so each has one write.
    ask("kv_put", key="slotted", value=name, slot=f"put-{name}", slot_counter=3)
    ask("kv_put", key="slotted", value="", if_version=0, slot=f"conflict-{name}", slot_counter=1)
    ask("kv_delete", key="cursor", slot=f"delete-{name}", slot_counter=1)
    ask("kv_put", key="cursor", value=name)


def record(release, directory, target):
    with cluster_of(release, directory, **SLOW) as cluster:
        leader, compacted, lagging = cluster.daemons
        for daemon in cluster.daemons:
            daemon.release = release
        cluster.form().lead_with(leader)
        ask = Client(leader)
        work(ask, "first")
        cluster.wait_equal()
        lagging.kill()
        work(ask, "second")
        cluster.wait_equal()
        compacted.call("snapshot")
        work(ask, "third")
        cluster.wait_equal()
        saved = leader.cli("snapshot", "save", str(target / "saved.snapshot"))
        assert saved.returncode == 0, saved.stderr
        expected = {
            "sessions": leader.call("session_list")["sessions"],
            "tasks": leader.call("queue_list", limit=1000)["tasks"],
            "keys": leader.call("kv_list"),
            "requests": ask.requests,
        }
        compacted.kill()
        append_uncommitted(leader)
        leader.kill()
    (target / "answers.json").write_text(json.dumps(expected) + "\n")
    with tarfile.open(target / "cluster.tar.xz", "w:xz") as archive:
        for daemon in cluster.daemons:
            archive.add(daemon.state_dir, daemon.node_id)


def append_uncommitted(leader):
    """Leave two pushes and a claim of any queue in the leader's log alone."""
    tasks = [{"payload": 0, "queue": queue, "priority": TAIL_PRIORITY} for queue in TAIL_QUEUES]
    before = leader.status()["last_index"]
    leader.ask("queue_push", timeout=0.5, tasks=tasks)
    leader.ask("queue_claim", timeout=0.5, worker="tail", lease="24h")
    until(lambda: leader.status()["last_index"] >= before + 2, "both entries are in the log", 3)


def main(release):
    target = FIXTURES / release
    target.mkdir(parents=True)  # The fixtures of a release are never written a second time.
    (target / "stories.msgpack.xz").write_bytes(lzma.compress(stories_of(release, range(3))))
    with tempfile.TemporaryDirectory() as directory:
        record(release, Path(directory), target)
        record_hub(release, Path(directory) / "hub", target)


if __name__ == "__main__":
    main(*sys.argv[1:])
