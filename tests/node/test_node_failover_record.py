"""Each failover has one record, whose downtime is what the services themselves have seen."""

import time
from itertools import count

import msgspec
import pytest
import trio
from structlog.testing import capture_logs

from nefia.api.remarks.causes import NotTold, WriteFailed
from nefia.api.status import Status
from nefia.base.errors import Overloaded
from nefia.daemon.http.metrics import Meters
from nefia.node import node
from nefia.node.outages import failovers, resignations
from nefia.node.outages.attendance import Attendance
from nefia.services.reactor.cluster_events import event_of
from nefia.state.cluster.events import shown, what_happened
from nefia.state.commands import RecordEvent
from tests.node.configurations import A, B
from tests.node.moving import history_of, run_on
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow

HEARTBEAT_SECONDS = 0.1
ROUNDING_SECONDS = 0.06


@pytest.fixture
async def services(nodes, nursery, monkeypatch):
    """No two readings of a wall clock agree to within an hour."""
    hours = count()
    monkeypatch.setattr(node, "_utc_ms", lambda: round(time.time() + next(hours) % 7 * 3600) * 1000)
    made = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "n3")
    await run_on(made, "n1")
    await trio.sleep(1.5)
    return made


async def records(services):
    await services.cluster.until(lambda: len(services.lives.running()) == 2)
    await trio.sleep(1)
    events = services.cluster.up[services.cluster.leader].machine.history_after(0)
    return [each for each in events if each.kind == "failover"]


async def only_record(services, since, *, early=0.0):
    """Check the downtime, which may begin that much before `since`, and return the rest."""
    await services.cluster.until(
        lambda: [life.begin > since for life in services.lives.running()] == [True, True]
    )
    [record] = await records(services)
    down = max(life.begin for life in services.lives.running()) - since
    error = what_happened(record).downtime_ms / 1000 - down
    assert -ROUNDING_SECONDS < error < early + ROUNDING_SECONDS
    return shown(record).detail.partition("; services down")[0]


def power_off(services, name):
    services.cluster.isolate(name)
    services.cluster.crash(name)
    services.guards[name].end_all()
    return trio.current_time()


async def test_the_first_start_is_no_failover(services):
    assert await records(services) == []


@pytest.mark.release
async def test_a_time_without_services_is_no_downtime(nodes, nursery):
    services = ServiceCluster(nodes, nursery, names=())
    await nodes.form("n1", "n2", "n3")
    for old, new in (("n1", "n2"), ("n2", "n3"), ("n3", "n1")):
        await nodes.ask(old, "transfer_leader", to=new)
        await trio.sleep(1)
    for name in ("n1", "n2", "n3"):
        await services.reload(name, A, B)
    assert await records(services) == []
    since = trio.current_time()
    await nodes.ask("n1", "transfer_leader", to="n2")
    assert await only_record(services, since) == "n1 to n2: switchover"


@pytest.mark.release
async def test_a_power_loss_shows_everywhere(services):
    with capture_logs() as logs:
        said = await only_record(services, power_off(services, "n1"), early=HEARTBEAT_SECONDS)
    leader, [record] = services.cluster.leader, await records(services)
    assert said == f"n1 to {leader}: no heartbeat"
    assert [each["summary"] for each in logs if each["event"] == "failover"] == [
        shown(record).detail
    ]
    event = event_of(record, "cluster")
    assert (event.type, event.data["from"], event.data["to"]) == ("nefia.failover", "n1", leader)
    seconds = event.data["downtime_ms"] / 1000
    assert event.data["detail"].endswith(f"; services down {seconds:.1f} s")
    status = await services.cluster.ask(services.cluster.follower(), "status")
    assert status["last_failover"]["detail"] == shown(record).detail
    metrics = Meters().exposition(msgspec.convert(status, Status)).decode()
    assert f"\nnefia_last_failover_downtime_seconds {seconds}\n" in metrics


