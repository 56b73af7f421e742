"""A service with `data` or `shared_data` starts only on what it has last written."""

from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from unittest.mock import AsyncMock, patch

import pytest
import trio
from attrs import evolve

from nefia.api.remarks import causes
from nefia.api.remarks.data import DataUndeclared
from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.config.data_places import Place
from nefia.config.schema.services import CommandConfig
from nefia.state.restore import encode_step, steps
from tests.node.data_site import (
    DIGEST_SECONDS,
    FILES,
    NAMES,
    NEW_ROWS,
    PLAIN,
    ROWS,
    SHOP,
    SHOPS,
    UPLOADS,
    DataSite,
    Directory,
    Writer,
    refusal,
)
from tests.node.simulated import at_once, run_seed
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_threads():
    with patch("trio.to_thread.run_sync", at_once):
        yield


async def formed(nursery, *services):
    site = DataSite(nursery, *services)
    await site.form(*NAMES)
    return site


async def holds(site, running, seconds=5):
    """Wait until exactly these services run on these nodes, and see that it stays so."""
    await site.until(lambda: site.running() == running, 60)
    await trio.sleep(seconds)
    assert site.running() == running
    assert site.violations == []


@pytest.fixture
async def pinned(nursery):
    """`shop` runs on n1, which has its data."""
    site = await formed(nursery, SHOP, PLAIN)
    await site.accept("n1", ROWS)
    await holds(site, {"shop": "n1", "plain": "n1"}, seconds=2)
    return site


@pytest.fixture
async def shared(nursery):
    site = await formed(nursery, FILES)
    await site.accept("n1", UPLOADS)
    await holds(site, {"files": "n1"}, seconds=2)
    return site


# Data on one machine.


@pytest.mark.release
async def test_a_new_service_waits_for_accept_and_the_lead_goes_to_its_holder(nursery):
    site = await formed(nursery, SHOP, PLAIN)
    await holds(site, {"plain": "n1"}, seconds=1)
    assert "data_not_accepted" in site.codes("n1")

    await site.accept("n3", ROWS)
    await holds(site, {"shop": "n3", "plain": "n3"})
    for name in NAMES:
        assert site.up[name].node.status().faults == []
        assert site.codes(name) == {"data_pinned"}


async def test_only_the_other_services_fail_over_and_the_lead_returns(pinned):
    pinned.copy("n1", "n2", with_token=True)
    pinned.copy("n1", "n3", with_token=True)
    await trio.sleep(1)
    pinned.crash("n1")
    leader = await pinned.new_leader("n1")
    await holds(pinned, {"plain": leader})
    assert "data_elsewhere" in pinned.codes(leader)
    assert "waits for n1" in pinned.up[leader].node.services.view("shop").error

    await pinned.restart("n1")
    await holds(pinned, {"shop": "n1", "plain": "n1"})


async def test_a_switchover_and_a_drain_are_refused(pinned):
    for params in ({}, {"to": "n2"}, {"to": "n2", "force": True}):
        said = await refusal(pinned.ask("n1", "transfer_leader", **params))
        assert "shop can run only on n1" in said
    assert "nefia cluster drain n1 --force" in await refusal(pinned.ask("n1", "drain", id="n1"))
    by_portal = pinned.up["n1"].node.placement_requests.set_by_portal
    said = await refusal(by_portal("n1", is_drained=True, require=lambda: None))
    assert "shop can run only on n1" in said

    await pinned.ask("n1", "drain", id="n1", force=True)
    leader = await pinned.new_leader("n1")
    await holds(pinned, {"plain": leader})
    await pinned.ask(leader, "resume", id="n1")
    await holds(pinned, {"shop": "n1", "plain": "n1"})


@pytest.mark.release
async def test_a_verified_copy_moves_the_service_and_back(pinned):
    for old, new in (("n1", "n2"), ("n2", "n1")):
        await pinned.ask(old, "service_stop", name="shop")
        await trio.sleep(1)
        assert "differs" in await refusal(pinned.accept(new, ROWS))
        pinned.copy(old, new)
        await pinned.accept(new, ROWS)
        await pinned.ask(new, "service_start", name="shop", forward=True)
        await holds(pinned, {"shop": new, "plain": new})


