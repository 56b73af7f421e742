"""Ends attempts of ordinary scripts in each possible way, on three machines.

The machines have the shipped units, or the shipped container, which has no cgroups.
Each script starts work that ignores SIGTERM, and that notes the time ten times a second. The last
note of an attempt must be older than the first note of the next attempt, on whichever machine.
"""

import json
import time
from collections.abc import Iterator
from itertools import pairwise

import pytest

from tests.lab import faults
from tests.lab.machines.base import Machine
from tests.lab.machines.container import INSIDE
from tests.lab.machines.docker import DockerMachine
from tests.lab.machines.images import scratch
from tests.lab.procedures import PUSH, add_peers, append, own_config
from tests.lab.site import Site
from tests.ordinary_scripts import BACKGROUND, DAEMONS, SCRIPTS
from tests.trials import containers, docker_hub
from tests.trials.fleet_pages import formed
from tests.waiting import at_leisure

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
ON_MACHINE = "/var/lib/jobs"
IN_CONTAINER = "/data/jobs"
ENDLESS = 3000
LEASE_SECONDS = 8
FREEZE_SECONDS = LEASE_SECONDS + 3
"""From 13 s on, the unit's watchdog may end a frozen daemon."""
QUIET_SECONDS = 2.0
"""Work that has made no note for this long is gone."""


def services(directory: str) -> str:
    def worker(queue: str, *options: str) -> dict[str, object]:
        run = ["nefia", "queue", "work", f"--queue={queue}", f"--concurrency={2 * len(SCRIPTS)}"]
        run += ["--raw", f"--lease={LEASE_SECONDS}s", "--retry-after=0", *options]
        run += ["--", "sh", "-c", 'eval "$(cat)"']
        keys = {"run": run, "stop_timeout": "1s", "accept_local_data": [directory]}
        return {"name": queue, "kind": "command", **keys}

    return f"services: {json.dumps([worker('jobs'), worker('limited', '--time-limit=6s')])}\n"


class Jobs:
    """On each machine, the notes are beside the state directory. The workers call that `directory`.

    `prefix` goes before a command that is to run where the workers do.
    """

    def __init__(self, site: Site, directory: str, prefix: str = "") -> None:
        self.site = site
        self._directory = directory
        self._prefix = prefix.split()
        self._seen_from_here = [each.socket.parent.with_name("jobs") for each in site.machines]
        for each in self._seen_from_here:
            each.mkdir(exist_ok=True)  # On the leader, the workers have made it.
            (each / "work").write_text(WORK)

    def begin(self, then: str = "sleep 1000", queue: str = "jobs") -> Machine:
        """Start each script, and return the leader once all work runs."""
        for machine in self.site.machines:
            machine.wait_ready()
        leader = self.site.serving()
        self.ids = {}
        for name, line in SCRIPTS.items():
            outlives_command = DAEMONS if then == "exit 0" else BACKGROUND
            ends_by_itself = then.startswith("exit") and name not in outlives_command
            notes = 3 if ends_by_itself else ENDLESS
            script = SCRIPT.format(jobs=self._directory, line=line, then=then, notes=notes)
            self.ids[name] = leader.call("queue_push", queue=queue, payload=script)["task"]["id"]
        at_leisure(lambda: all(map(self.notes, SCRIPTS)), "all work runs")
        return leader

    def with_worker(self, leader: Machine, line: str) -> None:
        """Run a line in which `$worker` is the worker's pid."""
        leader.run(*self._prefix, "sh", "-ec", f"worker=$(cat {self._directory}/jobs.pid); {line}")

    def notes(self, name: str) -> list[list[float]]:
        """Return the notes of each attempt of a script whose work has begun, in order."""
        paths = [path for each in self._seen_from_here for path in each.glob(f"{self.ids[name]}.*")]
        return sorted(filter(None, ([*map(float, path.read_text().split())] for path in paths)))

    def done(self, name: str) -> dict:
        def finished() -> dict | None:
            answers = (each.ask("queue_get", id=self.ids[name]) for each in self.site.machines)
            task = next(filter(None, answers), {}).get("task")
            return task if task and task["state"] == "done" else None

        return at_leisure(finished, f"the task of {name} is done", 120)

    def is_quiet(self, name: str) -> bool:
        return time.time() - self.notes(name)[0][-1] > QUIET_SECONDS

    def overlapping(self) -> list[str]:
        """Wait until all scripts are done, and return those that had two attempts at once."""
        for name in SCRIPTS:
            self.done(name)
        time.sleep(QUIET_SECONDS)
        return [name for name in SCRIPTS if self._shortest_pause(name) <= 0]

    def _shortest_pause(self, name: str) -> float:
        attempts = self.notes(name)
        assert len(attempts) > 1, f"{name} was not repeated"
        return min(then[0] - first[-1] for first, then in pairwise(attempts))