@pytest.mark.release
@pytest.mark.parametrize("run_seconds", [0.1, 3])
async def test_a_crash_loop_is_one_downtime_unless_its_runs_last(services, run_seconds):
    crashes = []
    for _ in range(2):
        await services.cluster.until(lambda: len(services.lives.running()) == 2)
        await trio.sleep(run_seconds)
        crashes.append(trio.current_time())
        services.guards["n1"].services[1].fail()
        await trio.sleep(0.1)
    await services.cluster.ask("n1", "transfer_leader")
    await only_record(services, crashes[0] if run_seconds < 1 else crashes[-1])


@pytest.mark.release
@pytest.mark.parametrize("has_crashed_before", [False, True])
async def test_a_crash_does_not_continue_an_operators_restart(services, has_crashed_before):
    one, other = services.guards["n1"].services
    if has_crashed_before:
        other.fail()
        await trio.sleep(3)
    await services.cluster.ask("n1", "service_restart", name=one.config.name)
    await trio.sleep(1)
    since = trio.current_time()
    other.fail()
    await trio.sleep(0.1)
    await services.cluster.ask("n1", "transfer_leader")
    await only_record(services, since)


@pytest.mark.release
@pytest.mark.parametrize("leaves", [False, True])
async def test_a_switchover_counts_from_the_first_stop(services, leaves):
    services.guards["n1"].services[0].stop_seconds = 1.5
    since = trio.current_time()
    if leaves:
        await services.cluster.leave("n1")
    else:
        await services.cluster.ask("n1", "transfer_leader", reason="a new kernel")
    reason = "the daemon is stopping" if leaves else "a new kernel"
    assert await only_record(services, since) == f"n1 to n2: switchover ({reason})"


@pytest.mark.release
@pytest.mark.parametrize(
    "reason", ["the guard's lease has expired", "a disk write has stalled", "an upgrade"]
)
async def test_a_leader_that_records_no_switchover_is_asked_why(services, reason, monkeypatch):
    old = services.cluster.up["n1"]
    if "guard" in reason:
        services.guards["n1"].is_deaf = True
    elif "disk" in reason:
        services.cluster.disks["n1"].stall()
        old.node.replica.propose([(RecordEvent("note", "n1", 1, "", "", 0), "")], lambda _: None)
    else:
        propose = old.node.replica.propose

        def refuse_events(changes, settle, client):
            if isinstance(changes[0][0], RecordEvent):
                settle([(0, Overloaded("too many changes are waiting"))])
            else:
                propose(changes, settle, client)

        monkeypatch.setattr(old.node.replica, "propose", refuse_events)
        await services.cluster.ask("n1", "transfer_leader", reason=reason)
    await trio.sleep(4)
    said = await history_of(services)
    assert f"n1 resigned as leader: {reason}" in said
    assert any(f": resignation ({reason}); services down " in each for each in said)


@pytest.mark.release
async def test_a_resignation_is_recorded_although_the_node_does_not_answer(services):
    async def hang(*_):
        await trio.sleep_forever()

    old = services.cluster.up["n1"].node
    old.calls.serve(resignations.WHY_RESIGNED, hang)
    old.replica.resign(WriteFailed())
    await trio.sleep(3)
    assert f"n1 resigned as leader: {NotTold()}" in await history_of(services)


@pytest.mark.release
@pytest.mark.parametrize(
    "detail",
    [
        "switchover" * 200,
        '{"code":"resigned",'
        + '"cause":{"code":"switchover",' * 320
        + '"cause":{"code":"drained"}'
        + "}" * 321,
    ],
    ids=["sentence", "coded"],
)
async def test_a_deeply_nested_cause_does_not_end_the_successor(services, detail):
    old = services.cluster.up["n1"].node
    old.calls.serve(resignations.WHY_RESIGNED, lambda *_: resignations.Resignation(detail))
    old.replica.resign(WriteFailed())
    await trio.sleep(3)
    assert any(f"as leader: {detail[:50]}" in each for each in await history_of(services))


