"""Holding data is a preference among healthy nodes, and the other services still fail over."""

from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from nefia.config.schema.services import CommandConfig
from nefia.raft.leader_preference import best_first
from nefia.services.checks.health import Health
from nefia.state.cluster.placement import STRIKES, Strikes, text_of
from nefia.state.commands import Remember
from tests.node.configurations import configure
from tests.node.data_site import NAMES, PLAIN, ROWS, SHOP, DataSite
from tests.node.simulated import at_once

pytestmark = pytest.mark.slow

ON_HOLDER = {"shop": "n1", "plain": "n1"}
CHECKED = evolve(PLAIN, can_run=("true",), check_interval=0.5, can_run_failures=1)
YIELDING = evolve(PLAIN, on_failure="yield")


@pytest.fixture(autouse=True)
def _no_threads():
    with patch("trio.to_thread.run_sync", at_once):
        yield


@pytest.fixture
def failing(monkeypatch):
    """The nodes on which `can_run` fails."""
    nodes = set()

    async def can_run(health, config):
        return "it could not run" if health._node_id in nodes else ""

    monkeypatch.setattr(Health, "can_run", can_run)
    return nodes


async def pinned(nursery, *services, features=None):
    """Return a site whose services run on n1, which has the data."""
    site = DataSite(nursery, *services)
    if features:
        site.settings = evolve(site.settings, features=features)
    await site.form(*NAMES)
    await site.accept("n1", ROWS)
    await site.until(lambda: site.running() == ON_HOLDER)
    await trio.sleep(1.5)
    return site


def stub_of(site, node, name):
    [stub] = [each for each in site.guards[node].services if each.config.name == name]
    return stub


def break_service(site, node, name):
    stub = stub_of(site, node, name)
    stub.broken = "it cannot"
    stub.fail()


def has_left(site, *nodes):
    running = site.running()
    return [*running] == ["plain"] and running["plain"] not in nodes


def moves(site):
    return len(site.leaderships) - 1


@pytest.mark.release
async def test_the_others_leave_a_holder_that_fails_a_check_and_return_later(nursery, failing):
    site = await pinned(nursery, SHOP, CHECKED)
    failing.add("n1")
    await site.until(lambda: has_left(site, "n1"), 5)

    failing.clear()
    await trio.sleep(10)
    assert has_left(site, "n1")
    await site.until(lambda: site.running() == ON_HOLDER, 10)
    assert site.violations == []


@pytest.mark.release
async def test_a_check_that_fails_everywhere_leaves_the_services_on_the_holder(nursery, failing):
    site = await pinned(nursery, SHOP, CHECKED)
    failing.update(NAMES)
    await trio.sleep(4)
    assert (site.running(), moves(site)) == (ON_HOLDER, 0)


async def test_yield_leaves_the_holder(nursery):
    site = await pinned(nursery, SHOP, YIELDING)
    break_service(site, "n1", "plain")
    await site.until(lambda: has_left(site, "n1"), 5)


@pytest.mark.release
async def test_a_yielding_service_that_fails_everywhere_leaves_the_data_in_service(nursery):
    site = await pinned(nursery, SHOP, YIELDING)
    for node in ("n2", "n3"):
        stub_of(site, node, "plain").broken = "it cannot"
    break_service(site, "n1", "plain")
    await trio.sleep(5)
    assert all(stub_of(site, node, "plain").tenures for node in NAMES), "each node has tried"
    moves_so_far = moves(site)
    await trio.sleep(40)  # The others are no longer suspect by then.
    assert (site.running(), moves(site)) == ({"shop": "n1"}, moves_so_far)


