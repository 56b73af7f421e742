"""A laptop leaves somebody who has no access. Their copy of its file must not work again."""

import pytest
import trio

from nefia.admin.actions.context import Context
from nefia.base.errors import Conflict, InvalidArgument
from nefia.hub.peers.lost_keys import is_ended_key
from nefia.state.commands import AssignDevice, ChangePerson
from nefia.state.records import Identity
from tests.hub.actions.office import new_key
from tests.hub.actions.restoring import access
from tests.portal.visits import hear

pytestmark = pytest.mark.slow


async def with_laptop(office) -> str:
    """Return the key of Lea's laptop."""
    await office.tunnel("add", name="laptop", public_key=(key := new_key()))
    for name in ("Lea", "Ivy"):
        await office.ask("person_add", name=name)
    await assign(office, who="Lea", keep_key=True)
    return key


async def assign(office, who="Ivy", **options):
    return await office.ask("person_assign", service="wg0", name="laptop", who=who, **options)


async def unassign(office, **options):
    await assign(office, who="", **options)


async def assign_many(office, **options):
    listed = [{"device": "laptop", "person": "Ivy", **options}]
    await office.ask("person_assign_many", service="wg0", assignments=listed)


async def assign_in_portal(office, **options):
    await (await office.admin())("assign", name="laptop", who="Ivy", **options)


async def assign_many_in_portal(office, **options):
    listed = [{"device": "laptop", "person": "Ivy", **options}]
    await (await office.admin())("assign_many", assignments=listed)


every_door = pytest.mark.parametrize(
    "door", [assign, unassign, assign_many, assign_in_portal, assign_many_in_portal]
)


@every_door
async def test_a_suspended_persons_key_ends(office, door):
    key = await with_laptop(office)
    await office.ask("person_suspend", who="Lea")

    await door(office)

    assert key not in access(office)
    assert is_ended_key((await office.peer("laptop"))["public_key"])


@every_door
async def test_a_laptop_that_is_handed_on_before_its_owner_leaves(office, door):
    key = await with_laptop(office)

    with pytest.raises(Conflict, match="Lea may have a copy"):
        await door(office)
    await office.ask("person_remove", who="Lea")

    assert key not in access(office)


@every_door
@pytest.mark.parametrize(("option", "is_kept"), [("keep_key", True), ("end_key", False)])
async def test_an_active_persons_key_goes_as_asked(office, door, option, is_kept):
    key = await with_laptop(office)
    await door(office, **{option: True})
    assert (key in access(office)) == is_kept


async def test_a_device_whose_key_has_ended_needs_no_choice(office):
    await with_laptop(office)
    await assign(office, who="Lea", end_key=True)
    assert (await assign(office))["changed"]


@every_door
async def test_a_leavers_key_stays_if_that_is_asked(office, door):
    key = await with_laptop(office)
    await office.ask("person_suspend", who="Lea")
    await door(office, keep_key=True)
    assert key in access(office)


async def expire(office):
    await office.tunnel("set", name="laptop", expires="3s")
    await trio.sleep(4)


async def disable(office):
    await office.tunnel("disable", name="laptop")


async def let_in_again(office):
    await office.tunnel("set", name="laptop", unset=["expires"])
    await office.tunnel("enable", name="laptop")


@every_door
@pytest.mark.parametrize("shut_out", [expire, disable])
async def test_an_inactive_devices_key_ends(office, door, shut_out):
    key = await with_laptop(office)
    await shut_out(office)

    await door(office)
    await let_in_again(office)

    assert key not in access(office)
    assert is_ended_key((await office.peer("laptop"))["public_key"])


@pytest.mark.parametrize("shut_out", [expire, disable])
async def test_an_inactive_devices_key_stays_if_that_is_asked(office, shut_out):
    key = await with_laptop(office)
    await shut_out(office)

    preview = await assign(office, dry_run=True)
    await assign(office, keep_key=True)
    await let_in_again(office)

    assert not preview["handover"]["keeps_key"]
    assert key in access(office)


@pytest.mark.parametrize("door", [assign, assign_many, assign_in_portal, assign_many_in_portal])
async def test_a_device_of_nobody_loses_its_key_if_it_has_expired(office, door):
    key = await with_laptop(office)
    await unassign(office, keep_key=True)
    await expire(office)

    await door(office)
    await let_in_again(office)

    assert key not in access(office)


@pytest.mark.parametrize("door", [assign, assign_many, assign_in_portal, assign_many_in_portal])
async def test_a_disabled_device_of_nobody_needs_a_choice(office, door):
    key = await with_laptop(office)
    await unassign(office, keep_key=True)
    await disable(office)

    with pytest.raises(Conflict, match="its former user may have a copy"):
        await door(office)
    await door(office, keep_key=True)
    await let_in_again(office)

    assert key in access(office)


