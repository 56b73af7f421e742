"""Real daemons send alerts to webhooks that are down or hang, and report failovers to a webhook.

    python -m tests.trials.webhooks outage --seconds 600
    python -m tests.trials.webhooks failovers --rounds 10

Each prints its figures, and fails if an alert is lost. All settings are the defaults. Signatures
are checked with the code from docs/guides/reactor.md.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import trio

from nefia.base.clock import TrioNodeClock
from nefia.services.reactor.sender import Sender
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import Daemon
from tests.manual.pages import program
from tests.processes import free_ports
from tests.trials.reactor_load import with_reactors
from tests.waiting import LIMIT_SECONDS, until

SECRET = "the-secret-that-signs-0123456789"
AUTHORIZATION = "Bearer the-secret-of-a-header"
SECRET_PATH = "/the-secret-of-a-url"
HEARD_WITHIN_SECONDS = 5.0
CATCH_UP_SECONDS = 180.0


class Receiver:
    """A webhook. It is down outside `listening`, and hangs unless `answers` is set.

    `heard` maps the id of each correctly signed event to the event and its first arrival.
    """

    def __init__(self) -> None:
        [self.port] = free_ports(1)
        self.heard: dict[str, tuple[dict[str, Any], float]] = {}
        self.answers = threading.Event()
        self.answers.set()
        documented: dict[str, Any] = {}
        exec(program("docs/guides/reactor.md", "signature.py"), documented)
        self.is_signed = documented["is_signed"]

    def alert(self, workdir: Path) -> dict[str, Any]:
        """Return the action that posts to this webhook."""
        files = {"secret_file": SECRET, "headers_file": f"Authorization: {AUTHORIZATION}"}
        for name, text in files.items():
            (workdir / name).touch(mode=0o600)
            (workdir / name).write_text(f"{text}\n")
        url = f"http://127.0.0.1:{self.port}{SECRET_PATH}"
        return {"action": "alert", "webhook": url} | {name: name for name in files}

    def of_type(self, name: str) -> list[tuple[dict[str, Any], float]]:
        return [each for each in list(self.heard.values()) if each[0]["type"] == f"nefia.{name}"]

    def take(self, headers: Any, body: bytes) -> int:
        """Handle a request, and return the HTTP status."""
        if not self.answers.is_set():
            self.answers.wait(LIMIT_SECONDS)
            return 503
        if headers["Authorization"] != AUTHORIZATION or not self.is_signed(SECRET, headers, body):
            return 401
        event = json.loads(body)["event"]
        self.heard.setdefault(event["id"], (event, time.time()))
        return 204

    @contextmanager
    def listening(self) -> Iterator[None]:
        take = self.take

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                with suppress(OSError):  # The sender has given up, or was killed.
                    body = self.rfile.read(int(self.headers["Content-Length"]))
                    self.send_response(take(self.headers, body))
                    self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", self.port), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield
            finally:
                self.answers.set()
                server.shutdown()


def spread(seconds: Sequence[float]) -> str:
    return f"{len(seconds)}, median {statistics.median(seconds):.3f} s, worst {max(seconds):.3f} s"


def assert_no_secret_is_kept(cluster: Cluster) -> None:
    for daemon in cluster.daemons:
        for path in filter(Path.is_file, (daemon.log, *daemon.state_dir.rglob("*"))):
            assert b"the-secret" not in path.read_bytes(), path


def outage(workdir: Path, seconds: float, events: int) -> str:
    """Send each event to a webhook that is down, one that hangs, a healthy one, and a command."""
    down, hung, sound = Receiver(), Receiver(), Receiver()
    hung.answers.clear()
    touch = {"action": "exec", "run": ["/bin/touch", f"{workdir}/ran-${{id}}"]}
    actions = [*(each.alert(workdir) for each in (down, hung, sound)), touch]
    with ExitStack() as stack:
        stack.enter_context(hung.listening())
        stack.enter_context(sound.listening())
        cluster = stack.enter_context(new_cluster(workdir))
        urls = with_reactors(
            cluster, rules=[{"name": "all", "match": {"type": "trial"}, "do": actions}]
        )
        cluster.form()
        sent: dict[str, float] = {}
        for name in map(str, range(events)):
            sent[name] = time.time()
            message = json.dumps({"id": name, "type": "trial", "host": "web-1"}).encode()
            trio.run(Sender(urls, TrioNodeClock()).send, message, LIMIT_SECONDS)
            time.sleep(seconds / events)
        until(lambda: len(list(workdir.glob("ran-*"))) == len(sound.heard) == events, "the sound")
        assert down.heard == hung.heard == {}
        stack.enter_context(down.listening())
        hung.answers.set()
        back = time.time()
        until(lambda: len(down.heard) == len(hung.heard) == events, "all alerts", CATCH_UP_SECONDS)
        tasks = all_tasks(cluster.wait_leader(), queue="_reactor")
        assert_no_secret_is_kept(cluster)
    ran = [(workdir / f"ran-{name}").stat().st_mtime - at for name, at in sent.items()]
    return (
        f"commands, from the event: {spread(ran)}\n"
        f"the sound webhook, likewise: {spread([sound.heard[n][1] - sent[n] for n in sent])}\n"
        f"the one that was down, once back: {spread([down.heard[n][1] - back for n in sent])}\n"
        f"the one that hung, likewise: {spread([hung.heard[n][1] - back for n in sent])}\n"
        f"most attempts of one alert: {max(task['attempt'] for task in tasks)}"
    )


def elections(leader: Daemon) -> dict[int, float]:
    """Return the time of each term's election, from the history."""
    lines = leader.call("history", consistency="local", limit=1000)["events"]
    elected = (line for line in lines if line["kind"] == "elected")
    return {line["term"]: datetime.fromisoformat(line["at"]).timestamp() for line in elected}


