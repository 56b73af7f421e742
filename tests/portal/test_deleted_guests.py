"""No way of adding a guest hands out an earlier guest's id, and the newcomer goes by their name."""

import pytest
import trio

from nefia.api.hub import subjects
from nefia.state.commands import AddGrant
from nefia.state.limits import DAY_MS
from nefia.state.records import Grant, GrantKind, Identity
from tests.hub.actions.office import new_key, refused
from tests.portal.payroll_office import links_in, person, preview_of_list
from tests.portal.rows import add_device, add_guest
from tests.portal.visits import _without_nftables, invite  # noqa: F401
from tests.portal.web import *  # noqa: F403
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

ADDRESS = "ann@example.com"


async def by_owner(office, name):
    await office.tunnel("add", name="pc", public_key=new_key(), owner=name)


async def by_invitation(office, name):
    await (await office.invite("pc", owner=name)).use()


async def by_adding(office, name):
    await office.ask("person_add", name=name)


async def by_link(office, name):
    await office.admin(name)


async def by_new_owner(office, name):
    await office.tunnel("add", name="pc", public_key=new_key())
    await office.tunnel("set", name="pc", owner=name, keep_key=True)


async def by_list(office, name):
    await office.tunnel("add", name="pc", public_key=new_key())
    rows = [{"device": "pc", "person": name, "keep_key": True}]
    await office.ask("person_assign_many", service="wg0", assignments=rows)


WAYS = [by_owner, by_invitation, by_adding, by_link, by_new_owner, by_list]


async def delete(office, name):
    for device in (await office.ask("person_show", who=name))["devices"]:
        await office.tunnel("remove", name=device["public_key"])
    await office.ask("person_delete", who=name)


@pytest.mark.parametrize("name", mostly_for_release(["Ann", "A" * 255], landing=1))
@pytest.mark.parametrize("way", mostly_for_release(WAYS, landing=1))
async def test_each_guest_of_a_name_has_an_id_of_their_own(web, way, name):
    ids = set()
    for _ in range(3):
        await way(web.office, name)
        guest = await person(web, name)
        assert guest["name"] == name
        ids.add(guest["id"])
        await delete(web.office, name)
    assert len(ids) == 3


@pytest.mark.release
async def test_a_script_that_runs_again_finds_the_newcomer(web):
    office = web.office
    await delete(office, await add_guest(web, "Ann"))
    laptop = {"name": "laptop", "public_key": new_key(), "owner": "Ann"}
    await office.tunnel("add", **laptop)

    assert not (await office.tunnel("add", **laptop, if_needed=True)).get("differences")
    await office.tunnel("set", name="laptop", owner="Ann", unset=["expires"])
    await office.tunnel("add", name="phone", public_key=new_key(), owner="Ann")
    assert (await person(web, "Ann"))["devices"] == 2
    with refused("known_person"):
        await office.ask("person_add", name="ann")


async def test_a_guest_who_is_invited_again_keeps_her_address(web):
    await delete(web.office, await add_guest(web, ADDRESS))
    admin = await web.admin()
    preview = await preview_of_list(admin, f"Name,Email\nAnn Roe,{ADDRESS}")
    assert links_in(await admin.press(preview, "Create links"))
    ann = await person(web, "Ann Roe")
    signed_in = await web.office.admin(ADDRESS)

    assert (await admin.open(f"/invitations/new?new={ADDRESS}")).url.endswith(ann["id"])
    assert "who is known already" in (await preview_of_list(admin, ADDRESS)).text
    assert (await web.office.ask("person_suspend", who=ADDRESS))["person"]["id"] == ann["id"]
    with refused("signed_out"):
        await signed_in("me")


@pytest.mark.release
async def test_the_newcomers_name_ends_their_sign_ins_and_those_of_staff_of_that_name(web):
    await delete(web.office, await add_guest(web, "Ann"))
    await web.office.admin("Ann")
    await web.office.sign_in("a-1", name="Ann")
    assert (await web.office.ask("sign_in_revoke", who="Ann"))["revoked"] == 2


@pytest.mark.release
async def test_a_typed_number_is_part_of_a_name(web):
    second = await add_guest(web, "Intern #2")
    await delete(web.office, await add_guest(web, "Intern"))
    await add_device(web, "pc", owner="Intern")
    assert (await person(web, "Intern"))["id"] != second
    assert (await person(web, second))["devices"] == 0


@pytest.mark.release
async def test_a_guest_whom_0_11_has_invited_under_a_deleted_subject_stays_one_person(web):
    former = await add_guest(web, "Ann")
    await delete(web.office, former)
    link = Grant("0" * 64, GrantKind.INVITATION, "wg0", "pc", invitee=Identity.local("Ann"))
    await web.office.commit(AddGrant(link, DAY_MS))
    await add_device(web, "phone", owner="Ann")
    assert (await person(web, "Ann"))["id"] == former


@pytest.mark.parametrize("way", mostly_for_release(["link", "invitation"], landing=1))
async def test_a_guest_is_still_known_after_their_link_has_ended(web, way):
    if way == "link":
        await web.office.link("Ann", valid="1m")
    else:
        await web.office.invite("pc", owner="Ann", valid="1m")
    first = (await person(web, "Ann"))["id"]
    await trio.sleep(61)

    question = await invite(await web.admin(), "new=Ann", name="laptop")

    assert first in question.text
    assert not question.all(id="link")


@pytest.mark.parametrize("text", ["Ann", "Ann (2)", "Intern #2", "Room #2-abcdef", ADDRESS])
def test_only_a_mark_that_nefia_has_made_is_ignored(text):
    assert subjects.as_typed(text) == text
    assert subjects.as_typed(subjects.of_generation(text, 2)) == text
