"""The Reactor on real daemons: acknowledged events survive, and the rules' actions run."""

import errno
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from trio_websocket import ConnectionClosed

from nefia.base.clock import TrioNodeClock
from nefia.services.reactor.sender import open_beacon
from tests.lab import faults
from tests.lab.beacons import Beacons, check, send_through_failovers
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.crashes import recorded_leader
from tests.lab.daemon import PATIENT, Daemon, certified
from tests.lab.reactors import TOKEN, UPGRADE, with_reactors
from tests.lab.webhook import Receiver, assert_no_secret_is_kept
from tests.manual.pages import program
from tests.tls.certificates import Recipe
from tests.waiting import until

pytestmark = pytest.mark.realtime

STOP_BUDGET_SECONDS = 0.5
"""`heartbeat_timeout - leader_lease` of the default settings."""


def test_events_through_failovers(workdir: Path) -> None:
    """On every node, each acknowledged event has exactly one task."""
    with new_cluster(workdir, raft=PATIENT) as cluster:
        send_through_failovers(cluster, events=1000, failovers=2, rest_seconds=60)


def test_the_check_notices(workdir: Path) -> None:
    """The check catches an acknowledgement without a task, and an event with two."""
    with new_cluster(workdir, 1) as cluster:
        urls = with_reactors(cluster)
        daemon = cluster.form().wait_leader()
        beacons = Beacons(urls, 1, 10)
        beacons.start()
        beacons.join(30)
        check(beacons, daemon)
        payload = {"id": "0", "type": "load", "host": "web-0"}
        daemon.call("queue_push", queue="events", payload=payload)
        with pytest.raises(AssertionError, match="twice"):
            check(beacons, daemon)
        beacons.all[0].acknowledged.add("never sent")
        with pytest.raises(AssertionError, match="lost 1"):
            check(beacons, daemon)


@contextmanager
def acting(workdir: Path, nodes: int) -> Iterator[tuple[Cluster, list[str]]]:
    """Return nodes whose rules enqueue, write a file and log, and their URLs."""
    token_file = workdir / "token"
    token_file.touch(mode=0o600)
    token_file.write_text(f"{TOKEN[::-1]} db-*\n{TOKEN}")
    script = 'read -r event; echo "$NEFIA_NODE_ID $event" >> "$1"'.replace("$", "$$")
    rules = [
        {
            "name": "disk",
            "match": {"type": "disk.*", "data": {"used": ">= 90"}},
            "do": [
                {"action": "enqueue", "queue": "events", "payload": {"used": "${data.used}"}},
                {"action": "exec", "run": ["/bin/sh", "-c", script, "sh", str(workdir / "said")]},
                {"action": "alert"},
            ],
        }
    ]
    with new_cluster(workdir, nodes) as cluster:
        urls = with_reactors(cluster, rules=rules, token_file=str(token_file))
        yield cluster.form(), urls


def send(daemon: Daemon, *options: str, used: int = 95) -> subprocess.CompletedProcess[str]:
    data = json.dumps({"used": used})
    return daemon.cli(
        "event", "send", "--type", "disk.usage", "--host", "web-1", "--data", data, *options
    )


def outbox(daemon: Daemon) -> list[dict[str, Any]]:
    tasks: list[dict[str, Any]] = daemon.call("queue_list", queue="_reactor")["tasks"]
    return tasks


def hear_the_end(cluster: Cluster, urls: list[str]) -> None:
    """Keep a beacon connected during a leadership transfer."""
    leader = cluster.wait_leader()

    async def listen() -> None:
        url = urls[cluster.daemons.index(leader)]
        async with open_beacon(url, TrioNodeClock(), token=TOKEN) as beacon:
            leader.call("transfer_leader")
            with trio.fail_after(10), pytest.raises(ConnectionClosed) as caught:
                await beacon.get_message()
        assert caught.value.reason is not None
        assert caught.value.reason.code == 1012
        assert json.loads(caught.value.reason.reason or "").keys() == {"leader_id", "url"}

    trio.run(listen)


def test_actions_run_and_continue_on_the_next_leader(workdir: Path) -> None:
    with acting(workdir, 3) as (cluster, urls):
        hear_the_end(cluster, urls)
        first = cluster.wait_leader()
        follower = next(daemon for daemon in cluster.daemons if daemon is not first)
        sent = send(follower, "--id", "one")
        assert (sent.returncode, sent.stdout) == (0, "one\n"), sent.stderr
        assert send(first, "--id", "one").returncode == 0
        assert send(first, used=5).returncode == 0, "acknowledged, though no rule wants it"
        until(lambda: [t["state"] for t in outbox(first)] == ["done", "done"], "both are done")
        until(lambda: "event=alert rule=disk" in first.log_text, "the log has it")
        assert [task["payload"] for task in all_tasks(first)] == [{"used": 95}]

        first.kill()
        sent = send(follower, "--id", "two")
        assert sent.returncode == 0, sent.stderr
        leader = cluster.wait_leader()
        until(lambda: {t["state"] for t in outbox(leader)} == {"done"}, "all are done")
        lines = [line.partition(" ") for line in (workdir / "said").read_text().splitlines()]
        assert [node for node, _, _ in lines] == [first.node_id, leader.node_id]
        assert [json.loads(event)["id"] for _, _, event in lines] == ["one", "two"]


