"""A guest's second device must not escape the limits of the first because nobody named them."""

import pytest
import trio

from nefia.base.errors import Conflict, InvalidArgument
from tests.hub.actions.office import new_key, refused, restrict

pytestmark = pytest.mark.slow


async def by_command(office, **params):
    return await office.tunnel("invite", name="phone", person="vic", **params)


async def in_portal(office, **params):
    return await (await office.admin())("invite_person", name="phone", person="vic", **params)


every_door = pytest.mark.parametrize("door", [by_command, in_portal])


@every_door
@pytest.mark.parametrize("first", ["invited", "in use", "expired"])
async def test_an_invitation_without_an_expiry_is_refused(office, door, first):
    link = await office.invite("vic", expires="3s" if first == "expired" else "5h")
    if first != "invited":
        await link.use()
        await trio.sleep(4)

    with pytest.raises(Conflict, match="would not bind phone"):
        await door(office)

    invitations = (await office.tunnel("invitations"))["invitations"]
    assert "phone" not in [each["name"] for each in invitations]


@pytest.mark.parametrize(
    ("door", "stated"),
    [
        (by_command, {"expires": "30d"}),
        (by_command, {"unset": ["expires"]}),
        (in_portal, {"expires": "30d"}),
        (in_portal, {"person_expires": "30d"}),
    ],
)
async def test_a_stated_expiry_is_accepted_without_a_warning(office, door, stated):
    await (await office.invite("vic", expires="5h")).use()
    assert not (await door(office, **stated))["excesses"]


@every_door
async def test_the_persons_own_last_day_is_enough(office, door):
    await (await office.invite("vic", expires="5h")).use()
    await office.ask("person_set", who="vic", expires="30d")
    assert (await door(office))["url"]


@every_door
async def test_an_invitation_without_a_group_is_refused_beside_a_narrower_one(office, door):
    await restrict(office)
    await office.invite_as_0_10("vic", owner="", group="contractors")

    with refused("bound") as raised:
        await door(office)

    assert "--group contractors" in raised.value.hint
    assert not (await door(office, group="contractors"))["excesses"]


@pytest.mark.parametrize("second", ["conny-phone", "Connys.iPad", "conny2", "conny"])
async def test_an_invitation_makes_no_guest_of_a_devices_name(office, second):
    await (await office.invite("pc", owner="conny")).use()

    with pytest.raises(InvalidArgument):
        await office.ask("tunnel_invite", name=second)
    await (await office.invite(second, owner="conny")).use()

    [conny] = (await office.ask("person_list"))["people"]
    assert conny["devices"] == 2


async def test_a_new_owner_who_may_be_a_leaver_is_in_doubt(office):
    await office.ask("person_add", name="Robert Roe")
    await office.ask("person_remove", who="Robert Roe")
    asked = {"name": "pc", "owner": "robert.roe@example.com"}

    with refused("alike"):
        await office.tunnel("invite", **asked)

    assert (await office.tunnel("invite", **asked, is_namesake=True))["url"]


async def test_the_portal_asks_about_a_person_who_is_named_like_a_device(office):
    await office.ask("person_add", name="Conny")
    with refused("alike"):
        await (await office.admin())("invite_person", name="pc", new_person="conny-phone")


async def test_the_kind_of_a_device_and_a_domain_raise_no_doubt(office):
    names = "ann-laptop", "bob-laptop", "laptop-1", "laptop-2", "cy@example.com", "di@example.com"
    for name in names:
        assert (await office.tunnel("invite", name=name, owner=name))["url"]


async def assign(office):
    await office.ask("person_assign", service="wg0", name="phone", who="vic", keep_key=True)


async def assign_many(office):
    rows = [{"device": "phone", "person": "vic", "keep_key": True}]
    await office.ask("person_assign_many", service="wg0", assignments=rows)


async def assign_in_portal(office):
    await (await office.admin())("assign", name="phone", who="vic", keep_key=True)


@pytest.mark.parametrize("door", [assign, assign_many, assign_in_portal])
async def test_an_assigned_device_needs_an_expiry_like_the_others(office, door):
    await (await office.invite("vic", expires="5h")).use()
    await office.tunnel("add", name="phone", public_key=new_key())

    with pytest.raises(Conflict, match="would not bind phone"):
        await door(office)

    await office.tunnel("set", name="phone", expires="5h")
    await door(office)


async def test_a_leaver_takes_an_overlooked_device_without_an_expiry(office):
    await (await office.invite("vic", expires="5h")).use()
    await office.tunnel("add", name="phone", public_key=new_key())
    await office.ask("person_suspend", who="vic")
    await assign(office)
    assert (await office.peer("phone"))["state"] == "disabled"


async def with_own_laptop(office, **settings):
    """Bob's claims give him the group office. Return his sign-in, and his laptop's key."""
    await restrict(office)
    office.configure(groups=(("staff", "office"),), devices=5)
    bob = await office.sign_in("bob")
    await bob("add_device", name="laptop", public_key=(key := new_key()))
    if group := settings.pop("group", ""):
        await office.set_as_0_10(key, group=group)
    await office.tunnel("set", name=key, **settings)
    return bob, key


@pytest.mark.parametrize(
    ("limit", "lifted"),
    [({"group": "contractors"}, {"unset": ["group"]}), ({"expires": "5h"}, {"renews": True})],
)
async def test_staff_do_not_replace_a_device_that_was_restricted(office, limit, lifted):
    bob, key = await with_own_laptop(office, **limit)

    assert (await bob("devices"))["cannot_add"] == "restricted"
    with refused("restricted"):
        await bob("add_device", name="second", public_key=new_key())
    with refused("restricted"):
        await bob("remove", name=key)
    await bob("rotate", name=key, public_key=(key := new_key()))
    with refused("restricted"):
        await bob("add_device", name="second", public_key=new_key())

    await office.tunnel("set", name=key, **lifted)
    await bob("add_device", name="second", public_key=new_key())


@pytest.mark.parametrize("setting", [{"group": "office"}, {"unset": ["expires"]}])
async def test_a_setting_that_takes_nothing_away_stops_no_new_device(office, setting):
    bob, _ = await with_own_laptop(office, **setting)
    await bob("add_device", name="second", public_key=new_key())


async def test_nor_does_a_limit_that_the_person_has_too(office):
    bob, _ = await with_own_laptop(office, group="contractors", expires="5h")
    await office.ask("person_set", who="bob", group="contractors", expires="4h")
    await bob("add_device", name="second", public_key=new_key())
