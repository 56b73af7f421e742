"""What a person is told while the holder of the data is away, for a patch or for its death."""

import re
from unittest.mock import patch

import pytest
import trio

from nefia.api.remarks.faults import ServiceDown
from nefia.api.remarks.node import LowDisk
from nefia.api.remarks.tasks import QueueNotServed
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.diagnosis.brief import brief, without_routine
from nefia.diagnosis.verdict import verdict_of
from nefia.node.conditions import recorder
from tests.alerts.simulated import Phone
from tests.node.conditions import changes, example, reporting, told
from tests.node.data_site import NAMES, PLAIN, ROWS, DataSite
from tests.node.simulated import at_once

pytestmark = pytest.mark.slow

DATABASE = HookConfig(name="postgresql", data=(ROWS,))
MAILER = CommandConfig(
    name="mailer",
    run=("/bin/true",),
    finishes_jobs=True,
    queues=("mails",),
    requires=("postgresql",),
)
SERVICES = (PLAIN, DATABASE, HookConfig(name="web", requires=("postgresql",)), MAILER)


@pytest.fixture(autouse=True)
def _no_threads():
    with patch("trio.to_thread.run_sync", at_once):
        yield


@pytest.fixture
async def site(nursery):
    """All services run on n1, which has the data. `site.phone` gets the alerts."""
    site = DataSite(nursery, *SERVICES)
    site.phone = Phone(site)
    await site.form(*NAMES)
    await site.accept("n1", ROWS)
    await until_all_run(site)
    await trio.sleep(2)
    return site


async def until_all_run(site):
    await site.until(lambda: [*site.running().values()] == ["n1"] * len(SERVICES), 30)


async def cut_power(site):
    site.isolate("n1")
    site.crash("n1")
    await site.new_leader("n1")


async def switch_on(site):
    site.heal()
    await site.restart("n1")
    await until_all_run(site)
    await trio.sleep(25)


@pytest.mark.release
async def test_the_holders_death_is_one_message_and_its_return_another(site):
    await cut_power(site)
    reporting(site.up[site.leader], example(QueueNotServed, "mails"))
    await trio.sleep(80)
    await switch_on(site)

    down, back = site.phone.messages()
    assert "postgresql is down" in down.title
    assert "n1 is down" in down.body
    assert "the services were down for" in back.title
    assert "n1 is back" in back.body


@pytest.mark.release
async def test_a_patch_of_the_holder_sends_nothing(site):
    await site.ask("n1", "drain", id="n1", force=True)
    await trio.sleep(5)
    await site.leave("n1")
    await trio.sleep(75)
    await site.restart("n1")
    await site.ask(site.leader, "resume", id="n1")
    await until_all_run(site)
    await trio.sleep(25)
    assert site.phone.titles() == []


@pytest.mark.release
async def test_another_service_that_fails_during_a_patch_of_the_holder_alerts(site):
    await site.ask("n1", "drain", id="n1", force=True)
    await site.until(lambda: changes(site), 20)
    failure = ServiceDown("plain", "waiting", site.leader, "exit code 1")
    reporting(site.up[site.leader], failure)
    await site.phone.first_message()
    assert site.phone.titles() == ["service plain is down"]


@pytest.mark.release
async def test_a_reboot_of_the_holder_sends_nothing(site):
    await site.leave("n1")
    await trio.sleep(75)
    await switch_on(site)
    assert site.phone.titles() == []


@pytest.mark.release
async def test_a_patch_that_keeps_the_site_down_for_long_alerts(site, monkeypatch):
    monkeypatch.setattr(recorder, "PLANNED_OUTAGE_SECONDS", 20)
    await site.ask("n1", "drain", id="n1", force=True)
    await trio.sleep(18)
    assert site.phone.titles() == []
    await site.phone.first_message()
    assert "postgresql is down" in site.phone.titles()[0]


@pytest.mark.release
async def test_a_fault_with_a_step_of_its_own_alerts_and_its_title_has_the_outage(site):
    await cut_power(site)
    await site.phone.first_message()
    site.phone.sent.clear()
    reporting(site.up[site.leader], LowDisk(1 << 20, 1 << 34))
    await site.phone.first_message()
    [message] = site.phone.messages()
    assert "clients are not fully served" in message.title
    assert "[low_disk]" in message.body


@pytest.mark.release
async def test_a_consequence_that_outlasts_the_outage_alerts(site):
    await cut_power(site)
    reporting(site.up[site.leader], example(QueueNotServed, "mails"))
    await site.phone.first_message()
    site.heal()
    await site.restart("n1")
    reporting(site.up["n1"], example(QueueNotServed, "mails"))
    await until_all_run(site)
    await trio.sleep(45)
    assert "[queue_not_served]" not in site.phone.messages()[0].body
    assert "[queue_not_served]" in site.phone.messages()[-1].body


async def test_a_drained_holder_is_no_alert_and_a_cause_is_said_once(nursery):
    """The services behind the database wait for it."""
    site = DataSite(nursery, *SERVICES)
    await site.form(*NAMES)
    await site.accept("n1", ROWS)
    await until_all_run(site)
    await site.ask("n1", "drain", id="n1", force=True)
    await site.until(lambda: changes(site), 20)
    assert told(site) == []

    status = site.up[site.leader].node.status()
    said = "\n".join(brief(without_routine(verdict_of(status)), status))
    assert re.findall(r"(?m)^  code: (\w+)$", said) == ["data_elsewhere", "standby_not_ready"]
    assert "service stop" not in said + str([each.error for each in status.services])


@pytest.mark.release
async def test_the_fault_of_a_drained_node_ends_with_its_cause(site):
    health = site.up["n2"].node.member_health
    health.update(reason="it lacks version 15 of the pushed configuration")
    await site.until(lambda: told(site) == ["+node_unfit n2"])
    await site.ask("n1", "drain", id="n2")
    await trio.sleep(5)
    assert told(site) == ["+node_unfit n2"]

    health.update(reason="")
    await site.until(lambda: told(site) == ["+node_unfit n2", "-node_unfit n2"], 10)
