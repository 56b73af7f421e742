"""Every form is sent from a page that a colleague's change has outdated.

It acts on what its reader saw, or does nothing and says so. A new form fails here until it has a
row in one of the two tables.
"""

import re
from unittest.mock import AsyncMock

import pytest

from nefia.base.errors import NoLeader
from nefia.hub.actions.grants import GrantActions
from nefia.tls.tunnel_keys import public_key_of
from tests.hub.actions.office import new_key
from tests.portal.forms import NEW_KEY, SCENES, ask, history
from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import employ, page_of, person
from tests.portal.visits import add, use
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


def operator(action, **params):
    async def change(web):
        await web.office.ask(action, **params)

    change.__name__ = "-".join([action, *params])
    return change


def peer(command, name, **params):
    change = operator(f"tunnel_{command}", service="wg0", name=name, **params)
    change.__name__ = "-".join([command, *params])
    return change


def replaced(name):
    """The device is reported lost, and its replacement has the name."""

    async def replacement(web):
        await use(web, (await web.office.tunnel("reissue", name=name, lost=True))["url"])

    return replacement


def name_passes_on(name):
    async def another_device(web):
        await web.office.tunnel("remove", name=name)
        await add(web, name, group="staff")

    return another_device


async def rekeyed_for_a_thief(web):
    await web.office.tunnel("rotate", name="pc", public_key=new_key())


async def second_device(web):
    await web.office.tunnel("add", name="phone", public_key=new_key(), person="Ann")


async def another_link(web):
    await web.office.tunnel("uninvite", name="phone")
    await web.office.invite("phone", person="Ben")


async def another_zoe(web):
    await web.office.invite("Zoe")


async def all_have_links(web):
    for name in ("pc", "mac", "tablet"):
        await web.office.tunnel("reissue", name=name)


async def deleted_leaver(web):
    await web.office.ask("person_remove", who="Ann")
    await web.office.ask("person_delete", who="Ann")


async def newcomer(web):
    await employ(web, "Cy", "pad")


async def other_rule(web):
    await web.office.tunnel("access_allow", group="finance", to=["10.6.0.1"])


async def provider_recovers(web):
    await web.office.sign_in("anna")


async def drained_elsewhere(web):
    await web.office.ask("drain", id="n3")


async def resumed_and_drained_by_an_operator(web):
    await web.office.ask("resume", id="n2")
    await web.office.ask("drain", id="n2")


async def signs_in_again(web):
    await web.admin("ada")


