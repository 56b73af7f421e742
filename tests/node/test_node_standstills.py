"""A member that answers but does not advance is no standby, and both it and the leader warn."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import CannotServe, NefiaError
from nefia.diagnosis.why import degradations, explain
from nefia.node.monitors.standbys import CHECK_SECONDS
from nefia.node.monitors.standstills import SNAPSHOT_SECONDS, STANDSTILL_SECONDS
from tests.node.standbys import LONG, NO_STANDBY, form

pytestmark = pytest.mark.slow

NOTICED = STANDSTILL_SECONDS + 2 * CHECK_SECONDS
NOT_STORING = "n2 cannot take over, because it stores no new entries"
NOT_APPLYING = "n2 cannot run the services, because it does not apply"


def check(nodes, name):
    return "\n".join(degradations(nodes.up[name].node.status()))


def refuse_entries(nodes, name, monkeypatch):
    monkeypatch.setattr(nodes.up[name].raft, "why_unsupported", lambda *_: "an invalid command")


def stop_applying(nodes, name, monkeypatch):
    monkeypatch.setattr(nodes.up[name].node.replica.applier, "apply", lambda entries: None)


@pytest.mark.release
async def test_a_member_that_refuses_an_entry_is_no_standby(nodes, nursery, monkeypatch):
    await form(nodes, nursery, witnesses=["n3"])
    refuse_entries(nodes, "n2", monkeypatch)
    await nodes.push("n1", "refused")
    await trio.sleep(NOTICED)
    assert NOT_STORING in check(nodes, "n1")
    assert NOT_STORING in check(nodes, "n2")
    with pytest.raises(CannotServe, match="n1 is the last node"):
        await nodes.ask("n1", "drain", id="n1")


@pytest.mark.release
async def test_the_warnings_last_until_it_stores_again(nodes, nursery, monkeypatch):
    await form(nodes, nursery, witnesses=["n3"])
    refuse_entries(nodes, "n2", monkeypatch)
    await nodes.push("n1", "refused")
    await trio.sleep(NOTICED + LONG)
    assert f"{NO_STANDBY} (n2: it stores no new entries" in check(nodes, "n1")
    monkeypatch.undo()
    await nodes.until(lambda: not check(nodes, "n1") and not check(nodes, "n2"), 15)


@pytest.mark.release
async def test_it_adds_nothing_to_the_failure_tolerance(nodes, nursery, monkeypatch):
    await form(nodes, nursery)
    refuse_entries(nodes, "n2", monkeypatch)
    await nodes.push("n1", "refused")
    await trio.sleep(NOTICED)
    for name in ("n1", "n2"):
        status = nodes.up[name].node.status()
        assert (status.failure_tolerance, status.healthy) == (0, False)
        assert "not all voters answer" not in check(nodes, name)
        assert "can take over" not in " ".join(explain(status))
    with pytest.raises(NefiaError, match="would stop at once"):
        await nodes.ask("n1", "remove_peer", id="n3")


@pytest.mark.release
async def test_the_warning_lasts_while_no_snapshot_installs(nodes, nursery, monkeypatch):
    nodes.settings = evolve(
        nodes.settings, snapshots=evolve(nodes.settings.snapshots, trailing_logs=0)
    )
    await form(nodes, nursery)
    nodes.crash("n2")
    await nodes.push("n1", "compacted")
    await trio.sleep(LONG)
    await nodes.up["n1"].node.snapshotter.take()
    await nodes.restart("n2")
    refuse_entries(nodes, "n2", monkeypatch)
    await nodes.until(lambda: NOT_STORING in check(nodes, "n2"), SNAPSHOT_SECONDS + NOTICED)
    for _ in range(20):
        await trio.sleep(1)
        assert NOT_STORING in check(nodes, "n1")


@pytest.mark.release
async def test_a_member_that_does_not_apply_is_unfit(nodes, nursery, monkeypatch):
    services = await form(nodes, nursery)
    stop_applying(nodes, "n2", monkeypatch)
    await nodes.push("n1", "never applied")
    await trio.sleep(NOTICED)
    assert NOT_APPLYING in check(nodes, "n1")
    assert NOT_APPLYING in check(nodes, "n2")
    assert "can take over" not in " ".join(explain(nodes.up["n2"].node.status()))
    with pytest.raises(CannotServe, match="does not apply its log"):
        await nodes.ask("n1", "transfer_leader", to="n2")
    nodes.crash("n1")
    await nodes.until(lambda: {life.node for life in services.lives.running()} == {"n3"}, 3)


@pytest.mark.release
async def test_a_slow_disk_and_a_return_from_a_long_absence_are_no_standstill(nodes, nursery):
    await form(nodes, nursery)
    nodes.disks["n2"].sync_seconds = 2.4
    nodes.crash("n3")
    for second in range(40):
        if second == 20:
            await nodes.restart("n3")
        nodes.begin("n1", "queue_push", payload="any")
        await trio.sleep(1)
        assert "stores no new entries" not in check(nodes, "n1")
        assert "does not apply" not in check(nodes, "n1")
