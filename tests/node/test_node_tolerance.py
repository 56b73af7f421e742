"""Whatever the status and the portal say that the services survive, they do survive."""

from random import Random

import pytest
import trio

from nefia.diagnosis.why import degradations, explain
from nefia.node.monitors import standbys
from nefia.node.monitors.takeover import Takeover
from tests.node.standbys import form, said
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


def serving(services):
    names = {life.node for life in services.lives.running()} & services.cluster.up.keys()
    return next(iter(names), None)


async def disturb(services, random):
    nodes = services.cluster
    name = random.choice(sorted(nodes.disks))
    fault = random.choice(("drain", "drain", "resume", "check", "link", "stop", "cut"))
    if fault in ("drain", "resume"):
        nodes.begin(nodes.leader or min(nodes.up), fault, id=name)
    elif fault == "check":
        services.failing[name] ^= {services.needs[0].name}
    elif fault == "link":
        services.links_down[name].set(True)
    elif fault == "cut":
        nodes.cut(*random.sample(sorted(nodes.up), 2))
    elif name not in nodes.up:
        await nodes.restart(name)
    elif len(nodes.up) > len(nodes.disks) // 2 + 1:
        nodes.crash(name)


async def is_claim_kept(services, random):
    """Kill the leader, and as many others as it says may fail."""
    nodes = services.cluster
    await trio.sleep(10)
    leader = serving(services)
    if not leader or not (tolerance := nodes.up[leader].node.status().service_tolerance):
        return True
    for name in (leader, *random.sample(sorted(nodes.up.keys() - {leader}), tolerance - 1)):
        nodes.crash(name)
    for _ in range(30):
        await trio.sleep(1)
        if serving(services):
            return True
    return False


@pytest.mark.parametrize("seed", mostly_for_release(range(60), landing=1))
async def test_the_services_survive_what_is_claimed(nodes, nursery, seed):
    random = Random(seed)
    count = random.choice((3, 3, 4, 5))
    witnesses = random.sample([f"n{each}" for each in range(2, count + 1)], random.randint(0, 1))
    services = await form(nodes, nursery, count, witnesses)
    for _ in range(random.randint(1, 4)):
        await disturb(services, random)
        await trio.sleep(random.uniform(0, 3))
    assert await is_claim_kept(services, random)


@pytest.mark.release
async def test_counting_voters_claims_too_much(nodes, nursery, monkeypatch):
    monkeypatch.setattr(Takeover, "tolerance", lambda _: 1)
    services = await form(nodes, nursery)
    for name in ("n2", "n3"):
        await nodes.ask("n1", "drain", id=name)
    assert not await is_claim_kept(services, Random(0))


@pytest.mark.release
async def test_all_nodes_count_the_standbys(nodes, nursery):
    await form(nodes, nursery, count=5)
    for name, tolerance in (("n2", 2), ("n3", 2), ("n4", 1), ("n5", 0)):
        await nodes.ask("n1", "drain", id=name)
        await trio.sleep(1)
        assert {each.node.status().service_tolerance for each in nodes.up.values()} == {tolerance}
    assert "the services survive no failure" in " ".join(explain(nodes.up["n1"].node.status()))


@pytest.mark.release
async def test_a_forgotten_drain_alerts_but_passes_the_check(nodes, nursery, monkeypatch):
    monkeypatch.setattr(standbys, "MAINTENANCE_SECONDS", 20)
    await form(nodes, nursery, witnesses=["n3"])
    await nodes.ask("n1", "drain", id="n2")
    await trio.sleep(15)
    assert "for a day" not in said(nodes, "notices")
    await trio.sleep(15)
    [condition] = (await nodes.ask("n1", "conditions"))["conditions"]
    assert (condition["code"], condition["data"]) == ("drain_forgotten", {"nodes": ["n2"]})
    assert not list(degradations(nodes.up["n1"].node.status()))


@pytest.mark.release
async def test_a_restart_of_the_leader_does_not_forgive_a_drain(nodes, nursery, monkeypatch):
    monkeypatch.setattr(standbys, "MAINTENANCE_SECONDS", 20)
    await form(nodes, nursery, witnesses=["n3"])
    await nodes.ask("n1", "drain", id="n2")
    await trio.sleep(25)
    await nodes.restart("n1")
    await trio.sleep(10)
    assert nodes.leader == "n1"
    assert "for a day" in said(nodes, "notices")