DOES_NOTHING = {
    "use_an_invitation": [another_link],
    "sign_in": [operator("sign_in_revoke", who="ada")],
    "confirm_held_losses": [provider_recovers],
    "add_an_own_device": [operator("person_set", who="bob", device_limit=0)],
    "add_a_device": [peer("rename", "tablet", new_name="kiosk")],
    "save_a_device": [
        name_passes_on("tablet"),
        peer("set", "tablet", group="guests"),
        peer("set", "tablet", expires="1h"),
    ],
    "disable_a_device": [
        replaced("pc"),
        name_passes_on("pc"),
        peer("set", "pc", allowed_ips=["10.77.0.20/32", "192.168.9.0/24"]),
    ],
    "enable_a_device": [rekeyed_for_a_thief],
    "renew_a_device": [peer("set", "old", expires="9000h"), name_passes_on("old")],
    "replace_a_key": [replaced("pc"), name_passes_on("pc")],
    "report_a_loss": [replaced("pc"), name_passes_on("pc"), peer("reissue", "pc", lost=True)],
    "send_a_new_file": [replaced("pc"), peer("reissue", "pc")],
    "remove_a_device": [replaced("pc"), name_passes_on("pc")],
    "rename_a_device": [peer("rename", "pc", new_name="laptop"), name_passes_on("pc")],
    "hand_a_leavers_device_on": [
        rekeyed_for_a_thief,
        operator("person_set", who="Ivy", group="staff"),
    ],
    "add_a_person": [operator("person_add", name="Zoe")],
    "assign_a_list": [replaced("tablet"), peer("set", "tablet", group="guests")],
    "save_a_person": [
        operator("person_set", who="Ann", group="guests"),
        operator("person_set", who="Ann", expires="1h"),
    ],
    "resume_a_person": [deleted_leaver, rekeyed_for_a_thief],
    "remove_a_persons_devices": [second_device, operator("person_suspend", who="Ann")],
    "rename_a_person": [operator("person_rename", who="Ann", name="Ann Lee", keep_key=True)],
    "delete_a_person": [
        operator("person_suspend", who="Ivy"),
        peer("invite", "phone", person="Ivy"),
    ],
    "move_people": [operator("person_set", who="Ann", group="guests")],
    "invite_a_new_person": [another_zoe],
    "invite_and_move_a_person": [
        operator("person_set", who="Ann", group="guests"),
        operator("person_set", who="Ann", expires="1h"),
    ],
    "invite_a_list": [another_zoe],
    "revoke_an_invitation": [another_link],
    "replace_outdated_files": [all_have_links],
    "set_the_name_servers": [
        operator("tunnel_defaults", service="wg0", client={"dns": ["1.1.1.1"]})
    ],
    "add_a_rule": [other_rule],
    "add_a_name": [other_rule],
    "remove_a_name": [other_rule],
    "include_a_group": [other_rule],
    "change_the_default": [other_rule],
    "begin_maintenance": [drained_elsewhere],
    "end_maintenance": [resumed_and_drained_by_an_operator],
}
STILL_ACTS = {
    "sign_out": [newcomer],
    "end_a_sign_in": [signs_in_again],
    "revoke_a_passkey": [signs_in_again],
    "end_all_access": [second_device],
    "report_a_loss": [peer("reissue", "pc"), peer("rename", "pc", new_name="laptop")],
    "save_a_person": [operator("person_set", who="Ann", device_limit=3)],
    "save_a_device": [newcomer],
}
"""The change leaves the reader's decision as right as it was."""


def rows(table, landing):
    cases = [(name, change) for name, changes in table.items() for change in changes]
    cases.sort(key=lambda case: case[0] != "report_a_loss")
    return mostly_for_release(cases, landing=landing)


def label(case):
    return f"{case[0]}-{case[1].__name__}"


def test_every_form_has_a_row():
    assert DOES_NOTHING.keys() | STILL_ACTS.keys() == SCENES.keys()


async def send_after(web, admin, name, change):
    """Return the form, its answer, and what the history gains by it."""
    form = await SCENES[name][1](web, admin)
    await change(web)
    before = await history(web)
    answer = await (form.browser or admin).press(form.page, form.button, **form.typed)
    return form, answer, (await history(web))[len(before) :]


@pytest.mark.landing(first=3)
@pytest.mark.parametrize("case", rows(DOES_NOTHING, landing=30), ids=label)
async def test_a_stale_form_does_nothing_and_says_so(web, admin, case):
    _, answer, gained = await send_after(web, admin, *case)
    assert gained == []
    assert answer.status < 500
    notices = [each.attrs["class"] for each in answer.all("p") if "class" in each.attrs]
    is_told = "notice bad" in notices or answer.all(role="status", **{"class": "notice warn"})
    assert answer.status >= 400 or is_told, answer.text


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("case", rows(STILL_ACTS, landing=4), ids=label)
async def test_a_form_acts_if_what_its_reader_saw_still_holds(web, admin, case):
    form, answer, gained = await send_after(web, admin, *case)
    assert re.search(form.says, answer.text), answer.text
    assert len(gained) == len(form.events), gained


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "link", ["It is lost", "Send a new file", "New key", "Remove", "Rename", "Give to a person"]
)
async def test_a_link_of_a_stale_page_asks_nothing_about_the_replacement(web, admin, link):
    stale = await admin.open("/device?name=pc")
    await replaced("pc")(web)
    page = await admin.follow(stale, link)
    assert page.url.endswith("/?search=pc")
    assert page.one(role="status").attrs["class"] == "notice bad"