@pytest.mark.release
async def test_the_copy_of_a_running_service_is_refused(pinned):
    pinned.copy("n1", "n2")
    assert "nefia service stop shop" in await refusal(pinned.accept("n2", ROWS))


@pytest.mark.release
async def test_a_start_during_the_comparison_refuses_the_copy(pinned, nursery):
    async def start_and_stop():
        await trio.sleep(DIGEST_SECONDS / 4)
        await pinned.ask("n1", "service_start", name="shop")
        await pinned.ask("n1", "service_stop", name="shop")

    await pinned.ask("n1", "service_stop", name="shop")
    await trio.sleep(1)
    pinned.copy("n1", "n2")
    nursery.start_soon(start_and_stop)
    assert "started or stopped meanwhile" in await refusal(pinned.accept("n2", ROWS))


@pytest.mark.release
async def test_a_service_that_is_still_stopping_refuses_the_copy(pinned):
    pinned.guards["n1"].services[0].stop_seconds = 5
    pinned.begin("n1", "service_stop", name="shop")
    await trio.sleep(1)
    pinned.copy("n1", "n2")
    assert "still stopping" in await refusal(pinned.accept("n2", ROWS))


@pytest.mark.release
async def test_a_holder_that_has_lost_its_disk_neither_starts_nor_vouches(pinned):
    pinned.crash("n1")
    pinned.machines["n1"].local[ROWS] = Directory()
    await pinned.restart("n1")
    await trio.sleep(10)
    leader = await pinned.new_leader()
    await holds(pinned, {"plain": leader})
    assert "--accept-loss" in await refusal(pinned.accept("n1", ROWS))
    await pinned.ask(leader, "service_stop", name="shop")
    await trio.sleep(1)
    assert "has lost the directory" in await refusal(pinned.accept("n2", ROWS))


@pytest.mark.release
async def test_the_leader_tells_a_holder_without_its_data_from_one_that_is_down(pinned):
    def reason():
        return pinned.up[leader].node.services.view("shop").error

    await pinned.ask("n1", "drain", id="n1", force=True)
    leader = await pinned.new_leader("n1")
    pinned.machines["n1"].local[ROWS] = Directory()
    await trio.sleep(10)
    assert f"{ROWS} on n1 is not the directory" in reason()
    pinned.crash("n1")
    await trio.sleep(20)
    assert "bring n1 back" in reason()


@pytest.mark.release
async def test_accept_loss_shuts_out_the_returning_holder(pinned):
    pinned.crash("n1")
    leader = await pinned.new_leader("n1")
    await pinned.ask(leader, "service_stop", name="shop")
    await trio.sleep(1)
    assert "cannot be compared with n1" in await refusal(pinned.accept("n2", ROWS))
    await pinned.accept("n2", ROWS, accept_loss=True)
    await pinned.ask(leader, "service_start", name="shop", forward=True)
    await pinned.restart("n1")
    await holds(pinned, {"shop": "n2", "plain": "n2"})


@pytest.mark.release
async def test_a_service_does_not_go_on_with_data_that_was_given_up(pinned):
    await pinned.ask("n1", "drain", id="n2")
    await pinned.accept("n2", ROWS, accept_loss=True)
    await holds(pinned, {"plain": "n1"}, seconds=1)


async def test_a_first_accept_passes_over_no_other_nodes_files(nursery):
    site = await formed(nursery, PLAIN)
    site.machines["n1"].local[ROWS] = Directory((1, 2))
    assert "n1 has other files" in await refusal(site.accept("n2", ROWS))

    # The services have come from n3, and have begun again with an empty directory on n1.
    site.machines["n3"].local[ROWS] = Directory((3, 4, 5))
    assert site.leader == "n1"
    assert "n3 has other files" in await refusal(site.accept("n1", ROWS))
    site.crash("n3")
    assert "n3 may have data" in await refusal(site.accept("n1", ROWS))
    await site.accept("n1", ROWS, holder="n1")


@pytest.mark.release
async def test_all_data_has_one_holder(nursery):
    other = evolve(SHOP, name="other", data=("/srv/other",))
    site = await formed(nursery, SHOP, other)
    for machine in site.machines.values():
        machine.local["/srv/other"] = Directory()
    await site.accept("n1", ROWS)
    await site.until(site.is_calm)
    assert "one holder" in await refusal(site.accept("n2", "/srv/other"))


