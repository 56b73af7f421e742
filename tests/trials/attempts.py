"""Ends attempts of ordinary scripts in each possible way, on three machines. It needs root.

    python -m tests.trials.attempts [--docker] [--patient] [ENDING ...]

The machines have the shipped units, or with --docker the shipped container, which has no cgroups.
Each script starts work that ignores SIGTERM, and that notes the time ten times a second. The last
note of an attempt must be older than the first note of the next attempt, on whichever machine.
"""

from __future__ import annotations

import argparse
import json
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path

from attrs import frozen

from nefia.admin import SOCKET_NAME
from nefia.admin.client import AdminClient
from nefia.base.errors import NefiaError
from tests.lab.daemon import PATIENT
from tests.lab.hosts import Switch
from tests.lab.machines.docker import DockerMachine, build_image
from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import Machine
from tests.ordinary_scripts import BACKGROUND, DETACHED, IN_GROUP, SCRIPTS
from tests.trials.page_site import CONFIG, formed, healthy, parser_for
from tests.waiting import at_leisure
from tools.debian_package import ROOT

JOBS = "/var/lib/nefia-jobs"
WORK = """
trap '' TERM
exec 3<> <(:)
while [ $((notes++)) -lt "$2" ]; do
    echo "$EPOCHREALTIME" >>"$1"
    read -r -t 0.1 -u 3
done
exit 0
"""
SCRIPT = """
NOTES={jobs}/$NEFIA_TASK_ID.$NEFIA_TOKEN
grep PPid /proc/$PPID/status | cut -f2 >{jobs}/$NEFIA_TASK_QUEUE.pid
set -- {jobs}/$NEFIA_TASK_ID.*
if [ "$NEFIA_ATTEMPT" != 1 ] || [ -e "$1" ]; then exec bash {jobs}/work "$NOTES" 10; fi
WORK="bash {jobs}/work $NOTES {notes}"
{line}
until [ -s "$NOTES" ]; do sleep 0.1; done
{then}
"""
"""Only the first attempt is the subject. A later one shows when it has begun."""
ENDLESS = 3000
LEASE_SECONDS = 8
FREEZE_SECONDS = LEASE_SECONDS + 3
"""From 13 s on, the unit's watchdog may end a frozen daemon."""
QUIET_SECONDS = 2.0
"""Work that has made no note for this long is gone."""
PID_OF_DAEMON = "grep -lzx 'daemo[n]' /proc/[0-9]*/cmdline | cut -d/ -f3"


def services() -> str:
    def worker(queue: str, *options: str) -> dict[str, object]:
        run = ["nefia", "queue", "work", f"--queue={queue}", f"--concurrency={2 * len(SCRIPTS)}"]
        run += ["--raw", f"--lease={LEASE_SECONDS}s", "--retry-after=0", *options]
        run += ["--", "sh", "-c", 'eval "$(cat)"']
        return {"name": queue, "kind": "command", "run": run, "stop_timeout": "1s"}

    return f"services: {json.dumps([worker('jobs'), worker('limited', '--time-limit=6s')])}\n"


@frozen
class Node:
    """`state` and `jobs` are its directories as seen from here, and `inside` is `jobs` there."""

    run: Callable[..., object]
    state: Path
    jobs: Path
    inside: str

    def shell(self, line: str) -> None:
        self.run("sh", "-ec", line)

    def ask(self, action: str, **params: object) -> dict:
        """Return the daemon's answer, which is empty if there is none."""
        try:
            with AdminClient(self.state / SOCKET_NAME) as client:
                return client.call(action, timeout=5, **params)
        except NefiaError:
            return {}


@contextmanager
def under_units(options: argparse.Namespace) -> Iterator[list[Node]]:
    def node(machine: Machine) -> Node:
        return Node(machine.run, machine.root / "var/lib/nefia", machine.root / JOBS[1:], JOBS)

    with formed(options) as hub:
        with (hub.machines[0].root / CONFIG).open("a") as config:
            config.write(services())
        hub.type(hub.machines[0], "nefia config push --yes")
        healthy(hub)
        yield [*map(node, hub.machines)]


