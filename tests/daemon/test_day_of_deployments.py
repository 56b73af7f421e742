"""What somebody on call is told on a day of deployments and patches.

The daemons, the commands and the alerts are real. The guard and the sender's process are stubs.
"""

import os
from types import SimpleNamespace

import pytest
import trio

from nefia.alerts import delivery
from nefia.base.errors import EXIT_REVERTED
from nefia.config.schema.keys import values_of
from tests.daemon.deploying import MIGRATES, deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.trials.transcripts import Transcript

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.release,
]

QUIET_SECONDS = 45
"""By then a message about anything before would have come."""
REBOOT_SECONDS = 60


@pytest.fixture(autouse=True)
def _same_paths(monkeypatch):
    """These nodes share a machine, so each has its scripts elsewhere. That is no drift."""

    def without_run(*arguments):
        return [(key, value) for key, value in values_of(*arguments) if not key.endswith(".run")]

    monkeypatch.setattr("nefia.node.settings.values_of", without_run)


@pytest.fixture
def chat(monkeypatch):
    chat = SimpleNamespace(posts=[])

    class Delivery:
        def __init__(self, url, message, reached):
            self._message = message.inert()

        def run(self):
            chat.posts.append(f"{self._message.title}\n{self._message.body}")
            return delivery.Receipt(service="Mattermost", reached=("room",))

        def kill(self):
            pass

    monkeypatch.setattr("nefia.alerts.channels.Delivery", Delivery)
    return chat


async def succeeds(command):
    result = await command
    assert result.exit_code == 0, result.output


async def note_outcome(day, site, *titles):
    await trio.sleep(QUIET_SECONDS)
    leader = await site.leader()
    day.note("nefia status on the leader", (await site.command(leader, "status")).stderr)
    day.alerts(*titles)


async def patch(site, member, operator):
    await succeeds(site.command(operator, "cluster", "drain", member.id))
    await member.kill()
    await trio.sleep(REBOOT_SECONDS)
    await site.start(member)
    await succeeds(site.command(operator, "cluster", "resume", member.id))


async def test_only_the_version_that_fails_sends_a_message(chat):
    async with deployments(web=MIGRATES, mailer={"requires": ["web"]}) as site:
        first, second, third = site.members
        url = "mmost://127.0.0.1/hook"
        await succeeds(site.command(first, "alerts", "add", url, "--cluster", "office"))
        day = Transcript(chat)

        day.step("a version with a migration of 30 s is deployed")
        site.migrate_seconds = 30
        await succeeds(site.deploy(first, "good 2"))
        day.step("a version that needs 8 s to start is deployed")
        site.migrate_seconds = 0
        await succeeds(site.deploy(first, "slow 3"))
        day.step("it is rolled back")
        await succeeds(site.config(first, "rollback", "--yes"))
        await note_outcome(day, site)

        day.step("node-2 is drained, rebooted and resumed")
        await patch(site, second, operator=third)
        await trio.sleep(10)
        day.step("the same for node-1, which leads")
        await patch(site, first, operator=third)
        await note_outcome(day, site)

        day.step("a version that does not start is deployed, and nefia takes it back")
        assert (await site.deploy(first, "exits 5")).exit_code == EXIT_REVERTED
        title = "version 6 of the configuration has failed, and was rolled back"
        await note_outcome(day, site, title)
        day.compare("deployments")