@pytest.mark.release
async def test_a_start_looks_at_the_directory_that_the_service_would_use_now(pinned):
    """A project's file can be edited to name another volume, without a reload."""

    async def other_volume(service):
        return [Place("/var/lib/docker/volumes/new/_data", is_shared=False)]

    with patch.object(pinned.machines["n1"], "places_of", other_volume):
        await pinned.ask("n1", "service_restart", name="shop")
        await holds(pinned, {"plain": "n1"}, seconds=2)
    await holds(pinned, {"shop": "n1", "plain": "n1"}, seconds=1)


# An edited nefia.yaml.

MOVED = evolve(SHOP, data=(NEW_ROWS,))
KEYLESS = evolve(SHOP, data=None)


async def reload_all(site, *services):
    for name in NAMES:
        await site.reload(name, *services)


@pytest.mark.release
@pytest.mark.parametrize("name", SHOPS)
@pytest.mark.parametrize("edited", [MOVED, KEYLESS], ids=["moved", "keyless"])
async def test_a_service_leaves_its_directory_only_with_accept_loss(pinned, edited, name):
    services = evolve(edited, name=name), PLAIN
    path = edited.data and NEW_ROWS
    await pinned.accept("n1", NEW_ROWS)
    await reload_all(pinned, *services)
    await holds(pinned, {"plain": "n1"})
    assert "data_left" in pinned.codes("n1")
    assert ROWS in await refusal(pinned.accept("n1", path, services=services))
    await pinned.accept("n1", path, services=services, accept_loss=True)
    await holds(pinned, {name: "n1", "plain": "n1"}, seconds=1)


async def test_a_service_moves_to_a_verified_copy_and_never_back_to_the_old_one(pinned):
    """A renamed project's new volume is such a directory too."""
    edited = MOVED, PLAIN
    assert "service stop shop" in await refusal(pinned.accept("n2", NEW_ROWS, services=edited))
    await pinned.ask("n1", "service_stop", name="shop")
    await trio.sleep(1)
    assert "other contents" in await refusal(pinned.accept("n2", NEW_ROWS, services=edited))
    pinned.copy("n1", "n2", to=NEW_ROWS)
    await pinned.accept("n2", NEW_ROWS, services=edited)
    await reload_all(pinned, *edited)
    await pinned.ask("n2", "service_start", name="shop", forward=True)
    await holds(pinned, {"shop": "n2", "plain": "n2"}, seconds=1)

    await reload_all(pinned, SHOP, PLAIN)
    await holds(pinned, {"plain": "n2"}, seconds=2)
    assert f"have left {ROWS}" in await refusal(pinned.accept("n1", ROWS))
    await reload_all(pinned, MOVED, evolve(SHOP, name="store"), PLAIN)
    await holds(pinned, {"shop": "n2", "plain": "n2"}, seconds=2)


@pytest.mark.release
async def test_a_service_moves_to_a_share_and_back(pinned):
    for path, to, service in [(ROWS, UPLOADS, evolve(FILES, name="shop")), (UPLOADS, ROWS, SHOP)]:
        await pinned.ask("n1", "service_stop", name="shop")
        await trio.sleep(1)
        pinned.machines["n2"].at(to).content = pinned.machines["n1"].at(path).content
        pinned.written.clear()  # The invariant takes the share for other data.
        await pinned.accept("n2", to, services=[service])
        await reload_all(pinned, service)
        await pinned.ask("n1", "service_start", name="shop", forward=True)
        node = "n1" if to == UPLOADS else "n2"
        await holds(pinned, {"shop": node}, seconds=2)


@pytest.mark.release
async def test_a_service_may_be_renamed_or_removed_with_its_data(pinned):
    await reload_all(pinned, evolve(SHOP, name="store"), PLAIN)
    await holds(pinned, {"store": "n1", "plain": "n1"}, seconds=1)
    await reload_all(pinned, PLAIN)
    await pinned.ask("n1", "service_restart", name="plain")
    await holds(pinned, {"plain": "n1"}, seconds=1)
    await reload_all(pinned, SHOP, PLAIN)
    await holds(pinned, {"shop": "n1", "plain": "n1"}, seconds=1)