@contextmanager
def in_containers(options: argparse.Namespace) -> Iterator[list[Node]]:
    with scratch() as directory, ExitStack() as stack:
        image = build_image(ROOT, directory)
        switch = stack.enter_context(Switch())
        machines = {}
        for number in (1, 2, 3):
            name, address = f"node-{number}", f"10.99.0.{number}"
            connect = partial(switch.plug_in, address=f"{address}/24")
            machines[address] = stack.enter_context(DockerMachine(name, directory / name, connect))

        def start(address: str) -> Node:
            machine = machines[address]
            shutil.copy(ROOT / "compose.yaml", machine.checkout)
            shutil.copy(image, machine.checkout / "nefia.tar")
            machine.run("sh", "-ec", "docker load -i nefia.tar; rm nefia.tar; docker compose up -d")
            cluster = {"enabled": True, "node_id": machine.name, "bind_addr": f"{address}:9700"}
            cluster |= {"advertise_addr": f"{address}:9700"}
            cluster |= {"raft": PATIENT} if options.patient else {}
            config = f"cluster: {json.dumps(cluster)}\n{services()}"
            (machine.volume / "config/nefia.yaml").write_text(config)
            run = partial(machine.run, "docker", "exec", "nefia")
            machine.run("docker", "restart", "nefia")
            node = Node(run, machine.volume / "state", machine.volume / "jobs", "/data/jobs")
            at_leisure(partial(node.ask, "status"), "the daemon answers")
            if machine.name == "node-1":
                run("nefia", "cluster", "init")
            return node

        with ThreadPoolExecutor() as pool:
            nodes = [*pool.map(start, machines)]
        for address, machine in [*machines.items()][1:]:
            at_leisure(lambda: nodes[0].ask("status").get("is_leader"), "the first one leads")
            nodes[0].shell(f"nefia cluster add-peer --id {machine.name} --addr {address}:9700")
        yield nodes