def form_in_containers(site: Site, raft: dict[str, str]) -> None:
    with docker_hub.built() as image:
        docker_hub.load(image, *site.machines)
    for machine in site.machines:
        containers.start(machine)
        machine.config.write_text(own_config(machine, raft) + services(IN_CONTAINER))
        machine.type("docker restart nefia")
        machine.wait_ready()
    site.machines[0].ok("cluster", "init")
    add_peers(site)


@pytest.fixture(scope="module", params=["units", "docker"])
def jobs(request, debian, timeouts) -> Iterator[Jobs]:
    if request.param == "units":
        with formed(debian, request.getfixturevalue("image"), timeouts) as site:
            append(site.machines[0], services(ON_MACHINE))
            site.machines[0].type(PUSH)
            site.healthy()
            yield Jobs(site, ON_MACHINE)
    else:
        with scratch() as directory, Site(directory, DockerMachine) as site:
            form_in_containers(site, timeouts)
            yield Jobs(site, IN_CONTAINER, INSIDE)


def test_a_success_leaves_only_detached_work_which_ends_with_the_service(jobs: Jobs):
    jobs.begin(then="exit 0")  # The work in its process group ends soon, and is waited for.
    results = {name: jobs.done(name)["result"] for name in SCRIPTS}
    time.sleep(2 * QUIET_SECONDS)
    for name, result in results.items():
        assert name in DAEMONS or len(jobs.notes(name)[0]) == 3, name
        assert ("remaining" in result) == (name in DAEMONS), name
        assert jobs.is_quiet(name) == (name not in DAEMONS), name

    jobs.site.serving().ok("service", "restart", "jobs")
    # Without cgroups, the guard cannot tell which service a process without its mark is from.
    marked = [name for name in SCRIPTS if "env -i" not in name]
    at_leisure(lambda: all(map(jobs.is_quiet, marked)), "they end with the service")
    with faults.switchover(jobs.site.serving()):
        at_leisure(lambda: all(map(jobs.is_quiet, SCRIPTS)), "all end with the tenure")


def test_no_work_outlives_a_failure(jobs: Jobs):
    jobs.begin(then="exit 3")
    assert not jobs.overlapping()


def test_no_work_outlives_a_time_limit(jobs: Jobs):
    jobs.begin(queue="limited")
    assert not jobs.overlapping()


def test_no_work_outlives_a_cancellation(jobs: Jobs):
    """Each task is retried at once, before the worker can have noticed the cancellation."""
    leader = jobs.begin()
    for task_id in jobs.ids.values():
        leader.call("queue_cancel", id=task_id)
        leader.call("queue_retry", id=task_id)
    assert not jobs.overlapping()


def test_no_work_outlives_a_lost_lease(jobs: Jobs):
    """The worker is frozen, while its idle threads wait for tasks."""
    leader = jobs.begin()
    jobs.with_worker(leader, f"kill -STOP $worker; sleep {FREEZE_SECONDS}; kill -CONT $worker")
    assert not jobs.overlapping()


def test_no_work_outlives_a_killed_worker(jobs: Jobs):
    jobs.with_worker(jobs.begin(), "kill -KILL $worker")
    assert not jobs.overlapping()


def test_no_work_outlives_a_frozen_leader(jobs: Jobs):
    with faults.freeze(jobs.begin()):
        time.sleep(FREEZE_SECONDS)
    assert not jobs.overlapping()


@pytest.mark.parametrize("fault", [faults.switchover, faults.kill])
def test_no_work_outlives_its_leader(jobs: Jobs, fault):
    with fault(jobs.begin()):
        assert not jobs.overlapping()
