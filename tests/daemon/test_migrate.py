"""`migrate` runs once for each version that changes its service, and not again for a rollback."""

import os

import pytest
import trio

from nefia.base.errors import EXIT_REVERTED
from tests.daemon.deploying import MIGRATES, deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.tls.cluster import soon

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.slow,
]


def migrated(site):
    return [script for _, script in site.migrations]


@pytest.mark.release
async def test_only_a_push_that_changes_the_service_migrates():
    async with deployments(web=MIGRATES) as site:
        leader, standby, _ = site.members
        assert (await site.deploy(standby, "good 2", name="dns")).exit_code == 0
        assert (await site.deploy(standby, "exits 3")).exit_code == EXIT_REVERTED
        assert (await site.deploy(standby, "unmigratable 5")).exit_code == EXIT_REVERTED
        await leader.kill()
        await soon(lambda: site.serving() == {"dns": "good 2", "web": "good 1"})
        assert migrated(site) == ["good 1", "exits 3", "unmigratable 5"]


@pytest.mark.release
async def test_an_interrupted_migration_is_repeated_and_only_changed_services_wait_for_it():
    async with deployments(dns=MIGRATES) as site:
        leader, standby, _ = site.members
        assert (await site.deploy(standby, "good 2", name="jobs", requires=[])).exit_code == 0
        site.edit(standby, "jobs", "good 3")
        site.edit(standby, "dns", "good 3")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.config, standby, "push", "--yes")
            await soon(lambda: migrated(site).count("good 3") == 1)
            await leader.kill()
            await soon(lambda: migrated(site).count("good 3") == 2)
            await trio.sleep(2)
            assert site.serving() == {"web": "good 1"}
        assert site.serving() == {"dns": "good 3", "web": "good 1", "jobs": "good 3"}

        assert (await site.config(standby, "rollback", "--yes")).exit_code == 0
        assert migrated(site) == ["good 1", "good 3", "good 3"]


@pytest.mark.release
async def test_a_service_that_a_reload_has_given_the_new_code_migrates_at_the_push():
    async with deployments(web=MIGRATES) as site:
        leader = site.members[0]
        site.edit(leader, "web", "good 2")
        await leader.daemon._reload()
        await soon(lambda: site.serving().get("web") == "good 2")
        assert (await site.config(leader, "push", "--yes")).exit_code == 0
        assert migrated(site) == ["good 1", "good 2"]


@pytest.mark.release
async def test_a_rollback_to_a_version_that_has_never_migrated_does_not_skip_that():
    async with deployments(web=MIGRATES) as site:
        standby = site.members[1]
        assert (await site.deploy(standby, "unmigratable 2")).exit_code == EXIT_REVERTED
        assert (await site.config(standby, "rollback", "2", "--yes")).exit_code == EXIT_REVERTED
        assert site.serving()["web"] == "good 1"
        assert migrated(site) == ["good 1", "unmigratable 2", "unmigratable 2"]