WIKI = evolve(SHOP, name="wiki", data=("/var/lib/wiki",))


async def test_a_service_that_comes_after_a_removal_is_no_rename(pinned):
    pinned.with_loss["/var/lib/wiki"] = set()
    replaced = WIKI, PLAIN
    assert "removal of shop" in await refusal(pinned.accept("n1", *WIKI.data, services=replaced))

    await reload_all(pinned, PLAIN)
    await holds(pinned, {"plain": "n1"}, seconds=0.5)
    await pinned.accept("n1", *WIKI.data, services=replaced)
    await reload_all(pinned, WIKI, PLAIN)
    await holds(pinned, {"wiki": "n1", "plain": "n1"}, seconds=1)

    await reload_all(pinned, WIKI, SHOP, PLAIN)
    await holds(pinned, {"wiki": "n1", "shop": "n1", "plain": "n1"}, seconds=1)
    await reload_all(pinned, WIKI, evolve(KEYLESS, name="store"), PLAIN)
    await holds(pinned, {"wiki": "n1", "plain": "n1"}, seconds=2)


@pytest.mark.release
@pytest.mark.parametrize("later", [MOVED, evolve(PLAIN, name="jobs", accept_local_data=(ROWS,))])
async def test_a_removed_services_name_and_directory_still_count(pinned, later):
    await pinned.accept("n1", NEW_ROWS)
    await reload_all(pinned, PLAIN)
    await holds(pinned, {"plain": "n1"}, seconds=1)
    await reload_all(pinned, later, PLAIN)
    await holds(pinned, {"plain": "n1"}, seconds=2)
    assert "data_left" in pinned.codes("n1")


async def test_a_leader_that_lacks_a_service_by_mistake_has_not_removed_it(pinned):
    pinned.crash("n1")
    for name in ("n2", "n3"):
        pinned.crash(name)
        pinned.services[name] = (PLAIN,)
    for name in ("n2", "n3"):
        await pinned.restart(name)
    leader = await pinned.new_leader("n1")
    await holds(pinned, {"plain": leader}, seconds=1)
    await pinned.reload(leader, evolve(KEYLESS, name="store"), PLAIN)
    await holds(pinned, {"plain": leader}, seconds=1)


async def test_no_older_service_takes_a_removed_ones_directory_as_local_data(pinned):
    merged = evolve(PLAIN, accept_local_data=(ROWS,))
    await reload_all(pinned, merged)
    await holds(pinned, {}, seconds=1)
    assert "plain may be shop" in await refusal(pinned.accept("n1", None, services=[merged]))
    await pinned.accept("n1", None, services=[merged], accept_loss=True)
    await trio.sleep(5)
    await holds(pinned, {"plain": "n1"}, seconds=1)


async def test_nor_does_it_start_while_its_volumes_cannot_be_found(pinned):
    for machine in pinned.machines.values():
        machine.local_directories = AsyncMock(side_effect=InvalidConfiguration("Docker hangs"))
    await reload_all(pinned, evolve(PLAIN, accept_local_data=(ROWS,)))
    await holds(pinned, {}, seconds=1)


# Going back in time.


@pytest.mark.parametrize("is_backup", [True, False])
@pytest.mark.release
async def test_after_a_restore_or_a_recovery_the_service_waits(pinned, is_backup):
    await (pinned.restore("n1", await pinned.backup("n1")) if is_backup else pinned.recover("n1"))
    await holds(pinned, {"plain": "n1"})
    assert "data_not_accepted" in pinned.codes("n1")
    assert "recovered or restored" in await refusal(pinned.accept("n1", ROWS))
    await pinned.accept("n1", ROWS, accept_loss=True)
    await holds(pinned, {"shop": "n1", "plain": "n1"}, seconds=1)


@pytest.mark.release
async def test_a_backup_without_the_record_makes_no_first_accept(nursery):
    site = await formed(nursery, SHOP)
    backup = await site.backup("n1")
    await site.accept("n1", ROWS)
    await holds(site, {"shop": "n1"}, seconds=1)
    site.crash("n1")
    site.machines["n1"].local[ROWS] = Directory()
    await site.restore("n2", backup)
    assert "may have lost the record" in await refusal(site.accept("n2", ROWS))