@pytest.mark.release
async def test_a_failing_service_counts_from_its_first_failure_over_all_attempts(services):
    for name in ("n1", "n2"):
        services.guards[name].services[0].broken = "it cannot"
    services.guards["n1"].services[0].fail()
    said = await only_record(services, trio.current_time())
    assert said == "n1 to n3: switchover (a has failed on it 3 times in a row)"


@pytest.mark.release
async def test_a_successor_that_dies_before_its_services_run_is_named_too(services):
    services.guards["n2"].services[0].start_seconds = 5.0
    since = trio.current_time()
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(0.5)
    power_off(services, "n2")
    assert (await only_record(services, since)).endswith(": switchover, then no heartbeat")


@pytest.mark.release
async def test_a_successor_that_was_partitioned_asks_the_others(services):
    await services.cluster.ask("n1", "drain", id="n3")
    await trio.sleep(0.1)
    services.cluster.cut("n1", "n2")
    await trio.sleep(3)
    await only_record(services, power_off(services, "n1"), early=HEARTBEAT_SECONDS)
    assert services.cluster.leader == "n2"


@pytest.mark.release
async def test_a_heartbeat_that_a_frozen_member_reads_late_does_not_shorten_it(services):
    services.cluster.pause("n3")
    await trio.sleep(0.3)
    services.cluster.pause("n1")
    since = trio.current_time()
    await trio.sleep(4)
    # The frozen leader's last heartbeats are still on their way.
    services.cluster.resume("n3")
    services.cluster.net.heal()
    await only_record(services, since, early=HEARTBEAT_SECONDS)


@pytest.mark.release
async def test_a_lost_quorum_is_measured_by_the_only_node_that_remembers(services):
    services.cluster.crash("n2")
    services.cluster.crash("n3")
    await trio.sleep(4)
    since = min(life.end for life in services.lives.lives)
    await services.cluster.restart("n2")
    said = await only_record(services, since)
    assert said == f"n1 to {services.cluster.leader}: leadership was lost"


@pytest.mark.release
async def test_the_record_sums_up_the_devices_of_all_tunnels(services):
    async def count(_since, _deadline):
        await trio.sleep(0.5)
        now = trio.current_time()
        return [Attendance(40, 40, now - 0.3), Attendance(8, 8, now), Attendance(1, 0, None)]

    services.cluster.up["n2"].node.services.attendance = count
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    [record] = await records(services)
    failover = what_happened(record)
    assert "; 48 of 49 devices answered within " in str(failover)
    assert failover.devices.within_ms - failover.downtime_ms == pytest.approx(500, abs=30)


@pytest.mark.release
async def test_a_lapse_while_the_devices_are_counted_keeps_the_record(services):
    async def count(_since, _deadline):
        await trio.sleep_forever()

    services.cluster.up["n2"].node.services.attendance = count
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    assert await records(services) == []
    services.cluster.isolate("n2")
    await trio.sleep(0.55)
    services.cluster.net.heal()
    [failover] = map(what_happened, await records(services))
    assert (failover.old, failover.new, failover.devices) == ("n1", "n2", None)
    assert failover.downtime_ms < 1000


@pytest.mark.release
async def test_nobody_knows_the_downtime_after_all_nodes_were_off(services):
    for name in ("n1", "n2", "n3"):
        services.cluster.crash(name)
    await trio.sleep(5)
    for name in ("n2", "n3"):
        await services.cluster.restart(name)
    [record] = await records(services)
    assert shown(record).detail.endswith("; services down for an unknown time")
    assert what_happened(record).downtime_ms is None


@pytest.mark.release
async def test_a_service_that_stays_down_does_not_suppress_the_record(services, monkeypatch):
    monkeypatch.setattr(failovers, "PATIENCE_SECONDS", 5.0)
    for name in ("n2", "n3"):
        services.guards[name].services[1].broken = "it cannot"
    power_off(services, "n1")
    await trio.sleep(12)
    services.guards[services.cluster.leader].services[1].broken = ""
    [record] = await records(services)
    assert shown(record).detail.startswith("n1 to n")
    assert ": no heartbeat; still down after " in shown(record).detail
    assert shown(record).detail.endswith(" s: b")
