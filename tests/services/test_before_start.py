"""A real guard runs `before_start` as a part of a command's start."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import ServiceFailed
from nefia.base.procfs import still_runs
from nefia.config.schema.services import CommandConfig
from nefia.services.guard_client.client import open_guard
from tests.services.real_guard import CLOCK, TENURE, begin, over
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def migrating(directory, script, **keys):
    return CommandConfig(
        name="app",
        before_start=("sh", "-c", script),
        run=("sh", "-c", "echo run >>steps; exec sleep 100"),
        directory=str(directory),
        **keys,
    )


@pytest.mark.release
async def test_it_precedes_each_start_with_the_directory_and_the_variables(tmp_path):
    (tmp_path / "env").write_text("A=file\n")
    keys = {"env": (("B", "env"),), "env_file": str(tmp_path / "env")}
    config = migrating(tmp_path, "sleep 0.05; echo $A-$B-$NEFIA_TERM >>steps", **keys)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        service = guard.service(config)
        for count in (1, 2):
            await service.start(TENURE)
            steps = ["file-env-1", "run"] * count
            await eventually(lambda it=steps: (tmp_path / "steps").read_text().split() == it)
            await service.stop("a test")


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "limit", "said"),
    [
        ("echo no such table; exit 3", 600, "before_start: exit code 3: no such table"),
        ("sleep 100", 0.2, "before_start took longer than its limit of 0.2 s"),
    ],
)
async def test_its_failure_fails_the_start(tmp_path, script, limit, said):
    # It outlasts `start_timeout`, which does not apply to it.
    keys = {"before_start_timeout": limit, "start_timeout": 0.01}
    config = migrating(tmp_path, f"sleep 0.05; {script}", **keys)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        with pytest.raises(ServiceFailed, match=said):
            await guard.service(config).start(TENURE)
    assert not (tmp_path / "steps").exists()


async def test_run_does_not_follow_it_once_the_data_has_gone(tmp_path):
    async def why_data_lost():
        return "the share has gone" if (tmp_path / "migrated").exists() else ""

    config = migrating(tmp_path, "touch migrated")
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        service = guard.service(config)
        with pytest.raises(ServiceFailed, match="the share has gone"):
            await service.start(evolve(TENURE, why_data_lost=why_data_lost))
        await service.stop("a test")
    assert not (tmp_path / "steps").exists()


@pytest.mark.release
async def test_it_is_fenced_with_the_tenure(tmp_path):
    config = migrating(tmp_path, "trap '' TERM; echo $$ >new; mv new pid; exec sleep 100")
    async with open_guard([config], tmp_path, CLOCK) as guard, trio.open_nursery() as nursery:
        await begin(guard)
        service = guard.service(config)

        async def start():
            with pytest.raises(ServiceFailed):
                await service.start(TENURE)

        nursery.start_soon(start)
        await eventually((tmp_path / "pid").exists)
        assert service.unready_part() == "before_start still runs"
        guard.end("the lease is lost")
        await over(guard)
        assert not still_runs(int((tmp_path / "pid").read_text()))
    assert not (tmp_path / "steps").exists()


@pytest.mark.release
async def test_a_migration_runs_alone_and_leaves_nothing(tmp_path):
    script = "sleep 100 & echo $! >pid; echo migrate $B >>steps"
    keys = {"migrate": ("sh", "-c", script), "env": (("B", "env"),)}
    config = migrating(tmp_path, "echo before >>steps", **keys)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        service = guard.service(config)
        await service.migrate(TENURE)
        assert (tmp_path / "steps").read_text() == "migrate env\n"
        assert not still_runs(int((tmp_path / "pid").read_text()))
        await service.start(TENURE)
        steps = "migrate env\nbefore\nrun\n"
        await eventually(lambda: (tmp_path / "steps").read_text() == steps)


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "limit", "said"),
    [
        ("echo no such table; exit 3", 600, "migrate: exit code 3: no such table"),
        ("sleep 100", 0.2, "migrate took longer than its limit of 0.2 s"),
    ],
)
async def test_a_migration_fails_with_its_own_name(tmp_path, script, limit, said):
    keys = {"migrate": ("sh", "-c", f"sleep 0.05; {script}"), "migrate_timeout": limit}
    config = migrating(tmp_path, "true", start_timeout=0.01, **keys)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        with pytest.raises(ServiceFailed, match=said):
            await guard.service(config).migrate(TENURE)
