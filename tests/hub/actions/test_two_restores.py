"""A peer that one restore drops and another brings back has the rights that it had last."""

from __future__ import annotations

import pytest
import trio

from nefia.base.errors import Conflict
from nefia.hub.actions import restore as restore_actions
from nefia.state.commands import MovePerson
from nefia.state.records import Identity, PeerProfile
from nefia.state.restore import encode_step, steps
from nefia.state.tunnels.moves import move_person
from nefia.state.tunnels.peers import Tunnels
from tests.hub.actions.office import new_key
from tests.hub.actions.restoring import access, restore, save

pytestmark = pytest.mark.slow


async def around_eve(office, **settings):
    """Return eve's key, and snapshots from before and after she got it. It is not yet assigned."""
    before, key = save(office), new_key()
    await office.tunnel("add", name="eve", public_key=key, **settings)
    await office.ask("person_add", name="Eve")
    after = save(office)
    await office.ask("person_assign", who="Eve", service="wg0", name="eve")
    return key, before, after


async def test_a_second_restore_undoes_the_first_but_no_suspension(office):
    key, before, after = await around_eve(office)
    await office.ask("person_suspend", who="Eve")
    await restore(office, before)
    twice_dropped = save(office)
    await restore(office, before)
    await restore(office, after)
    assert key not in access(office)
    await office.ask("person_resume", who="Eve")
    assert key in access(office)
    # A snapshot that has the peer as dropped has older rights than the cluster.
    await office.tunnel("set", name="eve", group="guests")
    await restore(office, twice_dropped)
    await restore(office, after)
    assert (await office.peer("eve"))["group"] == "guests"


@pytest.mark.parametrize("leaving", ["person_remove", "person_delete"])
async def test_a_leaver_loses_the_key_of_a_dropped_device(office, leaving):
    key, before, after = await around_eve(office)
    await office.ask("person_suspend", who="Eve")
    await restore(office, before)
    await office.ask(leaving, who="Eve")
    await restore(office, after)
    assert key not in access(office)
    with pytest.raises(Conflict, match="removed permanently"):
        await office.peer("eve")


@pytest.mark.parametrize("change", [{"group": "guests"}, {"unset": ["group"]}, {"expires": "1h"}])
async def test_a_dropped_peer_keeps_its_group_and_expiry(office, change):
    def rights():
        place = "wg0", key
        profile = office.tunnels.profiles.of(*place)
        return profile.group, profile.identity, office.tunnels.table.records[place].expires_ms

    key, before, after = await around_eve(office, group="office")
    await office.tunnel("set", name="eve", **change)
    last = rights()
    await restore(office, before)
    assert key not in access(office)
    await restore(office, after)
    assert rights() == last


async def test_a_dropped_device_moves_with_its_person(office):
    key, before, _ = await around_eve(office)
    await restore(office, before)
    tunnels = Tunnels(record for _, record in office.tunnels.records())
    old, new = Identity.local("Eve"), Identity("https://new.example", "eve")
    move_person(tunnels, MovePerson(old=old, new=new, name="Eve"), 1)
    assert [tunnels.profiles.undone_of(who) for who in (old, new)] == [[], [("wg0", key)]]


async def test_old_rights_are_those_of_the_snapshot(office):
    key, before, after = await around_eve(office)
    await office.ask("person_suspend", who="Eve")
    await restore(office, before)
    for step in steps("old", after, 1):
        await office.ask("snapshot_restore", step=encode_step(step), old_rights=True)
    await trio.sleep(3)
    assert key in access(office)


async def test_below_the_feature_level_a_dropped_peer_keeps_nothing(office, monkeypatch):
    monkeypatch.setattr(restore_actions, "SAFE_DEFAULTS_LEVEL", 1000)
    key, before, _ = await around_eve(office, group="office")
    await restore(office, before)
    profile = office.tunnels.profiles.of("wg0", key)
    assert profile == PeerProfile("wg0", key, removed_ms=profile.removed_ms)
