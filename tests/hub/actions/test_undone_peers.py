"""A peer that a restore of 0.10.0 has undone stays out, and keeps its address."""

import pytest

from nefia.base.errors import Conflict
from nefia.state.commands import MovePerson
from nefia.state.records import Identity
from nefia.state.tunnels.moves import move_person
from nefia.state.tunnels.peers import Tunnels
from tests.hub.actions.office import new_key
from tests.hub.actions.restoring import access, restore, restore_as_0_10, save

pytestmark = pytest.mark.slow


async def undo_eves_device(office):
    """Return the device's key and addresses, and a snapshot that has it."""
    before = save(office)
    key = new_key()
    added = await office.tunnel("add", name="eve", public_key=key)
    await office.ask("person_add", name="Eve")
    await office.ask("person_assign", who="Eve", service="wg0", name="eve", keep_key=True)
    after = save(office)
    await restore_as_0_10(office, before)
    return key, added["peer"]["allowed_ips"], after


async def test_no_restore_brings_it_back_and_nobody_gets_its_address(office):
    key, addresses, after = await undo_eves_device(office)

    await restore(office, after)

    assert key not in access(office)
    added = await office.tunnel("add", name="next", public_key=new_key())
    assert added["peer"]["allowed_ips"] != addresses


@pytest.mark.parametrize("leaving", ["person_remove", "person_delete"])
async def test_a_leaver_loses_its_key(office, leaving):
    key, _, _ = await undo_eves_device(office)
    await office.ask("person_suspend", who="Eve")
    await office.ask(leaving, who="Eve")
    with pytest.raises(Conflict, match="removed"):
        await office.tunnel("add", name="eve", public_key=key)


async def test_it_moves_with_its_person(office):
    key, _, _ = await undo_eves_device(office)
    tunnels = Tunnels(record for _, record in office.tunnels.records())
    old = Identity.local("Eve")
    new = Identity("https://new.example", "eve")
    move_person(tunnels, MovePerson(old=old, new=new, name="Eve"), 1)
    assert tunnels.profiles.undone_of(old) == []
    assert tunnels.profiles.undone_of(new) == [("wg0", key)]
