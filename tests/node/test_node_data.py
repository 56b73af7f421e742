"""A service with `data` or `shared_data` starts only on what it has last written."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from nefia.base.errors import NefiaError
from nefia.config.data_places import Place
from nefia.state.restore import encode_step, steps
from tests.node.data_site import (
    DIGEST_SECONDS,
    FILES,
    NAMES,
    PLAIN,
    ROWS,
    SHOP,
    UPLOADS,
    DataSite,
    Directory,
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


@pytest.mark.release
async def test_a_first_accept_passes_over_no_other_nodes_files(nursery):
    site = await formed(nursery, PLAIN)
    site.machines["n1"].local[ROWS] = Directory((1, 2))
    site.machines["n3"].local[ROWS] = Directory((1,))
    assert "n1 has other files" in await refusal(site.accept("n2", ROWS))
    await site.accept("n1", ROWS)  # The services run there.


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


@pytest.mark.release
async def test_the_empty_volume_of_a_renamed_project_is_not_accepted(pinned):
    new = "/var/lib/docker/volumes/renamed_rows/_data"
    machine = pinned.machines["n1"]
    machine.local[new] = Directory()

    async def other_volume(service):
        return [Place(new, is_shared=False)]

    with patch.object(machine, "places_of", other_volume):
        assert f"shop has its data in {ROWS}" in await refusal(pinned.accept("n1", new))
        machine.local[new].content = machine.local[ROWS].content
        await pinned.accept("n1", new)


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
        await pinned.ask("n2", "snapshot_restore", step=encode_step(step))
    await holds(pinned, {"shop": "n2", "plain": "n2"})


# A share.


@pytest.mark.release
async def test_a_node_without_the_share_is_a_fault_and_is_passed_over(shared):
    shared.machines["n2"].is_mounted = False
    await trio.sleep(5)
    assert "is not the directory" in await refusal(shared.ask("n1", "transfer_leader", to="n2"))
    assert "node_unfit" in shared.codes("n2")
    assert "mount that one" in await refusal(shared.accept("n2", UPLOADS))
    shared.crash("n1")
    await holds(shared, {"files": "n3"})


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
        self.site.machines[name].local = {ROWS: Directory(), UPLOADS: Directory()}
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

    async def switch_service(self, name):
        action = self.random.choice(["service_stop", "service_start", "service_start"])
        self.site.begin(name, action, name="shop", forward=True)

    async def copy(self, name):
        """The operator does not overwrite a directory that the cluster may count on."""
        site = self.site
        tokens = {token for _, token in site.machines[name].at(ROWS).tokens}
        known = (await site.ask(name, "data_list", forward=True))["directories"]
        if not any(each["holder"] == name and each["token"] in tokens for each in known):
            source = next((it["holder"] for it in known if it["holder"]), NAMES[0])
            site.copy(source, name, with_token=source != name and self.random.random() < 0.5)

    async def move(self, name):
        await self.site.ask(name, "service_stop", name="shop", forward=True)
        await self.copy(name)
        if self.random.random() < 0.3:
            self.site.nursery.start_soon(self._start_soon, name)
        try:
            await self.site.accept(name, ROWS)
        finally:
            self.site.begin(name, "service_start", name="shop", forward=True)

    async def _start_soon(self, name):
        await trio.sleep(self.random.uniform(0, DIGEST_SECONDS))
        if name in self.site.up:
            self.site.begin(name, "service_start", name="shop", forward=True)

    async def accept(self, name):
        path = self.random.choice([ROWS, UPLOADS])
        await self.site.accept(name, path, accept_loss=self.random.random() < 0.3)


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
