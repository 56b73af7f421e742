"""Who waits for a service with `data` that still saves on its holder after the lease."""

from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from nefia.guard.ipc import ForbidSaving
from tests.node.data_site import NAMES, PLAIN, ROWS, SHOP, DataSite
from tests.node.simulated import at_once

SAVE_SECONDS = 20


@pytest.fixture
async def site(nursery):
    """`shop` runs on n1, which has its data."""
    with patch("trio.to_thread.run_sync", at_once):
        site = DataSite(nursery, SHOP, evolve(PLAIN, requires=()))
        await site.form(*NAMES)
        await site.accept("n1", ROWS)
        await site.until(lambda: site.running() == {"shop": "n1", "plain": "n1"}, 60)
        yield site


def begin_saving(site, name="shop"):
    """Have n1's guard say that the service saves. Return when that will end."""
    saving = site.guards["n1"].saving
    saving.update({name: (ROWS,)})

    async def end():
        await trio.sleep(SAVE_SECONDS)
        saving.update({})

    site.nursery.start_soon(end)
    return trio.current_time() + SAVE_SECONDS


@pytest.mark.parametrize("name", ["shop", "its former name"])
async def test_only_its_own_next_start_waits(site, name):
    site.crash("n1")
    await site.until(lambda: site.running() == {"plain": site.leader}, 60)
    await site.restart("n1")
    saved_at = begin_saving(site, name)
    await site.until(lambda: site.is_calm)
    await site.ask(site.leader, "transfer_leader", to="n1")

    await site.until(lambda: site.running() == {"plain": "n1"}, 5)
    await site.until(lambda: "shop" in site.running(), 60)
    assert trio.current_time() >= saved_at


async def test_a_stop_on_another_leader_waits(site):
    await site.ask("n1", "drain", id="n1", force=True)
    leader = await site.new_leader("n1")
    saved_at = begin_saving(site)
    await site.ask(leader, "service_stop", name="shop")

    assert trio.current_time() >= saved_at


async def test_a_move_compares_only_what_was_saved(site):
    await site.ask("n1", "service_stop", name="shop")
    site.copy("n1", "n2")
    saved_at = begin_saving(site)
    await site.accept("n2", ROWS)

    assert trio.current_time() >= saved_at


async def test_giving_the_data_up_forbids_its_holder_to_save(site):
    await site.accept("n2", ROWS, accept_loss=True)

    assert site.guards["n1"].asked == [ForbidSaving(0, ("shop",))]