@pytest.mark.release
@pytest.mark.parametrize("service", [PLAIN, YIELDING], ids=["auto", "yield"])
async def test_a_failure_moves_the_others_while_the_holder_is_away(nursery, service):
    site = await pinned(nursery, SHOP, service)
    await site.ask("n1", "drain", id="n1", force=True)
    await site.until(lambda: has_left(site, "n1"))
    first = site.leader
    break_service(site, first, "plain")
    await site.until(lambda: has_left(site, "n1", first), 5)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("services", "broken"),
    [((SHOP, PLAIN), "plain"), ((evolve(SHOP, on_failure="yield"), PLAIN), "shop")],
    ids=["auto", "the service with the data"],
)
async def test_these_failures_do_not_leave_the_holder(nursery, services, broken):
    site = await pinned(nursery, *services)
    break_service(site, "n1", broken)
    await trio.sleep(5)
    assert site.up["n1"].node.services.view(broken).failures > 3
    assert moves(site) == 0


@pytest.mark.release
async def test_a_higher_priority_does_not_take_the_services_from_their_data(nursery):
    site = await pinned(nursery, SHOP, PLAIN)
    site.up["n2"].node.member_health.update(priority=90)
    await trio.sleep(20)
    assert moves(site) == 0


@pytest.mark.release
async def test_a_flapping_holder_interrupts_the_others_once(nursery):
    site = await pinned(nursery, SHOP, PLAIN)
    for _ in range(5):
        site.isolate("n1")
        await trio.sleep(3)
        site.heal()
        await trio.sleep(4)
    assert [life.service for life in site.lives.lives].count("plain") == 2

    await site.ask(site.leader, "transfer_leader", to="n1")
    await site.until(lambda: site.running() == ON_HOLDER, 3)


async def test_a_holder_returns_at_once_from_a_drain(nursery):
    site = await pinned(nursery, SHOP, PLAIN)
    await site.ask("n1", "drain", id="n1", force=True)
    await site.until(lambda: has_left(site, "n1"))
    await site.ask(site.leader, "resume", id="n1")
    await site.until(lambda: site.running() == ON_HOLDER, 3)


async def strike_twice(site, name):
    node = site.up[site.leader].node
    strikes = Strikes(2, at_ms=node.machine.time_ms)
    await node.replica.change(Remember(STRIKES, name, text_of(strikes)))


async def with_two_strikes(nursery, *, seconds_ago):
    """After its next failure, n1 would have to prove itself for a minute or more."""
    site = await pinned(nursery, SHOP, PLAIN)
    await strike_twice(site, "n1")
    await trio.sleep(seconds_ago)
    return site


@pytest.mark.release
async def test_a_holder_returns_at_once_from_a_restart_whatever_its_earlier_strikes(nursery):
    site = await with_two_strikes(nursery, seconds_ago=16)
    await site.leave("n1")
    await site.until(lambda: has_left(site, "n1"))
    await site.restart("n1")
    await site.until(lambda: site.running() == ON_HOLDER, 5)


@pytest.mark.release
@pytest.mark.parametrize("failure", ["just before", "a crash", "while it is away"])
async def test_a_holder_that_has_failed_still_proves_itself(nursery, failure):
    site = await with_two_strikes(nursery, seconds_ago=1 if failure == "just before" else 16)
    site.crash("n1") if failure == "a crash" else await site.leave("n1")
    await site.until(lambda: has_left(site, "n1"))
    if failure == "while it is away":
        await site.up[site.leader].node.placement.records.note_strike("n1", is_suspect=False)
    await site.restart("n1")
    await trio.sleep(10)
    assert has_left(site, "n1")


async def after_a_power_cut_of_all(nursery, other):
    """The holder has many strikes, and comes up after the others have elected a leader."""
    site = await pinned(nursery, SHOP, other)
    await strike_twice(site, "n1")
    await trio.sleep(6)
    for name in NAMES:
        site.crash(name)
    await site.restart("n2")
    await site.restart("n3")
    await site.until(lambda: has_left(site, "n1"))
    await site.restart("n1")
    return site


async def test_a_holder_waits_only_15_s_while_nothing_but_hooks_run_without_it(nursery):
    site = await after_a_power_cut_of_all(nursery, PLAIN)
    await site.until(lambda: site.running() == ON_HOLDER, 20)


