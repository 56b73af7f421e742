"""A command fails if Landlock would refuse its writes to a directory of `accept_local_data`."""

from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from nefia.base.errors import ServiceFailed
from nefia.config import confinement
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.linux import landlock
from tests.node.data_site import NAMES, DataSite, Directory, Writer
from tests.node.service_stubs import StubService
from tests.node.simulated import at_once

pytestmark = pytest.mark.slow

CACHE = "/var/lib/no-such/cache"
APP = CommandConfig(name="app", run=("true",), accept_local_data=(CACHE,))


@pytest.fixture(autouse=True)
def _stand_ins(monkeypatch):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: "")
    monkeypatch.setattr(Writer, "start", StubService.start)  # No content has to move.
    with patch("trio.to_thread.run_sync", at_once):
        yield


@pytest.mark.parametrize(
    ("keys", "watched"),
    [
        ({}, [CACHE]),
        ({"accept_local_data": ("/var/cache/app",)}, []),
        ({"accept_local_data": (CACHE, f"{CACHE}/pages")}, [CACHE]),
        ({"data": ("/var/lib/no-such",)}, []),
        ({"is_in_development": True}, []),
    ],
)
def test_a_directory_that_the_program_can_replace_is_not_watched(keys, watched):
    assert confinement.directories_with_own_rule(evolve(APP, **keys)) == watched


def test_a_link_in_scratch_space_counts_as_its_target(tmp_path):
    (link := tmp_path / "cache").symlink_to(CACHE)
    app = evolve(APP, accept_local_data=(str(link),))
    assert confinement.directories_with_own_rule(app) == [str(link)]


async def running(nursery, service, *, absent=()):
    site = DataSite(nursery, service)
    site.machines["n1"].absent.update(absent)
    await site.form(*NAMES)
    await site.until(lambda: site.running() == {"app": "n1"})
    await trio.sleep(0.1)
    return site


async def starts(site):
    await trio.sleep(4)
    assert site.running() == {"app": "n1"}
    return len(site.lives.lives)


async def test_a_command_restarts_once_after_a_replacement(nursery):
    site = await running(nursery, APP)
    site.machines["n1"].local[CACHE] = Directory()
    assert await starts(site) == 2
    assert CACHE in site.up["n1"].node.services.view("app").error


@pytest.mark.release
async def test_a_command_restarts_after_its_directory_is_removed_and_after_it_appears(nursery):
    site = await running(nursery, APP)
    site.machines["n1"].absent.add(CACHE)
    assert await starts(site) == 2
    site.machines["n1"].absent.clear()
    assert await starts(site) == 3


@pytest.mark.release
async def test_the_start_may_create_the_directory(nursery):
    site = await running(nursery, APP, absent=[CACHE])
    site.guards["n1"].services[0].start_seconds = 2
    site.up["n1"].node.services.restart("app")
    await trio.sleep(1.5)
    site.machines["n1"].absent.clear()
    assert await starts(site) == 2
    assert site.up["n1"].node.services.view("app").failures == 0


@pytest.mark.release
async def test_a_service_that_is_not_confined_may_replace_it(nursery):
    site = await running(nursery, HookConfig(name="app", accept_local_data=(CACHE,)))
    site.machines["n1"].local[CACHE] = Directory()
    assert await starts(site) == 1


@pytest.mark.release
async def test_the_watch_ends_with_the_key(nursery):
    site = await running(nursery, APP)
    await site.reload("n1", evolve(APP, accept_local_data=None))
    assert await starts(site) == 2
    site.machines["n1"].absent.add(CACHE)
    assert await starts(site) == 2


@pytest.mark.release
async def test_the_command_has_time_to_save(nursery):
    site = await running(nursery, APP)
    site.guards["n1"].services[0].stop_seconds = 5
    site.machines["n1"].local[CACHE] = Directory()
    assert await starts(site) == 1
    await site.until(lambda: len(site.lives.lives) == 2)


async def test_the_watch_begins_although_the_disk_was_silent_at_the_start(nursery):
    silence = ServiceFailed("no answer")
    with patch("tests.node.data_site.directories_with_own_rule", side_effect=silence):
        site = await running(nursery, APP)
    assert await starts(site) == 1
    site.machines["n1"].local[CACHE] = Directory()
    assert await starts(site) == 2