@pytest.mark.release
async def test_snapshot_restore_keeps_the_record(pinned):
    saved = [*pinned.up["n1"].machine.snapshot_records()]
    await pinned.accept("n2", ROWS, accept_loss=True)
    await holds(pinned, {"shop": "n2", "plain": "n2"}, seconds=1)
    for step in steps("r-1", saved, 1):
        await pinned.ask("n2", "snapshot_restore", step=encode_step(step), accept=["present_state"])
    await holds(pinned, {"shop": "n2", "plain": "n2"})


# A share.


@pytest.mark.release
async def test_a_node_without_the_share_is_a_fault_and_is_passed_over(shared):
    shared.machines["n2"].is_mounted = False
    await trio.sleep(5)
    assert "node_unfit" in shared.codes("n2")
    assert "mount that one" in await refusal(shared.accept("n2", UPLOADS))
    shared.crash("n1")
    await holds(shared, {"files": "n3"})


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("has_mount_point", "missing"), [(False, "no directory"), (True, "token")])
async def test_a_switchover_to_a_node_without_the_share_works_right_after_its_remedy(
    shared, has_mount_point, missing
):
    target = shared.machines["n2"]
    target.is_mounted = False
    target.absent = set() if has_mount_point else {UPLOADS}
    await trio.sleep(5)
    said = await refusal(shared.ask("n1", "transfer_leader", to="n2"))
    assert UPLOADS in said
    assert missing in said
    assert "on n2, mount" in said

    target.is_mounted = True
    await shared.ask("n1", "transfer_leader", to="n2")
    await holds(shared, {"files": "n2"}, seconds=0)


async def test_only_a_forced_move_leaves_undeclared_data_behind(shared):
    services = shared.up["n1"].node.services
    fault = DataUndeclared("files", ("/var/lib/files",), "/var/lib/files/rows", (UPLOADS,))
    with patch.object(services, "undeclared_data", return_value=fault):
        for action in ("drain", "remove_peer"):
            assert "/var/lib/files" in await refusal(shared.ask("n1", action, id="n1"))
        said = await refusal(shared.ask("n1", "transfer_leader", to="n2"))
        assert "/var/lib/files" in said
        assert "--force" in said
        await shared.ask("n1", "transfer_leader", to="n2", force=True)
    await holds(shared, {"files": "n2"}, seconds=0)


async def test_a_switchover_is_called_off_if_the_stop_has_saved_undeclared_data(shared):
    services = shared.up["n1"].node.services
    fault = DataUndeclared("files", ("/var/lib/files",), "/var/lib/files/rows", (UPLOADS,))

    async def saved_at_the_stop():
        return None if shared.running() else fault

    with patch.object(services, "undeclared_data", saved_at_the_stop):
        assert "/var/lib/files" in await refusal(shared.ask("n1", "transfer_leader", to="n2"))
        await holds(shared, {"files": "n1"})
        assert starts_of_files(shared) == ["n1", "n1"]
        assert not shared.up["n1"].node.member_health.placement.passed_over
        await shared.ask("n1", "transfer_leader", to="n2", force=True)
    await holds(shared, {"files": "n2"}, seconds=0)


async def test_a_priority_does_not_make_the_switchover_that_was_called_off(shared):
    await shared.ask("n1", "transfer_leader", to="n2")
    await holds(shared, {"files": "n2"}, seconds=1)
    shared.up["n1"].node.member_health.update(priority=90)
    fault = DataUndeclared("files", ("/var/lib/files",), "/var/lib/files/rows", (UPLOADS,))

    async def saved_at_the_stop():
        return None if shared.running() else fault

    with patch.object(shared.up["n2"].node.services, "undeclared_data", saved_at_the_stop):
        await refusal(shared.ask("n2", "transfer_leader", to="n1"))
        await holds(shared, {"files": "n2"}, seconds=45)


