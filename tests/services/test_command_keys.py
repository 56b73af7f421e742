"""A real guard and real checks run a command with `directory`, `env_file` and `stop_signal`."""

import pytest

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import ServiceFailed
from nefia.config.schema.services import CommandConfig
from nefia.services.checks.health import Health
from nefia.services.guard_client.client import open_guard
from tests.services.real_guard import CLOCK, TENURE, begin
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SECRET = "Zq7Xw9Kp2Vb5"


@pytest.fixture
def shop(tmp_path):
    directory = tmp_path / "shop"
    (directory / "bin").mkdir(parents=True)
    (directory / ".env").write_text(f"PATH=bin:/usr/bin:/bin\nKEY={SECRET}\nWHO=saved\n")
    return directory


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def in_shop(shop, **keys):
    keys = {"run": ("serve",), "directory": str(shop), "env_file": str(shop / ".env")} | keys
    return CommandConfig(name="app", **keys)


@pytest.mark.release
@pytest.mark.parametrize("finishes_jobs", [False, True])
async def test_a_command_from_its_start_to_its_stop(tmp_path, shop, finishes_jobs):
    script(
        shop / "bin/serve",
        """trap 'touch stopped; exit' USR1; echo "$KEY $WHO" >new; mv new started
        while :; do sleep 0.01; done""",
    )
    config = in_shop(shop, env=(("WHO", "env"),), stop_signal="USR1", finishes_jobs=finishes_jobs)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        service = guard.service(config)
        await service.start(TENURE)
        await eventually((shop / "started").exists)
        assert (shop / "started").read_text() == f"{SECRET} env\n"

        assert await service.refresh()
        (shop / ".env").write_text("KEY='half an edit\n")
        with pytest.raises(ServiceFailed, match="mistake in line 1"):
            await service.refresh()
        (shop / ".env").write_text("KEY=another\n")
        assert not await service.refresh(), "a reload restarts it"

        await service.stop("a test")
        assert (shop / "stopped").exists()


@pytest.mark.release
async def test_a_script_whose_interpreter_is_gone_is_passed_over(tmp_path, shop):
    (shop / "bin/touch").write_text("#!/no/python\n")
    (shop / "bin/touch").chmod(0o755)
    config = in_shop(shop, run=("touch", "started"))
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await guard.service(config).start(TENURE)
        await eventually((shop / "started").exists)


@pytest.mark.release
@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"directory": "/no/shop"}, "its directory /no/shop cannot be entered: No such file"),
        ({"env_file": "/no/.env"}, "/no/.env, the env_file of app, cannot be read: No such file"),
        ({}, "serve: not found in the PATH"),
    ],
)
async def test_a_start_that_fails_says_why(tmp_path, shop, keys, said):
    config = in_shop(shop, **keys)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        with pytest.raises(ServiceFailed, match=said):
            await guard.service(config).start(TENURE)


@pytest.mark.release
async def test_checks_get_the_file_and_only_the_leaders_get_the_directory(nursery, shop):
    health = Health("node-1", TrioNodeClock())
    nursery.start_soon(health.run)
    script(shop / "bin/fails", 'echo "denied: $KEY"; exit 3')
    config = in_shop(shop, check=("fails",), can_run=("sh", "-c", 'test "$WHO" -a ! -e .env'))
    error = await health.check(config, TENURE)
    assert error.startswith("fails: exit code 3: denied: ")
    assert SECRET not in error
    assert await health.can_run(config) == ""

    (shop / ".env").write_text("half an edit")
    assert await health.check(config, TENURE) == error


WORKER = "trap 'touch finished; exit' TERM; touch started; while :; do sleep 0.01; done"
JOB = "touch started; sleep 0.5; touch finished"


@pytest.mark.release
@pytest.mark.parametrize(
    ("code", "work"),
    [("work\ntrue", WORKER), ("trap exit TERM; while :; do work; done", JOB)],
    ids=["wrapper", "loop"],
)
async def test_after_a_script_its_worker_gets_the_signal_but_not_its_job(
    tmp_path, shop, code, work
):
    script(shop / "bin/serve", code)
    script(shop / "bin/work", work)
    config = in_shop(shop, finishes_jobs=True)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        service = guard.service(config)
        await service.start(TENURE)
        await eventually((shop / "started").exists)
        await service.stop("a test")
    assert (shop / "finished").exists()