@pytest.mark.release
async def test_a_link_of_a_stale_list_asks_nothing_about_another_invitation(web, admin):
    await web.office.invite("phone")
    stale = await admin.open("/invitations")
    await another_link(web)
    assert not (await admin.follow(stale, "Revoke phone")).named("button", "Revoke link")


@pytest.mark.release
async def test_reloading_a_loss_leaves_the_replacement_its_key(web, admin):
    form = await admin.open("/device/reissue?name=pc&lost=1")
    key = (await use(web, await admin.press(form, "Revoke key and create link"))).private_key
    assert (await admin.press(form, "Revoke key and create link")).status == 410
    assert (await web.office.peer("pc"))["public_key"] == public_key_of(key)


@pytest.mark.release
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_loss_that_broke_off_before_its_link_goes_on_unless_it_is_replaced(
    web, admin, monkeypatch, is_replaced
):
    form = await admin.open("/device/reissue?name=pc&lost=1")
    with monkeypatch.context() as patch:
        patch.setattr(GrantActions, "store_invitation", AsyncMock(side_effect=NoLeader("none")))
        failed = await admin.press(form, "Revoke key and create link")
    if is_replaced:
        await use(web, (await web.office.tunnel("reissue", name="pc"))["url"])
    key = (await web.office.peer("pc"))["public_key"]

    answer = await admin.press(failed, "Try again")

    assert bool(answer.all(id="link")) != is_replaced
    assert (await web.office.peer("pc"))["public_key"] == key


async def test_reloading_brings_no_revoked_link_back(web, admin):
    form = await admin.open("/device/reissue?name=pc")
    await admin.press(form, "Create link")
    await web.office.tunnel("uninvite", name="pc")
    assert (await admin.press(form, "Create link")).status == 410
    assert (await web.office.tunnel("invitations"))["invitations"] == []


@pytest.mark.release
async def test_a_repeated_new_key_leaves_a_key_that_has_connected(web, admin):
    form = await admin.open("/device/rotate?name=pc")
    web.loses.add("portal_rotate")
    failed = await admin.press(form, "Replace key")
    web.office.connect((await web.office.peer("pc"))["public_key"])
    await admin.press(failed, "Try again")
    assert len([each for each in await history(web) if NEW_KEY in each]) == 1


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("name", "action", "undo"),
    [
        ("disable_a_device", "portal_disable", peer("enable", "pc")),
        ("enable_a_device", "portal_enable", peer("disable", "pc")),
        ("end_all_access", "portal_suspend_person", operator("person_resume", who="Ann")),
        ("resume_a_person", "portal_resume_person", operator("person_suspend", who="Ann")),
    ],
)
async def test_a_retry_does_not_overrule_a_colleague(web, admin, name, action, undo):
    form = await SCENES[name][1](web, admin)
    web.loses.add(action)
    failed = await admin.press(form.page, form.button)
    await undo(web)
    before = await history(web)
    answer = await admin.press(failed, "Try again")
    assert await history(web) == before
    assert answer.one(role="status").attrs["class"] == "notice bad"


@pytest.mark.release
async def test_an_invitation_is_not_made_for_a_group_that_the_form_did_not_show(web, admin):
    form = await admin.follow(await page_of(web, admin, "Ann"), "Invite a device")
    await web.office.ask("person_set", who="Ann", group="finance")
    again = await admin.press(form, "Create link", name="phone")
    assert (await web.office.tunnel("invitations"))["invitations"] == []
    assert again.one(id="group").attrs["value"] == "finance"
    assert (await admin.press(again, "Create link", name="phone")).all(id="link")
    assert (await person(web, "Ann"))["group"] == "finance"


@pytest.mark.release
async def test_a_form_of_the_last_release_names_no_key_and_does_nothing(web, admin):
    form = (await admin.open("/device/rotate?name=pc")).named("button", "Replace key")[0].form
    before = await history(web)
    await admin.post("/device/rotate?name=pc", form.fields | {"key": ""})
    assert await history(web) == before
    assert (await ask(admin, "/device/rotate?name=pc", "Replace key")).private_key
