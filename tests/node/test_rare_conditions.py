"""Monitors and refusals in situations that whole nodes reach only slowly."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from nefia.api.remarks import causes
from nefia.api.remarks.node import VirtualIpOnOtherLink
from nefia.api.remarks.public_addresses import PublicName
from nefia.api.remarks.tasks import DeadTasksDropped
from nefia.api.remarks.unfenced import UnitNotFenced
from nefia.base.clock import TrioNodeClock
from nefia.base.errors import CannotServe, PeerUnreachable
from nefia.config.push.uncopied import IMAGE
from nefia.config.schema.top_level import PeerConfig
from nefia.net.dialer import PeerRefused
from nefia.node.cluster import followers
from nefia.node.cluster.discovery import PeerProber
from nefia.node.conditions import recorder
from nefia.node.conditions.sources import Conditions
from nefia.node.monitors.config_drift import REREAD_SECONDS, DriftMonitor
from nefia.node.monitors.dead_tasks import DeadTasks
from nefia.node.monitors.state_limit import StateLimiter
from nefia.node.monitors.virtual_ip_networks import misplaced
from nefia.node.placement.member_health import Attachment
from nefia.node.placement.requests import PlacementRequests
from nefia.node.settings import FileDigest
from nefia.raft.leader_preference import Ability, Eligibility
from nefia.state import commands as c
from nefia.state.limits import MIN_STATE_LIMIT_BYTES
from tests.state.dying import at_level, run
from tests.state.state_driver import DAY_MS

CLOCK = SimpleNamespace(now=lambda: 0.0)


def dead_tasks(driver, failure=None):
    applier = SimpleNamespace(machine=driver.machine, failure=failure)
    replica = SimpleNamespace(applier=applier, cluster_ms=lambda now: driver.now_ms)
    return [*DeadTasks(replica, CLOCK).notices()]


@pytest.mark.parametrize(
    ("count", "ending"),
    [(1, "its last attempt"), (2, ", and so has 1 more"), (3, ", and so have 2 more")],
)
def test_dead_tasks_are_counted_unless_the_state_is_damaged(count, ending):
    driver = at_level()
    for _ in range(count):
        run(driver, None)
    [notice] = dead_tasks(driver)
    assert notice.fact().endswith(ending)
    assert dead_tasks(driver, failure=RuntimeError()) == []


def test_each_further_dropped_task_is_news():
    driver = at_level()
    driver.do(c.SetStateLimit(MIN_STATE_LIMIT_BYTES))
    for _ in range(30):
        run(driver, None, b"1" * 5000)
    driver.wait(3 * DAY_MS)
    driver.do(c.AdvanceTime())
    dropped = driver.machine.dead_task_keeping.dropped
    _, notice = dead_tasks(driver)
    assert notice == DeadTasksDropped(dropped)
    assert notice.has_spread(DeadTasksDropped(dropped - 1))
    assert not notice.has_spread(notice)


def test_of_the_faults_only_those_of_the_machine_can_be_ignored():
    conditions = Conditions(CLOCK, read_facts=None)
    conditions.ignored = {PublicName.code(), UnitNotFenced.code()}
    of_machine = PublicName("cluster.bind_addr", "node-1.example", "11.0.0.1").coded()
    other = UnitNotFenced("app", "run").coded()
    assert conditions._unless_ignored(of_machine).level == "ignored"
    assert conditions._unless_ignored(other).level == "fault"


@pytest.mark.parametrize(
    ("in_force", "is_new", "differs"), [(None, True, False), (None, False, True), (1, True, True)]
)
def test_a_new_cluster_may_lack_its_state_limit_for_a_moment(in_force, is_new, differs):
    monitor = SimpleNamespace(
        _configured=2,
        _in_force=in_force,
        _is_new_cluster=is_new,
        _replica=SimpleNamespace(raft=SimpleNamespace(leader_id="n1")),
    )
    assert bool(StateLimiter._drift(monitor)) == differs


@pytest.mark.parametrize(("drained", "found"), [(set(), [("ip", "n2")]), ({"n2"}, [])])
def test_a_member_on_another_link_is_a_fault_unless_it_is_drained(drained, found):
    attached = partial(Attachment, service="ip", address="192.0.2.10/24")
    reports = {
        "n1": attached(networks=("192.0.2.0/24",), is_inside=True),
        "n2": attached(networks=("10.0.0.0/24",)),
    }
    health = SimpleNamespace(
        node_id="n1",
        members=reports,
        report_of=lambda name: SimpleNamespace(attachments=[reports[name]]),
        connected=lambda: {"n2"},
        placement=SimpleNamespace(drained=drained),
    )
    assert [it for it, fault in misplaced(health) if type(fault) is VirtualIpOnOtherLink] == found


def test_the_last_node_with_a_role_is_not_told_to_use_force(monkeypatch):
    monkeypatch.setattr(followers, "eligible", lambda *_: {"n1"})
    replica = Eligibility(Ability.UNFIT, cause=causes.LacksRole("db"))
    with pytest.raises(CannotServe) as refusal:
        followers.require_other_eligible(SimpleNamespace(eligibility={"n2": replica}), 0, "n1")
    assert refusal.value.hint.startswith("first give its role or its data to another node")


async def test_a_switchover_goes_to_the_best_node_with_the_same_scripts(monkeypatch):
    async def other_scripts(peers):
        return {each: ["/srv/run.sh"] if each == "n2" else [] for each in peers}

    monkeypatch.setattr(followers, "eligible", lambda *_: {"n1", "n2", "n3", "n4"})
    priorities = {"n2": Eligibility(priority=200), "n4": Eligibility(priority=150)}
    raft = SimpleNamespace(node_id="n1", eligibility=priorities)
    requests = PlacementRequests(
        SimpleNamespace(records=SimpleNamespace(health=None)),
        SimpleNamespace(replica=SimpleNamespace(raft=raft), clock=CLOCK),
        other_scripts,
    )
    assert await requests.require_same_code() == "n4"
    assert await requests.require_same_code("n3") == "n3"
    with pytest.raises(CannotServe, match="n2 would run another version"):
        await requests.require_same_code("n2")


@pytest.mark.parametrize(("reading", "waited"), [(0.25, 0.25), (3600, REREAD_SECONDS)])
async def test_scripts_are_read_again_for_a_comparison(nursery, reading, waited):
    async def read():
        await monitor.until_files_wanted()
        with monitor.reading_files():
            await trio.sleep(reading)

    script = FileDigest("digest")
    script.is_code = True
    monitor = DriftMonitor(TrioNodeClock(), {"/srv/run.sh": script}, "", b"key")
    began = trio.current_time()
    await monitor.other_scripts_on([])
    assert trio.current_time() == began, "an embedded node has no reader to wait for"
    nursery.start_soon(read)
    await trio.sleep(1)
    await monitor.other_scripts_on([])
    assert trio.current_time() - began == pytest.approx(1 + waited)


@pytest.mark.parametrize(
    ("former", "error", "is_refused"),
    [
        ({"n2"}, PeerUnreachable, True),
        ({"n2"}, PeerRefused, False),
        (set(), PeerUnreachable, False),
    ],
)
async def test_no_new_cluster_is_made_while_a_former_member_may_run(former, error, is_refused):
    async def look(*_):
        raise error("it does not answer")

    peers = (PeerConfig(id="n2", address="n2:9700"),)
    prober = PeerProber(peers, lambda: SimpleNamespace(node_id="n1"), look, frozenset(former))
    if is_refused:
        with pytest.raises(PeerUnreachable, match="has been in a cluster with n2"):
            await prober.require_no_cluster()
    else:
        await prober.require_no_cluster()


def test_a_push_equals_only_the_services_and_the_files_that_it_copies():
    uncopied = FileDigest("b")
    uncopied.is_pushed = False
    digests = {"/copied": FileDigest("a"), "/uncopied": uncopied}
    monitor = DriftMonitor(CLOCK, digests, "", b"key")
    keys = [*digests, "services[0].run", "cluster.raft.leader_lease", f"{IMAGE}app"]
    assert [*filter(monitor._is_pushed, keys)] == ["/copied", "services[0].run"]


async def test_too_many_conditions_wait_until_others_end():
    full = SimpleNamespace(_open=SimpleNamespace(by_key=range(recorder.MAX_OPEN)))
    present = SimpleNamespace(condition=SimpleNamespace(code="tasks_dead"))
    full._record = AsyncMock()
    await recorder.ConditionRecorder._begin(full, present)
    full._record.assert_not_awaited()
