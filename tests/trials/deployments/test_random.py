"""Good and bad pushes and rollbacks on real daemons, while servers crash and are cut off.

* The cluster ends on a good version, or on a failed one with its fault.
* The exit code 0 means that this version serves.
* No migration runs again after its success was committed.
* A service that needs no broken one runs.

`tests/daemon/test_trials_random.py` asks the same of simulated daemons.
"""

import json
import re
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random

import pytest

from nefia.base.errors import EXIT_REVERTED
from nefia.config.files.sets import SMALL_ENTRIES
from tests.lab import faults
from tests.lab.hosts import needs_hosts
from tests.lab.services import command, virtual_ip
from tests.trials.deployments import small_service
from tests.trials.deployments.servers import PUSH_SECONDS, differences, page_for, three_servers
from tests.waiting import at_leisure

pytestmark = needs_hosts

PORTS = {"web": 8000, "api": 8001, "mail": 8002}
NEEDS = {"web": ["web"], "api": ["web", "api"], "mail": ["mail"]}
"""`api` needs `web`, since that migrates. `mail` comes last, needs neither, and never changes."""
BAD = ("exits", "errs", "dies", "hangs", "unmigratable")
FAULTS = (faults.kill, faults.power_loss, faults.partition)
SETTLE_SECONDS = 300


class Builds:
    """The builds of the three services. The page of each is its *code*, such as `web 4`."""

    def __init__(self, site, journal):
        self._directory = site.directory / "builds"
        self._live = site.machines[0].seen
        self._journal = journal
        self._number = 0
        self.bad = set()
        for name in PORTS:
            (self._directory / name).mkdir(parents=True)
            shutil.copy(small_service.__file__, self._directory / name)
        for number in range(SMALL_ENTRIES):  # So the bundles have a body.
            (self._directory / f"mail/template-{number}").write_text(str(number))

    def service(self, name, **keys):
        program = (sys.executable, "-I", "-S", self._live / name / "small_service.py")
        arguments = (PORTS[name], self._journal)
        if name != "mail":
            keys["migrate"] = command(name, *program, "migrate", *arguments)["run"]
        keys |= {"files": [f"{self._live}/{name}"], "accept_local_data": []}
        check = f"http://127.0.0.1:{PORTS[name]}/"
        return command(name, *program, "serve", *arguments, check_http=check, **keys)

    def make(self, behaviour, *names):
        """Return the options that push a new build of these services, and the code of each."""
        self._number += 1
        codes = {name: f"{name} {self._number}" for name in names}
        for name, code in codes.items():
            (self._directory / name / "version").write_text(f"{behaviour} {code}")
        if behaviour in BAD:
            self.bad.update(codes.values())
        return [f"--file={self._live}/{name}={self._directory}/{name}" for name in names], codes


@contextmanager
def disturbed(site, random):
    """Crash or cut off one server at a time, most often the leader."""
    is_over = threading.Event()

    def disturb():
        while not is_over.wait(random.uniform(8, 40)):
            server = random.choice([*site.machines, *[site.leader()] * 3])
            fault = random.choice(FAULTS)
            print(f"{time.strftime('%T')} {fault.__name__} of {server}", flush=True)
            with fault(server):
                is_over.wait(random.uniform(0, 12))

    with ThreadPoolExecutor(1) as thread:
        disturbing = thread.submit(disturb)
        try:
            yield
        finally:
            is_over.set()
    disturbing.result()


def next_page(client, name):
    """A failover may have begun since the command ended."""
    return at_leisure(lambda: page_for(client, PORTS[name]), f"{name} answers", SETTLE_SECONDS)


def codes_on(server):
    return {name: (server.disk / name / "version").read_text().split(" ", 1)[1] for name in PORTS}


def check_service(client, builds, codes):
    """Each service that needs no broken one must serve its code."""
    for name, needed in NEEDS.items():
        if builds.bad.isdisjoint(codes[each] for each in needed):
            assert next_page(client, name) == codes[name]