@pytest.mark.release
async def test_a_priority_waits_until_no_unit_has_undeclared_data(shared):
    with patch.multiple(
        Writer,
        create=True,
        has_undeclared_data=lambda _: True,
        undeclared_data=AsyncMock(return_value=None),
        needs_a_stop=AsyncMock(return_value=False),
    ):
        shared.up["n2"].node.member_health.update(priority=90)
        await holds(shared, {"files": "n1"}, seconds=20)
        Writer.has_undeclared_data = lambda _: False
        await holds(shared, {"files": "n2"}, seconds=0)


async def test_a_node_that_loses_the_lead_does_not_say_that_the_services_stay(shared):
    fault = DataUndeclared("files", ("/var/lib/files",), "/var/lib/files/rows", (UPLOADS,))
    node = shared.up["n1"].node

    async def saved_and_deposed():
        if shared.running():
            return None
        node.replica.resign(causes.TransferFailed(), "n2")
        await shared.until(lambda: node.leader_id == "n2", 3)
        return fault

    with patch.object(node.services, "undeclared_data", saved_and_deposed):
        said = await refusal(shared.ask("n1", "transfer_leader", to="n2"))
    assert "/var/lib/files" in said
    assert "no longer leads" in said
    await holds(shared, {"files": "n2"}, seconds=0)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("action", ["drain", "remove_peer"])
async def test_a_drain_or_a_removal_first_tries_the_stop_of_a_unit_that_may_save(shared, action):
    fault = DataUndeclared("files", ("/var/lib/files",), "/var/lib/files/rows", (UPLOADS,))

    async def undeclared_data(_):
        return fault if len(starts_of_files(shared)) > 1 else None

    with patch.multiple(
        Writer,
        create=True,
        has_undeclared_data=lambda _: False,
        undeclared_data=undeclared_data,
        needs_a_stop=AsyncMock(return_value=True),
    ):
        assert "/var/lib/files" in await refusal(shared.ask("n1", action, id="n1"))
    await holds(shared, {"files": "n1"}, seconds=1)


async def test_a_local_directory_that_passes_for_a_share_is_named_with_its_way_out(shared):
    await shared.ask("n1", "service_stop", name="files")
    share = shared.machines["n1"].share
    local = shared.machines["n1"].local[UPLOADS] = Directory(share.content, share.tokens)
    share.tokens = set()
    shared.machines["n1"].is_mounted = False
    await trio.sleep(5)
    said = await refusal(shared.ask("n1", "transfer_leader", to="n2"))
    assert "own disk of n1" in said
    assert "cp -a" in said

    share.tokens = local.tokens
    shared.machines["n1"].is_mounted = True
    await shared.ask("n1", "service_start", name="files")
    await shared.ask("n1", "transfer_leader", to="n2")
    await holds(shared, {"files": "n2"}, seconds=0)


async def test_a_look_at_the_data_that_hangs_does_not_keep_the_services_here(shared):
    with patch.object(shared.up["n1"].node.services, "undeclared_data", trio.sleep_forever):
        await shared.ask("n1", "transfer_leader", to="n2")
    await holds(shared, {"files": "n2"}, seconds=0)


async def test_a_share_that_has_just_gone_is_noticed_at_the_start(shared):
    for machine in shared.machines.values():
        machine.is_mounted = False
    await shared.ask("n1", "service_restart", name="files")
    await holds(shared, {})
    assert "data_missing" in shared.codes(shared.leader)
    shared.machines["n3"].is_mounted = True
    await holds(shared, {"files": "n3"})


@pytest.mark.release
async def test_a_share_that_an_earlier_service_may_mount_counts_only_at_the_start(nursery):
    site = await formed(nursery, PLAIN, FILES)
    await site.accept("n1", UPLOADS)
    site.machines["n2"].is_mounted = False
    await holds(site, {"plain": "n1", "files": "n1"})
    assert site.codes("n1") == set()
    await site.ask("n1", "transfer_leader", to="n2")
    await site.until(lambda: site.running().get("files") in ("n1", "n3"))
    await holds(site, dict.fromkeys(("plain", "files"), site.leader), seconds=20)


@pytest.fixture
async def behind_hook(nursery):
    """The hook may mount the share, so no check of the node's eligibility looks at it."""
    site = await formed(nursery, PLAIN, FILES)
    await site.accept("n1", UPLOADS)
    await holds(site, {"plain": "n1", "files": "n1"}, seconds=1)
    return site