class Trial:
    """Each ending returns its column of the table, by script."""

    def __init__(self, nodes: list[Node]) -> None:
        self._nodes = nodes
        for node in nodes:
            node.jobs.mkdir()
            (node.jobs / "work").write_text(WORK)

    def leader(self) -> Node:
        def serves(node: Node) -> bool:
            status = node.ask("status")
            states = {each["state"] for each in status.get("services", ())}
            return bool(status.get("is_leader")) and states == {"running"}

        at_leisure(lambda: all(each.ask("status") for each in self._nodes), "all nodes answer")
        return at_leisure(lambda: next(filter(serves, self._nodes), None), "a leader serves")

    def notes(self, task_id: str) -> list[list[float]]:
        """Return the notes of each attempt whose work has begun, in order."""
        paths = [path for node in self._nodes for path in node.jobs.glob(f"{task_id}.*")]
        return sorted(filter(None, ([*map(float, path.read_text().split())] for path in paths)))

    def begin(self, then: str = "sleep 1000", queue: str = "jobs") -> tuple[Node, dict[str, str]]:
        """Start each script, and return the leader and the tasks' ids once all work runs."""
        leader, ids = self.leader(), {}
        for name, line in SCRIPTS.items():
            ends_by_itself = then.startswith("exit") and name not in BACKGROUND
            notes = 3 if ends_by_itself else ENDLESS
            script = SCRIPT.format(jobs=leader.inside, line=line, then=then, notes=notes)
            ids[name] = leader.ask("queue_push", queue=queue, payload=script)["task"]["id"]
        at_leisure(lambda: all(map(self.notes, ids.values())), "all work runs")
        return leader, ids

    def done(self, task_id: str) -> dict:
        def finished() -> dict | None:
            answers = (node.ask("queue_get", id=task_id) for node in self._nodes)
            task = next(filter(None, answers), {}).get("task")
            return task if task and task["state"] == "done" else None

        return at_leisure(finished, f"task {task_id} is done", 120)

    def is_quiet(self, task_id: str) -> bool:
        return time.time() - self.notes(task_id)[0][-1] > QUIET_SECONDS

    def repeated(self, ids: dict[str, str]) -> dict[str, str]:
        """Return the shortest pause between two attempts."""
        for task_id in ids.values():
            self.done(task_id)
        time.sleep(QUIET_SECONDS)
        column = {}
        for name, task_id in ids.items():
            pause = min(then[0] - first[-1] for first, then in pairwise(self.notes(task_id)))
            column[name] = f"{pause:.1f} s" if pause > 0 else "OVERLAP"
        return column

    def success(self) -> dict[str, str]:
        _, ids = self.begin(then="exit 0")
        results = {name: self.done(task_id)["result"] for name, task_id in ids.items()}
        time.sleep(2 * QUIET_SECONDS)
        column = {}
        for name, result in results.items():
            said = [field for field in ("killed", "remaining") if field in result]
            expected = ["killed"] if name in IN_GROUP else ["remaining"] if name in DETACHED else []
            assert said == expected, (name, result)
            assert self.is_quiet(ids[name]) == (name not in DETACHED), name
            column[name] = "".join(said) or "done"
        self.leader().shell("nefia service restart jobs")
        # Without cgroups, the guard cannot tell which service a process without its mark is from.
        marked = [task_id for name, task_id in ids.items() if "env -i" not in name]
        at_leisure(lambda: all(map(self.is_quiet, marked)), "they end with the service")
        self.leader().shell("nefia cluster transfer-leader")
        at_leisure(lambda: all(map(self.is_quiet, ids.values())), "all end with the tenure")
        return column

    def failure(self) -> dict[str, str]:
        return self.repeated(self.begin(then="exit 3")[1])

    def time_limit(self) -> dict[str, str]:
        return self.repeated(self.begin(queue="limited")[1])

    def cancellation(self) -> dict[str, str]:
        """Each task is retried at once, before the worker can have noticed the cancellation."""
        leader, ids = self.begin()
        for task_id in ids.values():
            assert leader.ask("queue_cancel", id=task_id)
            assert leader.ask("queue_retry", id=task_id)
        return self.repeated(ids)

    def lost_lease(self) -> dict[str, str]:
        """The worker is frozen, while its idle threads wait for tasks."""
        leader, ids = self.begin()
        worker = f"$(cat {leader.inside}/jobs.pid)"
        leader.shell(f"w={worker}; kill -STOP $w; sleep {FREEZE_SECONDS}; kill -CONT $w")
        return self.repeated(ids)

    def switchover(self) -> dict[str, str]:
        leader, ids = self.begin()
        leader.shell("nefia cluster transfer-leader")
        return self.repeated(ids)

    def worker_killed(self) -> dict[str, str]:
        leader, ids = self.begin()
        leader.shell(f"kill -KILL $(cat {leader.inside}/jobs.pid)")
        return self.repeated(ids)

    def leader_frozen(self) -> dict[str, str]:
        leader, ids = self.begin()
        leader.shell(f"d=$({PID_OF_DAEMON}); kill -STOP $d; sleep {FREEZE_SECONDS}; kill -CONT $d")
        return self.repeated(ids)

    def leader_killed(self) -> dict[str, str]:
        leader, ids = self.begin()
        leader.shell(f"kill -KILL $({PID_OF_DAEMON})")
        return self.repeated(ids)


ENDINGS = (
    Trial.success,
    Trial.failure,
    Trial.time_limit,
    Trial.cancellation,
    Trial.lost_lease,
    Trial.switchover,
    Trial.worker_killed,
    Trial.leader_frozen,
    Trial.leader_killed,
)


def main() -> None:
    parser = parser_for("attempts")
    parser.add_argument("--docker", action="store_true", help="in the container")
    parser.add_argument("endings", nargs="*", help="such as time_limit; by default all")
    options = parser.parse_args()
    by_name = {each.__name__: each for each in ENDINGS}
    endings = [by_name[name] for name in options.endings] or ENDINGS
    columns = {}
    with (in_containers if options.docker else under_units)(options) as nodes:
        trial = Trial(nodes)
        for ending in endings:
            title = ending.__name__.replace("_", " ")
            columns[title] = ending(trial)
            print(f"{title}: {columns[title]}", flush=True)
    print("\nA time is the pause between the work of two attempts.\n")
    print("| script |", " | ".join(columns), "|\n|" + "---|" * (len(columns) + 1))
    for name in SCRIPTS:
        print(f"| `{name}` |", " | ".join(column[name] for column in columns.values()), "|")
    assert not any("OVERLAP" in column.values() for column in columns.values())


if __name__ == "__main__":
    main()
