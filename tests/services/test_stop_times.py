"""Units, projects and commands with data get their own time, and a stop that kills is a fault.

tests/trials/test_stops.py shows it with Debian's Redis.
"""

import json

import pytest
import trio

from nefia.api.remarks.stops import StopFailed
from nefia.base.clock import TrioNodeClock
from nefia.config import load
from nefia.config.compose.project import Part, Project
from nefia.config.compose.stop_time import notes_on, stop_seconds
from nefia.config.queue_worker import planned_stop_seconds, undeclared_workers
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import CommandConfig
from nefia.guard.kinds import systemd
from nefia.guard.plan import Run
from nefia.node.settings import config_digests
from nefia.services.guard_client.client import open_guard
from nefia.services.guarded import failed_stops
from nefia.services.kinds import kind_of
from tests.node.simulated import at_once
from tests.services.real_guard import CLOCK, TENURE, begin, over
from tests.waiting import eventually

pytestmark = pytest.mark.slow

UNIT = {"name": "db", "kind": "systemd", "unit": "no-such", "accept_local_data": ["/var/lib/db"]}


def loaded(directory, *services):
    path = directory / "nefia.yaml"
    path.write_text(json.dumps({"services": services}))
    return load(path, state_dir=directory, environ={}, is_root=False)


def limit_of_systemctl_start(unit):
    steps = systemd.plan_of(unit, {}, ()).start
    [step] = [each for each in steps if isinstance(each, Run) and "start" in each.argv]
    return step.seconds


def test_systemd_gets_ten_minutes_and_the_check_ten_seconds(tmp_path):
    [unit] = loaded(tmp_path, UNIT).services
    assert limit_of_systemctl_start(unit) == 600
    assert kind_of(unit).before_start_seconds == 600
    assert unit.start_timeout == 10
    assert planned_stop_seconds(unit) == 600


def test_a_written_limit_applies_even_if_it_is_the_default(tmp_path):
    [unit] = loaded(tmp_path, UNIT | {"start_timeout": "10s", "stop_timeout": "10s"}).services
    assert limit_of_systemctl_start(unit) is None
    assert kind_of(unit).before_start_seconds == 0
    assert planned_stop_seconds(unit) == 10


@pytest.mark.parametrize("key", ["start_timeout", "stop_timeout"])
def test_writing_the_default_is_a_change(tmp_path, key):
    without = loaded(tmp_path, UNIT)
    written = loaded(tmp_path, UNIT | {key: "10s"})
    assert without.services != written.services
    assert config_digests(without) != config_digests(written)


@pytest.mark.parametrize(
    ("keys", "seconds"),
    [
        ({"data": ["/var/lib/db"]}, 600),
        ({"shared_data": ["/var/nas/db"]}, 600),
        ({"data": ["/var/lib/db"], "stop_timeout": "10s"}, 10),
        ({"accept_local_data": ["/var/lib/db"]}, 10),
        ({}, 10),
    ],
)
def test_a_command_whose_data_must_last_gets_ten_minutes(tmp_path, keys, seconds):
    [command] = loaded(tmp_path, {"name": "db", "kind": "command", "run": ["true"]} | keys).services
    assert planned_stop_seconds(command) == seconds


def test_a_database_with_a_long_stop_is_not_taken_for_a_worker(tmp_path):
    web = UNIT | {"name": "web", "unit": "other", "accept_local_data": []}
    config = loaded(tmp_path, UNIT | {"stop_timeout": "10m"}, web)
    assert list(undeclared_workers(config.services)) == []


@pytest.mark.parametrize(
    ("grace", "written", "seconds", "is_noted"),
    [
        ("10s", (), 60, False),
        ("3m", (), 190, False),
        ("1h", (), 600, True),
        ("3m", ("stop_timeout",), 60, True),
    ],
)
def test_a_project_gets_what_its_file_asks_for(grace, written, seconds, is_noted):
    service = ComposeConfig(name="shop", file="/srv/compose.yaml").with_own_limits(written)
    project = Project("shop", (), {"db": Part(stop_grace_period=grace)}, {})
    assert stop_seconds(service, project) == seconds
    assert planned_stop_seconds(service) >= seconds
    assert any(notes_on(service, project)) == is_noted


def stubborn(directory, **keys):
    """It ignores its signal while the file `stubborn` exists."""
    (directory / "stubborn").touch()
    script = "[ -e stubborn ] && trap '' TERM; touch ready; exec sleep 100"
    return CommandConfig(name="db", run=("sh", "-c", script), directory=str(directory), **keys)


async def start(guard, config, directory):
    (directory / "ready").unlink(missing_ok=True)
    service = guard.service(config)
    await service.start(TENURE)
    await eventually((directory / "ready").exists)
    return service


@pytest.mark.release
async def test_a_stop_that_kills_is_a_fault_for_the_next_daemon_too(tmp_path):
    config = stubborn(tmp_path, stop_timeout=0.05, data=(str(tmp_path),))
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await (await start(guard, config, tmp_path)).stop("the daemon ends")

    config = stubborn(tmp_path, data=(str(tmp_path),))
    (tmp_path / "stubborn").unlink()
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await eventually(guard.remarks)
        [fault] = guard.remarks()
        assert (fault.code(), fault.service) == ("stop_failed", "db")

        await begin(guard)
        await (await start(guard, config, tmp_path)).stop("a clean stop")
        assert guard.remarks() == []
    assert not (tmp_path / failed_stops.FILE_NAME).exists()


@pytest.mark.release
@pytest.mark.parametrize(
    "keys", [{}, {"data": ("/tmp",), "finishes_jobs": True}], ids=["no data", "a worker"]
)
async def test_no_other_kill_is_that_fault(tmp_path, keys):
    config = stubborn(tmp_path, stop_timeout=0.05, **keys)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await (await start(guard, config, tmp_path)).stop("a test")
        assert guard.remarks() == []


@pytest.mark.release
async def test_nor_is_a_lost_lease(tmp_path):
    config = stubborn(tmp_path, data=(str(tmp_path),))
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await start(guard, config, tmp_path)
        guard.end("the lease is lost")
        await over(guard)
        assert list(guard.saving.names) == ["db"]
        await guard.saving.forbid(["db"])
        assert guard.remarks() == []


async def test_the_fault_ends_by_itself(tmp_path, nursery, autojump_clock, monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    (tmp_path / failed_stops.FILE_NAME).write_text("not JSON")
    stops = failed_stops.FailedStops(tmp_path, TrioNodeClock())
    nursery.start_soon(stops.run)
    stops.add("db", "it was killed")
    await trio.sleep(failed_stops.REPORTED_SECONDS - 1)
    assert stops.remarks() == [StopFailed("db", "it was killed")]
    await trio.sleep(2)
    assert stops.remarks() == []
    assert not (tmp_path / failed_stops.FILE_NAME).exists()
