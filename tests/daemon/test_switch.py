"""No service that restarts for a push reads files of two versions, and none starts on half of one.

`switching.application` checks that at each renaming and each start.
"""

import errno
import os

import pytest
import trio

from nefia.base.errors import EXIT_REVERTED, Permission
from nefia.config.files import writing
from nefia.services.switch import Switch
from tests.daemon.deploying import MIGRATES
from tests.daemon.switching import MODULES, application
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.tls.cluster import soon

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.release,
]


async def begin_push(nursery, app, member, text):
    """Return a list that gets the command's result, once the standbys have the files."""
    results = []

    async def push():
        results.append(await app.push(member, text))

    nursery.start_soon(push)
    await trio.sleep(10)
    return results


async def test_the_old_version_serves_on_its_files_until_the_jobs_have_ended():
    async with application(**MIGRATES) as (app, leader, standby), trio.open_nursery() as nursery:
        site = app.site
        dns = app.stub(leader, "dns").life
        app.begin_job(70)
        results = await begin_push(nursery, app, standby, "good 3")
        app.stub(leader, "web").fail()
        await trio.sleep(50)
        assert app.texts_on(leader) == {"good 2"}
        assert site.serving() == {"dns": "good 1", "web": "good 2", "jobs": "good 2"}
        assert site.migrations == [("web", "good 2")]
        assert leader.node.leads
        assert leader.node.member_health.own.reason == ""
        assert not any("config_drift" in site.codes(each) for each in site.members)

        await trio.sleep(35)
        [pushed] = results
        assert pushed.exit_code == 0, pushed.output
        assert "caught up" not in pushed.output
        assert site.serving() == {"dns": "good 1", "web": "good 3", "jobs": "good 3"}
        assert site.migrations == [("web", "good 2"), ("web", "good 3")]
        assert site.interruptions == 0
        assert app.stub(leader, "dns").life is dns


async def test_an_upload_that_is_stored_during_the_wait_stays():
    async with application() as (app, leader, standby), trio.open_nursery() as nursery:
        app.begin_job(20)
        results = await begin_push(nursery, app, standby, "good 3")
        upload = leader.directory / "app" / "upload.jpg"
        upload.write_text("good 3")
        await trio.sleep(35)
        assert [each.exit_code for each in results] == [0]
        assert upload.exists()


async def test_without_the_switch_the_services_read_files_of_two_versions(monkeypatch):
    async def none(*_):
        return set()

    monkeypatch.setattr(Switch, "restarting", none)
    async with application() as (app, _, standby):
        await app.push(standby, "good 3")
        assert "web of good 2 runs on" in app.site.violations
        app.site.violations.clear()


async def test_a_failover_during_the_wait_starts_the_new_version():
    async with application() as (app, leader, standby), trio.open_nursery() as nursery:
        app.begin_job(500)
        results = await begin_push(nursery, app, standby, "good 3")
        app.site.isolate(leader)
        await trio.sleep(40)
        assert app.site.serving()["web"] == "good 3"
        assert app.texts_on(leader) == {"good 3"}
        assert results[0].exit_code == 0, results[0].output


async def test_a_switchover_during_the_wait_is_not_refused_for_other_code():
    async with application() as (app, leader, standby), trio.open_nursery() as nursery:
        app.begin_job(20)
        app.site.edit(standby, "web", "another script")
        await begin_push(nursery, app, standby, "good 3")
        await leader.ask("transfer_leader", to=standby.id)
        await trio.sleep(30)
        assert standby.node.leads
        assert app.site.serving()["web"] == "good 3"


async def test_the_way_back_interrupts_the_jobs_of_the_failed_version():
    async with application() as (app, leader, standby):

        def begin_job_after_the_swap(path):
            if path.is_relative_to(leader.directory):
                app.begin_job(500)

        app.on_rename = begin_job_after_the_swap
        began = trio.current_time()
        pushed = await app.push(standby, "crashes 3")
        assert pushed.exit_code == EXIT_REVERTED, pushed.output
        assert app.site.serving()["web"] == "good 2"
        assert app.site.interruptions == 1
        assert trio.current_time() - began < 60


async def test_a_version_that_comes_during_the_wait_takes_the_place_of_the_first():
    async with application() as (app, leader, standby), trio.open_nursery() as nursery:
        app.begin_job(40)
        await begin_push(nursery, app, standby, "good 3")
        seen = []
        app.on_rename = lambda _: seen.append(app.texts_on(leader))
        pushed = await app.push(standby, "good 4")
        assert pushed.exit_code == 0, pushed.output
        assert app.site.serving()["web"] == "good 4"
        assert not any("good 3" in texts for texts in seen)
        assert app.site.interruptions == 0


async def test_a_full_disk_stops_nothing(monkeypatch):
    async with application() as (app, leader, standby), trio.open_nursery() as nursery:

        def full(change, **_):
            raise OSError(errno.ENOSPC, "No space left on device")

        before = [app.stub(leader, name).life for name in ("web", "jobs")]
        monkeypatch.setattr(writing, "_stage", full)
        app.edit(standby, "good 3")
        nursery.start_soon(app.site.config, standby, "push", "--yes")
        await trio.sleep(6)
        assert "push_not_installed" in app.site.codes(leader)
        assert [app.stub(leader, name).life for name in ("web", "jobs")] == before
        nursery.cancel_scope.cancel()


async def test_the_services_start_again_if_a_file_cannot_be_replaced():
    async with application() as (app, leader, standby), trio.open_nursery() as nursery:

        def refuse(path):
            if path == leader.directory / "app/b.py":
                raise OSError(errno.EBUSY, "Device or resource busy")

        app.on_rename = refuse
        starts = len(app.site.lives.lives)
        app.edit(standby, "good 3")
        nursery.start_soon(app.site.config, standby, "push", "--yes")
        await trio.sleep(6)
        assert app.site.serving() == {"dns": "good 1", "web": "good 2", "jobs": "good 2"}
        assert len(app.site.lives.lives) == starts + 2
        await soon(lambda: app.site.serving().get("web") == "good 3")
        assert not leader.node.leads
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("crashes", ["daemon", "writer"])
@pytest.mark.parametrize("step", range(2 * len(MODULES)))
async def test_a_crash_at_each_renaming_of_a_push_and_of_its_way_back(step, crashes, monkeypatch):
    """After that step nothing is undone, and the same daemon or the next one installs again."""
    async with application() as (app, leader, standby), trio.open_nursery() as nursery:
        site = app.site
        renamed = []

        async def restart():
            await leader.kill()
            await site.start(leader)

        def swap_until_crash(staged):
            for change in staged._changes:
                is_leaders = change.path.startswith(str(leader.directory))
                if is_leaders:
                    renamed.append(change.path)
                if is_leaders and len(renamed) == step + 1:
                    if crashes == "daemon":
                        nursery.start_soon(restart)
                    raise Permission("the writer has ended without an answer", changed="unknown")
                writing._swap(change, writing.ExitStack(), syncs=False)
            return []

        monkeypatch.setattr(writing.Staged, "swap", swap_until_crash)
        pushed = await app.push(standby, "exits 3")
        assert pushed.exit_code == EXIT_REVERTED, pushed.output
        assert len(renamed) > step
        await trio.sleep(30)
        assert site.serving() == {"dns": "good 1", "web": "good 2", "jobs": "good 2"}
        assert [app.texts_on(each) for each in site.members] == [{"good 2"}] * 3