@pytest.mark.release
async def test_a_holder_keeps_its_back_off_while_a_command_runs_without_it(nursery):
    site = await after_a_power_cut_of_all(nursery, CommandConfig(name="plain", run=("/bin/true",)))
    await trio.sleep(20)
    assert has_left(site, "n1")

    await site.ask(site.leader, "service_stop", name="plain")
    await site.until(lambda: site.running() == {"shop": "n1"}, 5)


async def test_a_witness_knows_the_holder_although_it_has_no_services(nursery):
    site = DataSite(nursery, SHOP, PLAIN)
    site.witnesses.add("n3")
    await site.form(*NAMES)
    await site.accept("n2", ROWS)
    await site.until(lambda: site.running() == {"shop": "n2", "plain": "n2"})
    await trio.sleep(1)
    assert best_first(NAMES, site.up["n3"].raft.eligibility) == ["n2", "n1", "n3"]


async def test_the_services_return_to_a_holder_whose_configuration_differs(nursery):
    site = await pinned(nursery, SHOP, PLAIN)
    await site.ask("n1", "drain", id="n1", force=True)
    await site.until(lambda: has_left(site, "n1"))
    await configure(site, n1={"pool": "old"}, n2={"pool": "new"}, n3={"pool": "new"})
    await site.ask(site.leader, "resume", id="n1")
    await site.until(lambda: site.running() == ON_HOLDER, 5)


@pytest.mark.release
@pytest.mark.parametrize("accept_loss", [False, True], ids=["a copy", "a loss"])
async def test_the_services_follow_moved_data_at_once_whatever_the_strikes(nursery, accept_loss):
    site = await pinned(nursery, SHOP, PLAIN)
    await strike_twice(site, "n2")
    await trio.sleep(6)
    await site.up["n1"].node.placement.records.note_strike("n2", is_suspect=True)
    await site.ask("n1", "service_stop", name="shop")
    site.copy("n1", "n2")

    await site.accept("n2", ROWS, accept_loss=accept_loss)
    await site.until(lambda: site.running() == {"plain": "n2"}, 5)
    await site.ask("n2", "service_start", name="shop")

    await site.until(lambda: site.running() == {"shop": "n2", "plain": "n2"}, 5)
    assert site.violations == []


@pytest.mark.release
async def test_the_services_go_to_their_first_holder_at_once_whatever_the_strikes(nursery):
    site = DataSite(nursery, SHOP, PLAIN)
    await site.form(*NAMES)
    await strike_twice(site, "n2")
    await site.accept("n2", ROWS)
    await site.until(lambda: site.running() == {"shop": "n2", "plain": "n2"}, 5)


@pytest.mark.release
async def test_a_holder_returns_at_once_from_a_drain_during_which_the_lead_has_moved(nursery):
    site = await with_two_strikes(nursery, seconds_ago=16)
    await site.ask("n1", "drain", id="n1", force=True)
    await site.until(lambda: has_left(site, "n1"))
    first = site.leader
    await site.ask(first, "transfer_leader")
    await site.until(lambda: has_left(site, "n1", first))

    await site.ask(site.leader, "resume", id="n1")

    await site.until(lambda: site.running() == ON_HOLDER, 5)


async def test_the_other_nodes_are_fit_although_they_lack_the_data(nursery):
    site = await pinned(nursery, SHOP, PLAIN)
    members = (await site.ask("n1", "members"))["members"]
    assert [each["fitness"] for each in members] == ["fit"] * 3


@pytest.mark.release
async def test_a_service_that_is_added_after_the_removal_of_the_data_starts(nursery):
    site = await pinned(nursery, SHOP, PLAIN)
    for services in [(PLAIN,), (PLAIN, evolve(PLAIN, name="new"))]:
        for name in NAMES:
            await site.reload(name, *services)
        await trio.sleep(1)
    assert "new" in site.running()