def kill_leader(cluster: Cluster) -> Daemon:
    """Kill the leader as soon as its election is committed."""
    leader = cluster.wait_leader()
    term = leader.status()["term"]
    until(lambda: max(elections(leader)) >= term, "the election is in the history")
    leader.kill()
    return leader


def failovers(workdir: Path, rounds: int, in_a_row: int) -> list[float]:
    """Return the seconds from each election until a Reactor without `listen` has called a webhook.

    The cluster is large enough that `in_a_row` leaders can be killed before any returns.
    """
    hook = Receiver()

    def heard() -> dict[int, float]:
        return {event["data"]["term"]: at for event, at in hook.of_type("leader_changed")}

    with hook.listening(), new_cluster(workdir, 2 * in_a_row + 1) as cluster:
        with_reactors(cluster, listen="", rules=[{"name": "own", "do": [hook.alert(workdir)]}])
        before = max(elections(cluster.form().wait_leader()))
        for _ in range(rounds):
            killed = [kill_leader(cluster) for _ in range(in_a_row)]
            until(lambda: cluster.wait_leader().status()["term"] in heard(), "the last is heard")
            for daemon in killed:
                daemon.start()
            cluster.wait_healthy()
        elected = elections(cluster.wait_leader())
        until(lambda: heard().keys() >= elected.keys(), "each failover is heard")
    delays = [heard()[term] - at for term, at in elected.items() if term > before]
    assert len(delays) >= rounds * in_a_row
    return delays


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trial", choices=("outage", "failovers"))
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--events", type=int, default=300)
    parser.add_argument("--rounds", type=int, default=10)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nefia-") as directory:
        if options.trial == "outage":
            print(outage(Path(directory), options.seconds, options.events))
        else:
            for in_a_row in (1, 3):
                workdir = Path(tempfile.mkdtemp(dir=directory))
                delays = failovers(workdir, options.rounds, in_a_row)
                print(f"failovers, {in_a_row} in a row, heard after the election: {spread(delays)}")
                assert max(delays) <= HEARD_WITHIN_SECONDS
    print(f"load average: {os.getloadavg()[1]:.1f}")


if __name__ == "__main__":
    main()