async def renew(office):
    await expire(office)
    await office.tunnel("set", name="laptop", expires="30d")


async def renew_for_ever(office):
    await expire(office)
    await let_in_again(office)


async def enable(office):
    await disable(office)
    await let_in_again(office)


async def relabel(office):
    await office.tunnel("set", name="laptop", owner="Ivy", keep_key=True)


@pytest.mark.parametrize("door", [assign, assign_many, assign_in_portal, assign_many_in_portal])
@pytest.mark.parametrize("prepare", [renew, renew_for_ever, enable, relabel])
async def test_a_device_of_nobody_that_has_connected_needs_a_choice(office, door, prepare):
    await office.tunnel("add", name="laptop", public_key=(key := new_key()))
    await office.ask("person_add", name="Ivy")
    await hear(office, key, "192.0.2.7:51820", handshake=1_000)
    await prepare(office)

    with pytest.raises(Conflict, match="its former user may have a copy"):
        await door(office)
    await door(office, end_key=True)

    assert key not in access(office)


async def test_a_guests_device_that_is_relabelled_needs_a_choice(office):
    await (await office.invite("laptop")).use(key := new_key())
    await hear(office, key, "192.0.2.7:51820", handshake=1_000)
    await relabel(office)
    with pytest.raises(Conflict, match="its former user may have a copy"):
        await assign_many(office)


@pytest.mark.parametrize("door", [assign, assign_many, assign_in_portal, assign_many_in_portal])
@pytest.mark.parametrize("owner", ["", "Ivy Larsen", "Lea, Ivy"])
async def test_an_unused_device_that_may_be_anothers_needs_a_choice(office, door, owner):
    await office.tunnel("add", name="laptop", public_key=(key := new_key()))
    await office.label("laptop", owner)
    await office.ask("person_add", name="Ivy")

    with pytest.raises(Conflict, match="its former user may have a copy"):
        await door(office)
    await door(office, end_key=True)

    assert key not in access(office)


async def test_an_unused_device_needs_no_choice_only_if_its_label_names_its_new_person(office):
    await office.tunnel("add", name="ivys-laptop", public_key=(key := new_key()), expires="30d")
    await office.ask("person_add", name="Ivy")
    with pytest.raises(Conflict, match="may have a copy"):
        await office.ask("person_assign", service="wg0", name="ivys-laptop", who="Ivy")
    await office.label("ivys-laptop", "Ivy")
    await office.ask("person_assign", service="wg0", name="ivys-laptop", who="Ivy")
    assert key in access(office)


async def test_a_persons_device_that_is_renewed_first_needs_a_choice(office):
    await with_laptop(office)
    await expire(office)
    await let_in_again(office)
    with pytest.raises(Conflict, match="Lea may have a copy"):
        await assign(office)


async def test_an_expired_persons_key_ends(office):
    key = await with_laptop(office)
    await office.ask("person_set", who="Lea", expires="3s")
    await trio.sleep(4)
    await assign(office)
    assert key not in access(office)


async def test_a_key_ends_if_the_provider_has_refused_its_person(office):
    await (await office.sign_in("bob"))("add_device", name="a", public_key=(key := new_key()))
    await office.recheck("bob")
    await office.ask("person_assign", service="wg0", name=key, who="")
    assert key not in access(office)


async def test_a_suspension_just_before_the_commit_counts(office, monkeypatch):
    key = await with_laptop(office)
    await unassign(office, keep_key=True)
    await relabel(office)
    commit = Context.commit

    async def after_suspension(self, command, *more):
        await commit(self, AssignDevice("wg0", key, Identity.local("Lea")), "")
        await commit(self, ChangePerson(Identity.local("Lea"), "Lea", is_suspended=True), "")
        return await commit(self, command, *more)

    monkeypatch.setattr(Context, "commit", after_suspension)
    await assign(office)
    assert key not in access(office)


async def test_a_dry_run_and_its_retried_change_agree(office):
    key = await with_laptop(office)
    await office.ask("person_suspend", who="Lea")

    preview = await assign(office, dry_run=True)
    assert (await office.peer("laptop"))["public_key"] == key
    first = await assign(office, request_id="once")
    again = await assign(office, request_id="once")

    assert not preview["handover"]["keeps_key"]
    assert first["handover"] == preview["handover"]
    assert again["peer"]["public_key"] == first["peer"]["public_key"]


async def test_a_key_cannot_be_kept_and_ended(office):
    await with_laptop(office)
    with pytest.raises(InvalidArgument, match="both kept and ended"):
        await assign(office, keep_key=True, end_key=True)