def starts_of_files(site):
    return [life.node for life in site.lives.lives if life.service == "files"]


async def test_a_running_service_leaves_a_node_whose_share_has_gone(behind_hook):
    behind_hook.machines["n1"].is_mounted = False
    await behind_hook.until(lambda: behind_hook.running().get("files") != "n1", 1.1)
    await behind_hook.until(lambda: behind_hook.running().get("files") in ("n2", "n3"))


async def test_a_service_starts_afresh_after_its_share_was_mounted_again(behind_hook):
    behind_hook.machines["n1"].mounts += 1
    await trio.sleep(4)
    assert starts_of_files(behind_hook) == ["n1", "n1"]
    assert UPLOADS in behind_hook.up["n1"].node.services.view("files").error


async def test_a_share_that_hangs_is_a_fault_and_ends_nothing(behind_hook):
    behind_hook.machines["n1"].hangs = True
    await holds(behind_hook, {"plain": "n1", "files": "n1"}, seconds=4)
    assert "data_missing" in behind_hook.codes("n1")
    behind_hook.machines["n1"].hangs = False
    await trio.sleep(1.5)
    assert behind_hook.codes("n1") == set()
    assert starts_of_files(behind_hook) == ["n1"]


@pytest.mark.parametrize("looks", [1, 2])
async def test_no_service_starts_after_any_look_has_missed_its_token(behind_hook, looks):
    machine = behind_hook.machines["n1"]
    has_mark = machine.has_mark
    looks_of_start = count(1)

    async def unmount_during_start(place, token):
        is_start = trio.lowlevel.current_task().name.endswith("_supervise")
        if is_start and next(looks_of_start) == looks:
            machine.is_mounted = False
        return await has_mark(place, token)

    machine.has_mark = unmount_during_start
    behind_hook.up["n1"].node.services.restart("files")
    await behind_hook.until(lambda: behind_hook.running().get("files") in ("n2", "n3"))
    assert behind_hook.violations == []


async def test_a_start_fails_as_soon_as_its_share_has_gone(behind_hook):
    behind_hook.guards["n1"].services[1].start_seconds = 5
    behind_hook.up["n1"].node.services.restart("files")
    await trio.sleep(1)
    behind_hook.machines["n1"].is_mounted = False
    await behind_hook.until(lambda: behind_hook.running().get("files") in ("n2", "n3"))
    assert starts_of_files(behind_hook).count("n1") == 1


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seconds", [0, 100])
async def test_a_migration_whose_share_has_gone_is_no_success(behind_hook, seconds):
    async def migrate(tenure):
        behind_hook.machines["n1"].is_mounted = False
        await trio.sleep(seconds)

    stub = behind_hook.guards["n1"].services[1]
    stub.config = CommandConfig(name="files", run=("a",), migrate=("b",), shared_data=(UPLOADS,))
    stub.migrate = migrate
    behind_hook.up["n1"].node.services.restart("files")
    await behind_hook.until(lambda: behind_hook.running().get("files") in ("n2", "n3"), 20)
    assert starts_of_files(behind_hook).count("n1") == 1


# All of it at random.