def run_command(site, client, builds, random):
    """Run one command, which may be interrupted. Check what its exit code has promised."""
    choice = random.random()
    codes = {}
    if choice < 0.2:
        words = ["rollback"]
    else:
        names = random.choice([["web"], ["api"], ["web", "api"]])
        options, codes = builds.make(random.choice([*BAD, *["good"] * 4]), *names)
        words = ["push", *options, *(["--no-revert"] if choice > 0.9 else [])]
    server = random.choice(site.machines)
    seconds = random.choice([random.uniform(1, 8), *[PUSH_SECONDS] * 3])
    print(f"{time.strftime('%T')} {words[0]} of {[*codes.values()]} on {server}", flush=True)
    try:
        done = server.script(*words, seconds=seconds)
    except subprocess.TimeoutExpired:
        assert seconds < PUSH_SECONDS, "the command does not end"
        return
    print(f"{time.strftime('%T')} exit code {done.returncode}: {done.stderr}", flush=True)
    assert "Traceback" not in done.stderr
    if done.returncode == EXIT_REVERTED:
        assert not any(page_for(client, PORTS[name]) == code for name, code in codes.items())
    if done.returncode == 0:
        assert builds.bad.isdisjoint(codes.values())
        assert {name: next_page(client, name) for name in codes} == codes
        if installed := re.search(r"is in force on node-(\d)", done.stdout):
            check_service(client, builds, codes_on(site.machines[int(installed[1]) - 1]))


def settled_trial(site):
    """Return the newest trial if it is over, and all servers have its version."""
    statuses = [each.ask("status") or {} for each in site.machines]
    answer = site.machines[0].ask("config_trials", consistency="linearizable", forward=True)
    trial = answer["trials"][-1] if answer else None
    if trial is None or trial["state"] == "on_trial":
        return None
    versions = {(each.get("config_version") or {}).get("node") for each in statuses}
    return trial if versions == {trial["version"]} else None


def check_the_end(site, client, builds):
    trial = at_leisure(lambda: settled_trial(site), "all trials end", SETTLE_SECONDS, pause=1)
    print(f"The cluster has ended on {trial}", flush=True)
    first, *others = site.machines
    site.cluster.wait_equal()  # A server that has just booted has yet to apply its log.
    for each in site.machines:
        has_fault = "version_failed" in json.dumps(each.status().get("faults"))
        assert has_fault == (trial["state"] == "failed")
    for name in PORTS:
        assert [differences(first.disk / name, it.disk / name) for it in others] == ["", ""]
    codes = codes_on(first)
    if trial["state"] == "good":
        assert builds.bad.isdisjoint(codes[name] for name in trial["services"])
    check_service(client, builds, codes)


def check_migrations(journal):
    """A service starts only once the success is committed, so a start shows the commit."""
    started = set()
    newest_migrated = {}
    for line in journal.read_text().splitlines():
        event, name, number = line.split()
        if event == "migrating":
            assert (name, number) not in started, f"{name} {number} has migrated again"
        elif event == "migrated":
            newest_migrated[name] = max(int(number), newest_migrated.get(name, 0))
        elif name != "mail":
            assert int(number) <= newest_migrated[name], f"{name} {number} has not migrated"
            started.add((name, number))


@pytest.mark.parametrize("offset", range(3))
def test_deployments_through_crashes_and_cuts(offset, workdir, sized, timeouts, pytestconfig):
    random = Random(pytestconfig.option.seed + offset)
    journal = workdir / "journal"
    with three_servers(timeouts) as site:
        client = site.add_host(100)
        builds = Builds(site, journal)

        def push(server, behaviour, *names, options=()):
            return server.script("push", *builds.make(behaviour, *names)[0], *options)

        services = [*map(builds.service, ("web", "api")), builds.service("mail", requires=["vip"])]
        site.machines[0].declare(virtual_ip(name="vip"), *services)
        pushed = push(site.machines[0], "good", *PORTS)
        assert pushed.returncode == 0, pushed.stderr

        with disturbed(site, Random(random.random())):
            for _ in range(sized(6, 16, 40)):
                run_command(site, client, builds, random)
                time.sleep(random.uniform(0, 5))
        check_the_end(site, client, builds)

        # Few schedules end on a failed version, so each gets one, and a failover in it.
        pushed = push(site.leader(), random.choice(BAD), "web", options=["--no-revert"])
        assert pushed.returncode == 1, pushed.stderr
        with faults.power_loss(site.leader()):
            assert next_page(client, "mail") == "mail 1"
        check_the_end(site, client, builds)

        pushed = push(random.choice(site.machines), "good", "web", "api")
        assert pushed.returncode == 0, pushed.stderr
        check_the_end(site, client, builds)
        check_migrations(journal)
