"""A node that installs a version is not eligible yet, but it has not failed."""

from contextlib import suppress

import pytest
import trio

from nefia.base.errors import OutcomeUnknown
from nefia.services.checks import eligibility
from tests.config.pushed_files import open_directory  # noqa: F401
from tests.node.conditions import told
from tests.node.push.machines import machines as machines
from tests.node.push.machines import three as three

pytestmark = pytest.mark.slow


def fitness(site, name):
    return site.up[site.leader].raft.eligibility[name].ability.name.lower()


def struck(site):
    return sorted(site.up[site.leader].node.member_health.placement.strikes)


def problems(site):
    """Return the codes of the faults and warnings that any node's status shows."""
    statuses = [each.node.status() for each in site.up.values()]
    shown = [each for status in statuses for each in (*status.faults, *status.remarks)]
    return {each.code for each in shown if each.level in ("fault", "warning")}


def begin_push(site, nursery, **load_seconds):
    for name, seconds in load_seconds.items():
        site.daemons[name].load_seconds = seconds

    async def push():
        with suppress(OutcomeUnknown):  # A test crashes the node that pushes.
            await site.push_script("n1", "second")

    nursery.start_soon(push)


async def test_standbys_that_install_slowly_get_no_strike_and_no_alert(three, nursery):
    begin_push(three, nursery, n2=22, n3=22)
    await trio.sleep(20)
    assert [fitness(three, name) for name in ("n2", "n3")] == ["unfit", "unfit"]
    assert problems(three) == set()

    await three.until(lambda: fitness(three, "n2") == fitness(three, "n3") == "fit", 5)
    assert struck(three) == []
    assert told(three) == []


@pytest.mark.release
async def test_an_installation_that_ends_in_an_error_is_a_failure(three, nursery):
    begin_push(three, nursery, n2=8)
    await three.until(lambda: fitness(three, "n2") == "unfit")
    three.daemons["n2"].is_valid = False

    await three.until(lambda: "+node_unfit n2" in told(three), 10)
    await three.until(lambda: struck(three) == ["n2"], 2)


@pytest.mark.release
async def test_an_installation_that_never_ends_is_a_failure(three, nursery, monkeypatch):
    monkeypatch.setattr(eligibility, "CATCH_UP_SECONDS", 8)
    begin_push(three, nursery, n2=1000)

    await three.until(lambda: "+node_unfit n2" in told(three), 15)
    await three.until(lambda: struck(three) == ["n2"], 2)


@pytest.mark.release
async def test_a_standby_that_installs_takes_over_once_it_has_the_version(three, nursery):
    begin_push(three, nursery, n2=15, n3=15)
    await three.until(lambda: fitness(three, "n2") == "unfit")
    three.crash("n1")

    await three.until(lambda: three.starts[-1][0] != "n1", 20)
    assert three.starts[-1][1] == "second"
    assert struck(three) == ["n1"]


@pytest.mark.release
async def test_a_leader_that_installs_too_slowly_makes_way_without_a_strike(three, nursery):
    begin_push(three, nursery, n1=100)
    await three.until(lambda: three.starts[-1][0] != "n1", 60)
    assert struck(three) == []
