"""People are renamed and deleted, and a leaver comes back by neither."""

import pytest
import trio

from nefia.base.errors import Conflict, NotFound
from nefia.state.records import MAX_FORMER_NAMES
from tests.hub.actions.office import refused
from tests.hub.actions.restoring import access, restore, save
from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import history, names, page_of, person, preview_of_list
from tests.portal.visits import invite, use

pytestmark = pytest.mark.slow


async def assert_refused_as(web, admin, name):
    """Try each way in which a name becomes a person with access."""
    office = web.office
    before = await names(web, state="active")
    for action, more in {"tunnel_invite": {"owner": name}, "sign_in_link": {}}.items():
        with pytest.raises(Conflict, match=r"known already|suspended|expired"):
            await office.ask(action, name=name, **more)
    await admin.press(await admin.open("/people/add"), "Add person", name=name)
    assert not (await invite(admin, f"new={name}", name="phone")).all(id="link")
    assert not (await preview_of_list(admin, name)).rows
    rows = [{"device": "tablet", "person": name}]
    [row] = (await office.ask("person_assign_many", service="wg0", assignments=rows, dry_run=True))[
        "results"
    ]
    assert row["problem"] or row["after"]["state"] != "active"
    with refused("known_person"):
        await office.ask("person_rename", who="Ben", name=name, keep_key=True)
    assert await names(web, state="active") == before


@pytest.mark.release
async def test_a_renamed_person_keeps_their_id_their_group_and_their_devices(web, admin):
    before, reached = await person(web, "Ann"), access(web.office)
    form = await admin.follow(await page_of(web, admin, "Ann"), "Rename")

    asked = await admin.press(form, "Rename", name="Ann  Roe")
    page = await admin.press(asked, "Rename", keep_key="yes")

    assert "Ann Roe was renamed" in page.text
    assert await person(web, "Ann Roe") == before | {"name": "Ann Roe", "former_names": ["Ann"]}
    assert access(web.office) == reached
    assert (await web.office.peer("pc"))["owner"] == "Ann Roe"
    assert (await history(web))[-1] == f"the person Ann ({before['id']}) is renamed to Ann Roe"
    with refused("known_person"):
        await web.office.invite("Ann-Roe")


async def test_no_sign_in_undoes_a_renaming(web):
    await web.office.sign_in("bob")
    await web.office.ask("person_rename", who="Bob", name="Robert")
    await web.office.sign_in("bob", "contractor")
    assert await names(web) == ["Robert"]


@pytest.mark.parametrize("deletes", [False, True])
@pytest.mark.parametrize("ends", ["removed", "expired"])
async def test_a_leaver_stays_refused_under_each_name(web, admin, ends, deletes):
    office = web.office
    await office.ask("person_rename", who="Ivy", name="Ivy-Roe")
    if ends == "removed":
        await office.ask("person_remove", who="Ivy")
    else:
        await office.ask("person_set", who="Ivy", expires="1s")
        await trio.sleep(2)
    await office.ask("person_rename", who="Ivy", name="Gone")
    if deletes:
        await office.ask("person_delete", who="Gone")

    assert ("Gone" in await names(web)) != deletes
    for name in ("Ivy", "ivy", "Ivy-Roe", "Gone"):
        await assert_refused_as(web, admin, name)


@pytest.mark.release
async def test_a_deleted_employee_cannot_sign_in_until_resumed(web, admin):
    bob = await web.office.sign_in("bob")
    question = await admin.follow(await page_of(web, admin, "Bob"), "Delete")
    assert "They stay refused" in question.text

    assert "Bob" not in (await admin.press(question, "Delete")).text.removeprefix("Bob was deleted")

    with refused("signed_out"):
        await bob("me")
    with refused("not_admitted"):
        await web.office.sign_in("bob")
    with refused("known_person"):
        await web.office.ask("person_add", name="Robert", subject="bob")
    await admin.press(await admin.follow(await admin.open("/people?show=deleted"), "Bob"), "Resume")
    await web.office.sign_in("bob")
    assert "Bob" in await names(web)


@pytest.mark.release
async def test_an_active_guest_is_forgotten_with_their_group_and_their_links(web, admin):
    await web.office.ask("person_set", who="Ivy", group="finance")
    link = await web.office.invite("phone", person="Ivy")

    await web.office.ask("person_delete", who="Ivy")

    with pytest.raises(NotFound):
        await person(web, "Ivy")
    with refused("bad_link"):
        await link.use()
    assert (await admin.open("/group?name=finance")).rows == []
    await use(web, await invite(admin, "new=Ivy", name="pad"))
    assert (await person(web, "Ivy"))["group"] is None


@pytest.mark.release
async def test_a_guest_who_is_invited_after_a_deletion_is_listed_and_can_be_suspended(web, admin):
    await web.office.ask("person_delete", who="Ivy")
    await (await web.office.invite("Ivy")).use()
    assert (await web.office.ask("person_suspend", who="Ivy"))["person"]["state"] == "suspended"
    assert (await web.office.peer("Ivy"))["state"] == "disabled"


@pytest.mark.release
async def test_somebody_with_a_device_is_not_deleted(web, admin):
    assert not (await page_of(web, admin, "Ann", "/delete")).named("button", "Delete")
    with refused("has_devices"):
        await web.office.ask("person_delete", who="Ann")


async def test_administrators_neither_rename_nor_delete_themselves(web):
    ada = await web.office.admin("ada")
    with refused("not_allowed"):
        await ada("rename_person", who="ada", name="eve")
    with refused("not_allowed"):
        await ada("delete_person", who="ada")


@pytest.mark.release
async def test_a_restore_brings_back_no_deleted_leaver(web, admin):
    snapshot = save(web.office)
    key = (await web.office.peer("pc"))["public_key"]
    await web.office.ask("person_remove", who="Ann")
    await web.office.ask("person_delete", who="Ann")

    await restore(web.office, snapshot)

    assert (await person(web, "Ann"))["state"] == "deleted"
    assert key not in access(web.office)


@pytest.mark.release
async def test_a_repeated_renaming_gets_its_first_answer(web, admin):
    await web.office.ask("person_rename", who="Ivy", name="Eve")
    params = {"who": "Eve", "name": "Zoe", "request_id": "once"}
    first = await web.office.ask("person_rename", **params)
    await web.office.fail_over()
    assert await web.office.ask("person_rename", **params) == first


@pytest.mark.release
async def test_no_former_name_is_dropped_to_make_room(web, admin):
    for number in range(MAX_FORMER_NAMES):
        await web.office.ask("person_rename", who="Ivy", name=f"Ivy {number}")
    with refused("often_renamed"):
        await web.office.ask("person_rename", who="Ivy", name="Eve")
