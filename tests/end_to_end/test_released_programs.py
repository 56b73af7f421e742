"""The programs in the last release's documents work unchanged, and its files once upgraded."""

import json
import os
import re
import subprocess
import sys
from base64 import b64decode, b64encode

import pytest
from ruamel.yaml import YAML

from nefia.base.errors import InvalidConfiguration
from nefia.config import load
from tests import ROOT
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.manual.pages import blocks, program
from tests.manual.workers import running
from tests.processes import free_ports
from tests.releases.upgrade_steps import upgraded
from tests.waiting import until

pytestmark = pytest.mark.realtime

EXAMPLES = {
    path.parent.name: str(path.relative_to(ROOT))
    for path in sorted(ROOT.glob("fixtures/surface/*/examples.txt"))
}
TOKEN = "0123456789abcdef"

each_release = pytest.mark.parametrize("release", EXAMPLES)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """A leader with a Reactor, a follower, and the Reactor's URL."""
    workdir = tmp_path_factory.mktemp("n")
    (workdir / "token").write_text(TOKEN)
    (workdir / "token").chmod(0o600)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    rule = {"name": "all", "match": {"type": "disk.*"}}
    rule["do"] = [{"action": "enqueue", "queue": "events", "payload": {"used": "${data.used}"}}]
    reactor = {"name": "reactor", "kind": "reactor", "listen": address, "rules": [rule]}
    reactor |= {"token_file": str(workdir / "token"), "max_connections": 10}
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            daemon.configure(services=[reactor])
        leader = cluster.form().wait_leader()
        [follower] = set(cluster.daemons) - {leader}
        yield leader, follower, f"ws://{address}"


def outcomes(leader, queue, *payloads):
    """Push these, and wait until a worker has finished them."""
    tasks = [{"queue": queue, "payload": payload, "max_attempts": 1} for payload in payloads]
    leader.call("queue_push", tasks=tasks)
    until(lambda: all(t["finished_at"] for t in all_tasks(leader, queue=queue)), "all are over")
    return [(task["state"], task["result"]) for task in all_tasks(leader, queue=queue)]


@each_release
def test_the_worker_in_python_on_a_follower(nodes, release):
    leader, follower, _ = nodes
    queue, text = f"python-{release}", program(EXAMPLES[release], "worker.py")
    with running(sys.executable, "-c", text, str(follower.socket), queue):
        assert outcomes(leader, queue, {"number": 7}, {}) == [
            ("done", {"squared": 49}),
            ("dead", None),
        ]


@each_release
def test_the_beacon(nodes, release):
    leader, _, url = nodes
    subprocess.run(
        [sys.executable, "-c", program(EXAMPLES[release], "beacon.py"), "disk.usage", url],
        input=json.dumps({"used": release}).encode(),
        env=os.environ | {"REACTOR_TOKEN": TOKEN},
        check=True,
        timeout=60,
    )
    assert {"used": release} in [task["payload"] for task in all_tasks(leader, queue="events")]


@pytest.mark.parametrize(
    "text", sorted({program(e, "counter.py") for e in EXAMPLES.values()}), ids=len
)
def test_the_embedded_counter(text, workdir):
    class Counting(Daemon):
        def program(self):
            return [sys.executable, "-c", text, str(self.config)]

    with new_cluster(workdir, 1, of=Counting) as cluster:
        node = cluster.form().wait_leader()
        answer = node.call("apply", machine="counter", command=b64encode(b"sheep").decode())
        assert b64decode(answer["result"]) == b"1"
        until(lambda: "1 seconds" in node.log_text, "its service runs")
        assert node.stop() == 0


@each_release
def test_the_configuration_files_lack_only_the_files_and_groups_that_they_name(release, workdir):
    node = {"enabled": True, "node_id": "node-1"}
    node |= {"bind_addr": "10.99.0.1:9700", "advertise_addr": "10.99.0.1:9700"}
    files = [YAML(typ="safe").load(b.text) for b in blocks(EXAMPLES[release]) if b.kind == "yaml"]
    of_other_files = {"scrape_configs", "default"}  # Prometheus's, and an access policy.
    ours = [each for each in files if isinstance(each, dict) and of_other_files.isdisjoint(each)]
    # A Compose file has a mapping of services.
    ours = [each for each in ours if not isinstance(each.get("services"), dict)]
    assert len(ours) > 5
    mistakes = []
    for values in ours:
        values["cluster"] = node | values.get("cluster", {})
        if [each["kind"] for each in values.get("services", ())] == ["portal"]:  # An excerpt.
            values["services"].insert(0, {"name": "wg0", "kind": "wireguard", "config": "wg0.conf"})
        (workdir / "nefia.yaml").write_text(json.dumps(upgraded(values)))
        try:
            load(workdir / "nefia.yaml", state_dir=str(workdir), environ={}, is_root=True)
        except InvalidConfiguration as error:
            mistakes += error.details["mistakes"]
    missing = "is not a file|No such file|is not a (group|user) of this machine"
    assert [each for each in mistakes if not re.search(missing, each)] == []