class Chaos:
    """Faults, and an operator who tries anything but types --accept-loss only at times."""

    def __init__(self, site, seed):
        self.site = site
        self.random = Random(seed)
        self.backups = []

    async def step(self):
        site = self.site
        name = self.random.choice(NAMES)
        if name not in site.up:
            await site.restart(name)
            return
        acts = [self.switchover, self.crash, self.replace, self.mount, self.cut, self.go_back]
        acts += [self.switch_service, self.copy, self.move, self.move, self.accept, self.accept]
        acts += [self.edit, self.edit, self.undo_edit]
        with suppress(NefiaError), trio.move_on_after(30):
            await self.random.choice(acts)(name)

    async def switchover(self, name):
        action, params = self.random.choice(
            [
                ("transfer_leader", {"to": name, "force": True}),
                ("drain", {"id": name, "force": True}),
                ("resume", {"id": name}),
                ("resume", {"id": name}),
            ]
        )
        await self.site.ask(self.site.leader or name, action, **params)

    async def crash(self, name):
        await self.site.restart(name) if self.random.random() < 0.5 else self.site.crash(name)

    async def replace(self, name):
        self.site.crash(name)
        await trio.sleep(2)
        self.site.machines[name].local.clear()
        await self.site.restart(name)

    async def mount(self, name):
        self.site.machines[name].is_mounted = self.random.random() < 0.5

    async def cut(self, name):
        self.site.isolate(name) if self.random.random() < 0.4 else self.site.heal()

    async def go_back(self, name):
        choice = self.random.random()
        with trio.CancelScope(shield=True):
            if choice < 0.4:
                self.backups.append(await self.site.backup(name))
            elif choice < 0.7:
                await self.site.restore(name, self.random.choice(self.backups))
            else:
                await self.site.recover(name)

    def shop(self, name):
        return self.site.services[name][1]

    def rows(self, name):
        return next(iter(self.shop(name).declared.data), None)

    async def edit(self, name):
        """Rename the shop, or give it another directory or none, on one node or on all."""
        data = self.random.choice([(ROWS,), (NEW_ROWS,), (NEW_ROWS,), None])
        shop = evolve(SHOP, name=self.random.choice(SHOPS), data=data)
        await self._load(shop, self.random.choice([[name], NAMES]))
        await self.random.choice([self.move, self.accept, self.switch_service])(name)

    async def undo_edit(self, _name):
        await self._load(SHOP, NAMES)

    async def _load(self, shop, names):
        for name in names:
            self.site.services[name] = FILES, shop
            if name in self.site.up and self.random.random() < 0.8:
                await self.site.reload(name, FILES, shop)
            else:
                await self.site.restart(name)

    async def switch_service(self, name):
        action = self.random.choice(["service_stop", "service_start", "service_start"])
        self.site.begin(name, action, name=self.shop(name).name, forward=True)

    async def copy(self, name):
        """The operator does not overwrite a directory that the cluster may count on."""
        site = self.site
        to = self.rows(name) or ROWS
        tokens = {token for _, token in site.machines[name].at(to).tokens}
        listed = (await site.ask(name, "data_list", forward=True))["directories"]
        known = [each for each in listed if each["holder"] and not each["is_void"]]
        if known and not any(it["holder"] == name and it["token"] in tokens for it in known):
            source = self.random.choice(known)
            with_token = source["holder"] != name and self.random.random() < 0.5
            site.copy(source["holder"], name, with_token=with_token, path=source["path"], to=to)

    async def move(self, name):
        shop = self.shop(name).name
        await self.site.ask(name, "service_stop", name=shop, forward=True)
        await self.copy(name)
        if self.random.random() < 0.3:
            self.site.nursery.start_soon(self._start_soon, name, shop)
        try:
            await self.site.accept(name, self.rows(name), services=self.site.services[name])
        finally:
            self.site.begin(name, "service_start", name=shop, forward=True)

    async def _start_soon(self, name, shop):
        await trio.sleep(self.random.uniform(0, DIGEST_SECONDS))
        if name in self.site.up:
            self.site.begin(name, "service_start", name=shop, forward=True)

    async def accept(self, name):
        accept = partial(self.site.accept, name, accept_loss=self.random.random() < 0.3)
        if self.random.random() < 0.5:
            await accept(self.rows(name), services=self.site.services[name])
        else:
            await accept(self.random.choice([self.rows(name) or ROWS, UPLOADS]))


async def at_random(seed):
    async with trio.open_nursery() as nursery:
        site = DataSite(nursery, FILES, SHOP, seed=seed)
        await site.form(*NAMES)
        chaos = Chaos(site, seed)
        chaos.backups.append(await site.backup("n1"))
        await site.accept("n1", ROWS)
        await site.accept("n1", UPLOADS)
        for _ in range(30):
            await trio.sleep(chaos.random.uniform(0.1, 4))
            await chaos.step()
            await trio.sleep(0.01)
        await trio.sleep(5)
        violations = site.violations
        overlaps = site.lives.overlaps()
        nursery.cancel_scope.cancel()
    assert violations == []
    assert overlaps == []


@pytest.mark.parametrize("seed", mostly_for_release(range(40), landing=1))
def test_a_service_starts_only_on_what_it_has_last_written(seed):
    run_seed(at_random, seed)
