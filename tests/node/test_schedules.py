"""Whole nodes push a schedule's runs by their wall clocks, which the tests set."""

from types import SimpleNamespace

import pytest
import trio

from nefia.api.remarks.tasks import JobMissed, ScheduleHeldUp
from nefia.config.schema.services import CommandConfig
from nefia.net.link import REFRESH_SECONDS
from nefia.node.monitors.clock_skew import AgreedTime
from nefia.state.commands import ClaimTasks
from nefia.state.records import CANCELLED
from tests.node.conditions import told
from tests.node.schedules import at

pytestmark = pytest.mark.simulated

START = at("2027-05-01T04:28:30Z")
HOUR = 3600


@pytest.fixture
def ahead(monkeypatch):
    """By node, how many seconds its wall clock is ahead."""
    ahead = {}
    note = AgreedTime.note
    init = AgreedTime.__init__

    def utc_ms(name):
        return round(1000 * (START + trio.current_time() + ahead.get(name, 0)))

    def with_own_clock(self, raft, health, clock, _):
        init(self, raft, health, clock, lambda: utc_ms(raft.node_id))

    def with_peers_clock(self, welcome):
        note(self, SimpleNamespace(node_id=welcome.node_id, utc_ms=utc_ms(welcome.node_id)))

    monkeypatch.setattr(AgreedTime, "__init__", with_own_clock)
    monkeypatch.setattr(AgreedTime, "note", with_peers_clock)
    return ahead


@pytest.fixture
def site(ahead, quiet_cluster):
    return quiet_cluster


def configure(site, cron):
    services = [CommandConfig(name="backup", run=("true",), schedule=cron)] if cron else []
    for process in site.up.values():
        process.node.scheduler.configure(services)


def runs(site):
    tasks, _ = site.up[site.leader].machine.list_tasks("backup")
    return [int(task.key.partition("@")[2]) for task in tasks]


def shown(site, kind):
    return [*site.up[site.leader].node.status().find(kind)]


@pytest.mark.release
async def test_a_leader_whose_clock_jumps_goes_by_the_others(site, ahead):
    configure(site, "30 * * * *")
    await trio.sleep(5)
    ahead["n1"] = 5 * HOUR
    await trio.sleep_until(85)
    assert runs(site) == []
    await trio.sleep_until(95)
    assert runs(site) == [at("2027-05-01T04:30:00Z")]
    status = site.up["n1"].node.scheduler.status("backup")
    assert (status.last.due_at, status.last.outcome) == ("2027-05-01T04:30:00+00:00", "waiting")
    assert status.next_at == "2027-05-01T05:30:00+00:00"


@pytest.mark.release
async def test_two_clocks_that_disagree_alert_and_the_run_is_made_up_for(site, ahead):
    configure(site, "30 * * * *")
    await trio.sleep(5)
    site.crash("n3")
    ahead["n2"] = HOUR
    await trio.sleep_until(120)
    assert runs(site) == []
    assert [each.queue for each in shown(site, ScheduleHeldUp)] == ["backup"]
    assert "+schedule_held_up" in told(site)
    ahead["n2"] = 0
    await trio.sleep(2 * REFRESH_SECONDS)
    assert runs(site) == [at("2027-05-01T04:30:00Z")]
    assert shown(site, ScheduleHeldUp) == []


@pytest.mark.release
async def test_the_next_leader_makes_up_for_the_newest_run_and_alerts(site, ahead):
    configure(site, "30 * * * *")
    await trio.sleep(5)
    for name in [*site.up]:
        site.crash(name)
    ahead |= dict.fromkeys(("n2", "n3"), 3 * HOUR)
    for name in ("n2", "n3"):
        await site.start(name)
    configure(site, "30 * * * *")
    await trio.sleep_until(80)
    assert runs(site) == [at("2027-05-01T06:30:00Z")]
    assert [each.runs for each in shown(site, JobMissed)] == [2]
    assert "+job_missed" in told(site)

    configure(site, None)
    await trio.sleep(5)
    assert not site.up[site.leader].machine.schedules.records


async def test_a_leader_that_may_start_no_service_leaves_the_schedules_alone(site, monkeypatch):
    configure(site, "30 * * * *")
    await trio.sleep(3)
    monkeypatch.setattr("nefia.node.leader_services.LeaderServices.is_held", True)
    configure(site, None)
    await trio.sleep(3)
    assert [*site.up["n1"].machine.schedules.records] == ["backup"]


@pytest.mark.release
async def test_a_removed_schedule_is_forgotten_once_its_last_run_has_ended(site):
    configure(site, "30 4 * * *")
    await trio.sleep(100)
    leader = site.up[site.leader]
    [claimed] = await leader.node.replica.change_all(
        [ClaimTasks("w", "backup", "", 60_000, limit=1)]
    )
    assert claimed.tasks
    configure(site, None)
    await trio.sleep(5)
    index = leader.machine.applied_index
    await trio.sleep(30)
    assert leader.machine.applied_index < index + 10, "the leader asks again and again"
    assert "backup" in leader.machine.schedules.records

    await trio.sleep(60)
    assert not leader.machine.schedules.records
    assert leader.machine.last_run("backup").state is CANCELLED
