"""Kills or breaks `app` while a later service needs long to stop, on three real daemons.

That service is Celery with `finishes_jobs: true`, or a database that has no such key. Each runs as
a command, and as a unit under a real systemd.
"""

import shlex
import subprocess
import time

import pytest

from nefia.services.systemd_units import DROP_INS
from tests.lab.hosts import TOOLS, needs
from tests.lab.machines.base import Machine
from tests.lab.services import command
from tests.lab.site import Site
from tests.lab.systemd import systemd_on
from tests.trials.running_jobs import APP, waiting_switchover
from tests.waiting import at_leisure

pytestmark = [
    needs(*TOOLS, "systemctl", "systemd-run", "dbus-daemon", "flock"),
    pytest.mark.parametrize("kind", ["command", "systemd"]),
]

WAIT_SECONDS = 12
"""This is longer than the unit's own TimeoutStopSec=."""
BATCHES = 16
"""These reach systemd's limit of starts three times."""
SHOP = """
import os, subprocess
from celery import Celery

folders = {key: "broker" for key in ("data_folder_in", "data_folder_out", "control_folder")}
app = Celery(broker="filesystem://", broker_transport_options=folders)
app.conf.worker_enable_remote_control = False

@app.task
def job():
    subprocess.run("touch begun; until [ -e go ]; do sleep 0.1; done", shell=True, check=True)
    with open("done", "a") as file:
        print(os.environ["NEFIA_NODE_ID"], file=file)
"""
"""The job's shell dies of SIGTERM, so the job is done only if the signal spares it."""
DATABASE = "trap 'until [ -e $0/go ]; do sleep 0.1; done; exit' TERM; while :; do sleep 0.1; done"


class Shop:
    """A site with `app`, and after it the service `slow`, whose stop lasts until `finish`."""

    def __init__(self, site: Site, kind: str) -> None:
        self._site = site
        self._kind = kind
        self._directory = site.directory
        self._celery = ("/usr/bin/python3", "-m", "celery", f"--workdir={site.directory}", "-Ashop")

    def with_celery(self) -> Machine:
        """Return the leader, once its Celery has a job."""
        (self._directory / "shop.py").write_text(SHOP)
        (self._directory / "broker").mkdir()
        worker = (*self._celery, "worker", "--concurrency=1", "--without-mingle")
        leader = self._form(worker, "TimeoutStopSec=2\nRestart=always\n", finishes_jobs=True)
        subprocess.run([*self._celery, "call", "shop.job"], check=True, capture_output=True)
        at_leisure((self._directory / "begun").exists, "the job runs")
        return leader

    def with_database(self) -> Machine:
        script = self._directory / "database"
        script.write_text(DATABASE.replace("$0", str(self._directory)))
        return self._form(("/bin/sh", str(script)), "")

    def with_batches(self, unit_keys: str) -> Machine:
        script = self._directory / "batch"
        script.write_text(f"echo $NEFIA_NODE_ID >>{self._directory}/batches; exec sleep 1.2")
        return self._form(("/bin/sh", str(script)), unit_keys, finishes_jobs=True)

    def _form(self, run: tuple[str, ...], unit_keys: str, **keys: bool) -> Machine:
        slow = command("slow", *run)
        if self._kind == "systemd":
            slow = {
                "name": "slow",
                "kind": "systemd",
                "accept_local_data": [],
                "unit": "slow.service",
            }
            for machine in self._site.machines:
                self._install(machine, f"[Service]\nExecStart={shlex.join(run)}\n{unit_keys}")
        app = command("app", "sh", "-c", APP, self._directory, "sleep", "1000")
        self._site.form(app, slow | keys | {"stop_timeout": "10m"})
        return self._site.settle()

    def _install(self, machine: Machine, unit: str) -> None:
        units = machine.directory / "units"
        units.mkdir()
        (units / "slow.service").write_text(unit)
        machine.prefix = self._site.add(systemd_on(machine.host, units))
        machine.run("mount", "--bind", str(units), str(DROP_INS))

    def kill_app(self, leader: Machine) -> None:
        """Return once it runs again, on any node. The slow stop never ends by itself."""
        pids = self._directory / "app.pids"
        before = pids.read_text()
        began = time.monotonic()
        leader.run("sh", "-c", f"kill -KILL {before.split()[-1]}")
        at_leisure(lambda: pids.read_text() != before, "app runs again")
        print(f"app ran again after {time.monotonic() - began:.2f} s")

    def break_app(self, leader: Machine) -> None:
        (self._directory / f"{leader.node_id}.broken").touch()
        self.kill_app(leader)

    def finish(self) -> None:
        (self._directory / "go").touch()

    def done_on(self) -> list[str]:
        done = self._directory / "done"
        return done.read_text().split() if done.exists() else []

    def recorded_downtime(self, old: Machine) -> float:
        successor = self._site.serving(but=old)
        self._site.record_of_move(successor)
        return successor.status()["last_failover"]["downtime_ms"] / 1000


def shown(machine: Machine) -> list[tuple[str, int]]:
    return [(each["state"], each["failures"]) for each in machine.status()["services"]]


@pytest.fixture
def shop(workdir, kind):
    with Site(workdir) as site:
        yield Shop(site, kind)


def test_app_is_restarted_while_celery_finishes_and_the_wait_is_no_downtime(shop):
    leader = shop.with_celery()
    with waiting_switchover(leader):
        shop.kill_app(leader)
        time.sleep(WAIT_SECONDS)
        assert shown(leader) == [("running", 1), ("stopping", 0)]
        shop.finish()
    assert shop.done_on() == [leader.node_id]
    assert shop.recorded_downtime(leader) < WAIT_SECONDS / 2


def test_an_app_that_fails_for_good_moves_although_celery_has_a_job(shop):
    leader = shop.with_celery()
    with waiting_switchover(leader):
        shop.break_app(leader)
    assert [state for state, _ in shown(leader)] == ["stopped", "stopped"]
    shop.finish()
    assert shop.recorded_downtime(leader) > 0
    assert shop.done_on() == [], "the job has outlived its leader's tenure"


def test_app_is_restarted_during_an_undeclared_stop_which_is_downtime(shop):
    leader = shop.with_database()
    with waiting_switchover(leader):
        shop.kill_app(leader)
        time.sleep(WAIT_SECONDS)
        assert shown(leader) == [("running", 1), ("stopping", 0)]
        shop.finish()
    assert shop.recorded_downtime(leader) >= WAIT_SECONDS


@pytest.mark.parametrize("unit_keys", ["", "Restart=always\n"])
def test_a_worker_that_exits_after_each_batch_stays(site, kind, unit_keys):
    leader = Shop(site, kind).with_batches(unit_keys)
    batches = site.directory / "batches"
    at_leisure(lambda: batches.read_text().count("\n") > BATCHES, "it has made its batches", 120)
    assert set(batches.read_text().split()) == {leader.node_id}
    assert "slow failed" not in leader.ok("cluster", "history")