def test_a_deposed_leader_that_stalls_keeps_no_reactor(workdir: Path) -> None:
    """The leader freezes while its services are being stopped, for longer than the stop budget."""
    with ExitStack() as stack:
        cluster = stack.enter_context(new_cluster(workdir))
        urls = with_reactors(cluster)
        leader = cluster.form().wait_leader()
        host, port = urls[cluster.daemons.index(leader)].removeprefix("ws://").split(":")
        until(lambda: leader.status()["services"][0]["state"] == "running", "the Reactor runs")
        beacon = stack.enter_context(socket.create_connection((host, int(port)), timeout=10))
        # It never answers a close, so a stopping Reactor waits for it as long as it may.
        beacon.sendall(UPGRADE)
        assert beacon.recv(4096).startswith(b"HTTP/1.1 101")
        with ExitStack() as stopped:
            for daemon in cluster.daemons:
                if daemon is not leader:
                    stopped.enter_context(faults.freeze(daemon))
            until(lambda: not leader.status()["is_leader"], "its lease is over")
            with faults.freeze(leader):
                time.sleep(STOP_BUDGET_SECONDS * 1.5)

            def is_gone() -> bool:
                with socket.socket() as probe:
                    return probe.connect_ex((host, int(port))) == errno.ECONNREFUSED

            until(is_gone, "nobody listens where the Reactor was", seconds=5)


def test_the_output_of_event_send(workdir: Path) -> None:
    with acting(workdir, 1) as (cluster, [url]):
        daemon = cluster.wait_leader()
        wrong = send(daemon, "--id", "a\nb")
        assert wrong.returncode == 2
        assert "printable" in wrong.stderr
        assert "add --id" not in wrong.stderr, "the same id would be refused again"
        refused = send(daemon, "--url", url)
        assert refused.returncode == 6
        assert "token" in refused.stderr
        assert send(daemon, "--url", url, "--token-file", str(workdir / "token")).returncode == 0
        daemon.kill()
        gone = send(daemon, "--url", url, "--timeout", "300ms")
        assert gone.returncode == 4
        assert "Traceback" not in wrong.stderr + refused.stderr + gone.stderr


def test_sighup_reloads_rules(workdir: Path) -> None:
    with acting(workdir, 1) as (cluster, _):
        leader = cluster.wait_leader()
        config = json.loads(leader.config.read_text())
        config["services"][0]["rules"] = [
            {"name": "new", "match": {"type": "disk.*"}, "do": [{"action": "enqueue"}]}
        ]
        leader.config.write_text(json.dumps(config))
        os.kill(leader.pid, signal.SIGHUP)

        def taken_up() -> bool:
            assert send(leader, used=1).returncode == 0
            return bool(all_tasks(leader))

        until(taken_up, "an event passes the new rule", 10)
        assert {task["queue"] for task in all_tasks(leader)} == {"default"}


def test_the_beacon_of_the_manual(workdir: Path) -> None:
    """The example runs unchanged, while its Reactor is killed and returns."""
    script = workdir / "beacon.py"
    script.write_text(program("docs/guides/reactor.md", "beacon.py"))
    count = 200
    with acting(workdir, 1) as (cluster, urls):
        leader = cluster.wait_leader()
        with subprocess.Popen(
            [sys.executable, str(script), "disk.usage", "ws://127.0.0.1:1", *urls],
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=os.environ | {"REACTOR_TOKEN": TOKEN},
            text=True,
        ) as beacon:
            assert beacon.stdin is not None
            assert beacon.stderr is not None
            beacon.stdin.writelines(json.dumps({"used": 90 + n}) + "\n" for n in range(count))
            beacon.stdin.close()
            until(lambda: len(all_tasks(leader)) > count // 4, "some have come")
            leader.kill()
            leader.start()
            assert beacon.wait(60) == 0
            assert beacon.stderr.read() == ""
        cluster.wait_healthy()
        used = [task["payload"]["used"] for task in all_tasks(leader)]
        assert sorted(used) == list(range(90, 90 + count))


def test_a_webhook_receives_the_clusters_events(workdir: Path) -> None:
    """The calls are signed, from a Reactor without `listen`. The webhook hangs until the leader is
    dead."""
    hook = Receiver()
    hook.answers.clear()

    def hosts(name: str) -> set[str]:
        return {event["host"] for event, _ in hook.of_type(name)}

    with hook.listening(), new_cluster(workdir, raft=PATIENT, tls=True) as cluster:
        certified(workdir, "node-3", Recipe(usages=("serverAuth", "clientAuth"), valid=(-48, 1)))
        with_reactors(cluster, listen="", rules=[{"name": "own", "do": [hook.alert(workdir)]}])
        first = recorded_leader(cluster.form())
        first.kill()
        hook.answers.set()
        leaders = {first.node_id, cluster.wait_leader().node_id}
        until(lambda: hosts("leader_changed") >= leaders, "both leaders are heard of")
        until(lambda: hosts("certificate_expiring") == {"node-3"}, "the certificate is heard of")
        assert_no_secret_is_kept(cluster)
