"""A member whose disk has stalled is named as such, and is neither unreachable nor dead."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import WouldLoseQuorum
from nefia.diagnosis.why import degradations, explain
from nefia.node.monitors.standbys import CHECK_SECONDS, LASTING_SECONDS
from nefia.node.placement.findings import Findings
from tests.diagnosis.statuses import received
from tests.node.cluster import SETTINGS, Cluster

pytestmark = pytest.mark.release


async def stall(cluster, *names):
    for name in names:
        cluster.disks[name].stall()
    cluster.begin(cluster.leader, "queue_push", payload=1)
    await trio.sleep(2.5)


@pytest.mark.parametrize("stalled", [("n2", "n3"), ("n1", "n2", "n3")])
async def test_every_node_says_why_changes_fail(cluster, stalled):
    await stall(cluster, *stalled)
    for name in cluster.up:
        status = await cluster.ask(name, "status")
        assert (status["leader_id"], status["healthy"]) == ("n1", False)
        assert status["failure_tolerance"] < 0
        for said in (" ".join(explain(received(status))), " ".join(degradations(received(status)))):
            cause = f"changes fail, because the disk has stalled on {', '.join(stalled)}"
            assert said.count(cause) == 1
            assert not any(it in said for it in ("unreachable", "not answer", "step down"))
    for name in stalled:
        cluster.disks[name].release()
    await trio.sleep(0.5)
    assert not any(degradations(each.node.status()) for each in cluster.up.values())


async def test_a_stalled_follower_beside_a_dead_one_is_blamed_once(cluster):
    cluster.crash("n3")
    await stall(cluster, "n2")
    await trio.sleep(3)
    for name in cluster.up:
        said = " ".join(explain(received(await cluster.ask(name, "status"))))
        assert said.count("changes fail, because the disk has stalled on n2") == 1
        assert "step down" not in said


async def test_one_stalled_follower_leaves_no_standby_and_no_voter_to_spare(cluster):
    await stall(cluster, "n2")
    [said] = degradations(received(await cluster.ask("n1", "status")))
    assert said.startswith("the disk has stalled on n2, or CPU time is too short there;")
    with pytest.raises(WouldLoseQuorum):
        await cluster.ask("n1", "remove_peer", id="n3")
    await trio.sleep(LASTING_SECONDS + CHECK_SECONDS)
    status = await cluster.ask("n1", "status")
    cause = "its disk has stalled, or it lacks CPU time"
    assert f"ready to take over (n2: {cause}; n3: without n1" in status["warning"]
    last = (await cluster.ask("n1", "history"))["events"][-1]
    assert (last["kind"], last["node_id"], last["detail"]) == ("unfit", "n2", cause)


@pytest.mark.parametrize("has_stored_the_term", [True, False])
async def test_a_stalled_follower_is_not_cleaned_up(nursery, has_stored_the_term):
    cluster = Cluster(nursery, settings=evolve(SETTINGS, dead_peer_cleanup=3.0))
    await cluster.form("n1", "n2", "n3", "n4", "n5")
    await stall(cluster, "n5")
    if not has_stored_the_term:
        await cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(7)
    member = (await cluster.ask("n1", "members"))["members"][-1]
    assert (member["id"], member["state"], member["disk_stalled"]) == ("n5", "Follower", True)
    [said] = degradations(received(await cluster.ask(cluster.leader, "status")))
    assert said.startswith("the disk has stalled on n5")
    events = (await cluster.ask(cluster.leader, "history"))["events"]
    assert "unreachable" not in [each["kind"] for each in events]
    cluster.crash("n5")
    await cluster.until(lambda: "n5" not in cluster.members())


async def test_the_list_of_members_does_not_blame_a_starved_members_disk(nursery, monkeypatch):
    cluster = Cluster(nursery, settings=SETTINGS)
    await cluster.form("n1", "n2", "n3")
    await stall(cluster, "n2")
    monkeypatch.setattr(Findings, "starved", frozenset({"n2"}))
    await trio.sleep(3)
    _, starved, sound = (await cluster.ask("n1", "members"))["members"]
    assert "disk_stalled" not in starved
    assert (starved["state"], starved["lacks_cpu"]) == ("Follower", True)
    assert "lacks_cpu" not in sound
