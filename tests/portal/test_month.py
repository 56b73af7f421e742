"""A month at the help desk: a leaver, a laptop that is handed on, and teams that change."""

import pytest

from tests.hub.actions.payroll_policy import POLICY
from tests.portal.payroll_office import preview_of_assignments
from tests.portal.visits import (
    _without_nftables,  # noqa: F401
    add,
    end_all_access,
    hear,
    invite,
    person_page,
)
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

OPENS = "This opens 10.99.0.20 (payroll) on 443/tcp to"


@pytest.fixture
async def admin(web):
    """Lea is in finance. Ann and Ben are staff, and Ivy has no group."""
    await web.office.tunnel("access_apply", policy=POLICY)
    for name, device, group in (
        ("Lea", "laptop", "finance"),
        ("Ann", "pc", ""),
        ("Ben", "mac", ""),
    ):
        await add(web, device, group=group)
        await web.office.ask("person_add", name=name)
        await web.office.ask("person_assign", service="wg0", name=device, who=name, keep_key=True)
        if not group:
            await web.office.ask("person_set", who=name, group="staff")
    await web.office.ask("person_add", name="Ivy")
    return await web.admin()


def ticked(page) -> list[str]:
    return [each.attrs["name"] for each in page.all("input", type="checkbox", checked="")]


async def group_of(web, device):
    return (await web.office.peer(device))["group"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("has_left", [True, False])
@pytest.mark.parametrize(
    ("button", "group"), [("Give it to Ivy", None), ("Give it to nobody", "(lost)")]
)
async def test_a_laptop_leaves_its_key_and_its_group_behind(web, admin, has_left, button, group):
    key = (await web.office.peer("laptop"))["public_key"]
    if has_left:
        await end_all_access(admin, await person_page(admin, "Lea"))

    question = await admin.press(await admin.open("/device/assign?name=laptop"), button)
    assert not question.all("input", type="checkbox")
    assert "loses its key" in question.text
    assert OPENS not in question.text
    assert (await web.office.peer("laptop"))["public_key"] == key

    device = await admin.press(question, button)
    assert "Needs a new file" in device.text
    assert await group_of(web, "laptop") == group
    assert (await web.office.peer("laptop"))["public_key"] != key


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("clears_box", [False, True])
@pytest.mark.parametrize(("who", "group"), [("Ivy", "finance"), ("Ann", "staff")])
async def test_a_machines_key_ends_unless_its_box_is_cleared(web, admin, clears_box, who, group):
    key = await add(web, "tablet", group="finance")
    button = f"Give it to {who}"
    question = await admin.press(await admin.open("/device/assign?name=tablet"), button)
    assert ticked(question) == ["end_key"]
    assert (OPENS in question.text) == (group == "finance")
    assert ("loses the group finance" in question.text) == (group != "finance")

    await admin.press(question, button, **({"end_key": None} if clears_box else {}))

    assert (await web.office.ask("person_show", who=who))["person"]["group"] == group
    assert await group_of(web, "tablet") == group
    assert ((await web.office.peer("tablet"))["public_key"] == key) == clears_box


@pytest.mark.release
async def test_a_handover_that_is_sent_again_ends_no_later_key(web, admin):
    await web.office.ask("person_suspend", who="Lea")
    question = await admin.press(await admin.open("/device/assign?name=laptop"), "Give it to Ivy")
    await admin.press(question, "Give it to Ivy")
    peer = await web.office.peer("laptop")

    await admin.press(question, "Give it to Ivy")

    assert await web.office.peer("laptop") == peer


@pytest.mark.release
@pytest.mark.parametrize("answer", ["keep", "end"])
async def test_a_list_asks_once_about_its_machines_and_keeps_no_persons_key(web, admin, answer):
    key = await add(web, "tablet", group="finance")
    preview = await preview_of_assignments(admin, "laptop,Ivy\ntablet,Ben")
    assert preview.text.count("Loses its key") == 1
    assert "Was finance" in preview.text

    await admin.press(preview, "Assign devices", in_use=answer)

    assert await group_of(web, "tablet") == "staff"
    assert ((await web.office.peer("tablet"))["public_key"] == key) == (answer == "keep")
    assert "Needs a new file" in (await admin.open("/device?name=laptop")).text


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("way", ["person", "device", "add", "invite new", "invite known"])
async def test_each_way_into_finance_asks_first(web, admin, way):
    await web.office.ask("person_set", who="Lea", group="staff")
    await add(web, "tablet", group="staff")
    ids = {it["name"]: it["id"] for it in (await web.office.ask("person_list"))["people"]}
    url, button, typed = {
        "person": (f"/person?id={ids['Ann']}", "Save", {"group": "finance"}),
        "device": ("/device?name=tablet", "Save", {"group": "finance"}),
        "add": ("/add", "Add device", {"name": "new", "group": "finance"}),
        "invite new": (
            "/invitations/new?new=Zoe",
            "Create link",
            {"name": "new", "group": "finance"},
        ),
        "invite known": (
            f"/invitations/new?person={ids['Ann']}",
            "Create link",
            {"name": "new", "group": "finance"},
        ),
    }[way]
    before = web.office.tunnels.digest()

    question = await admin.press(await admin.open(url), button, **typed)
    assert question.one("h1").text == "Open payroll?"
    assert OPENS in question.text
    assert web.office.tunnels.digest() == before

    assert (await admin.press(question, "Confirm")).one("h1").text != "Open payroll?"
    assert web.office.tunnels.digest() != before


async def test_a_change_that_opens_nothing_guarded_is_not_asked_about(web, admin):
    saved = await admin.press(await person_page(admin, "Lea"), "Save", group="staff")
    assert "Lea was saved" in saved.text
    assert (await invite(admin, "new=Zoe", name="new", group="staff")).all(id="link")


async def test_a_confirmation_holds_only_for_the_gains_that_were_shown(web, admin):
    question = await admin.press(await person_page(admin, "Ann"), "Save", group="finance")
    await web.office.tunnel("access_allow", group="finance", to=["payroll"], ports=["22/tcp"])

    again = await admin.press(question, "Confirm")

    assert "22/tcp" in again.text
    assert await group_of(web, "pc") == "staff"


async def test_a_list_of_invitations_names_the_gain(web, admin):
    form = await admin.open("/invitations/many")
    preview = await admin.press(form, "Preview", list="zoe@example.com", group="finance")
    assert f"{OPENS} the invited zoe@example.com" in preview.text
    assert "Gains payroll" in preview.text
    assert "zoe@example.com" in (await admin.press(preview, "Create links")).text
    assert (await web.office.tunnel("invitations"))["invitations"]


async def test_a_team_is_dissolved(web, admin):
    await add(web, "kiosk", group="staff")
    groups = await admin.open("/groups")
    assert groups.rows == ["finance", "staff", "Without a group"]
    assert (
        "1 personLea 1 device payroll (443/tcp) office except payroll Guarded: payroll"
        in groups.text
    )
    staff = await admin.follow(groups, "staff")
    assert staff.rows == ["Ann", "Ben"]
    assert "kiosk" in staff.one(id="unowned").text
    everybody = {each.attrs["name"]: "yes" for each in staff.all("input", type="checkbox")}
    assert "Tick the people" in (await admin.press(staff, "Move", group="finance")).text

    question = await admin.press(staff, "Move", group="finance", **everybody)
    assert f"{OPENS} pc of Ann, mac of Ben" in question.text
    assert await group_of(web, "pc") == "staff"

    assert "2 people moved to finance" in (await admin.press(question, "Confirm")).text
    assert [await group_of(web, each) for each in ("pc", "mac")] == ["finance", "finance"]
    history = await admin.open("/history?search=payroll")
    assert history.text.count("pc of Ann, mac of Ben") == 1


async def test_nobody_moves_if_one_of_them_cannot(web, admin):
    await web.office.tunnel("set", name="mac", allowed_ips=["10.77.0.20", "192.168.9.0/24"])
    staff = await admin.open("/group?name=staff")
    everybody = {each.attrs["name"]: "yes" for each in staff.all("input", type="checkbox")}

    refusal = await admin.press(staff, "Move", group="finance", **everybody)

    assert "a device of Ben cannot be changed here" in refusal.text
    assert await group_of(web, "pc") == "staff"


async def test_people_are_not_moved_to_a_group_without_a_name(web, admin):
    staff = await admin.open("/group?name=staff")
    everybody = {each.attrs["name"]: "yes" for each in staff.all("input", type="checkbox")}

    refusal = await admin.press(staff, "Move", group="", **everybody)

    assert "Enter the group to move them to." in refusal.text
    assert await group_of(web, "pc") == "staff"


async def test_emptying_a_devices_group_asks_first_if_the_default_opens_more(web, admin):
    await web.office.tunnel("access_apply", policy=POLICY | {"default": "group:finance"})
    await add(web, "kiosk", group="staff")

    question = await admin.press(await admin.open("/device?name=kiosk"), "Save", group="")

    assert OPENS in question.text
    assert await group_of(web, "kiosk") == "staff"


async def test_a_group_in_another_case_is_named_as_such_and_its_device_is_not_green(web, admin):
    saved = await admin.press(await person_page(admin, "Ann"), "Save", group="Staff")
    web.office.connect((await web.office.peer("pc"))["public_key"])

    device = await admin.open("/device?name=pc")
    for page in (saved, device, await admin.open("/group?name=Staff"), await admin.open("/access")):
        assert "The groups Staff and staff differ only in case" in page.text
    for page in (device, await admin.open("/")):
        assert not page.all("span", **{"class": "badge good"})
        assert "Connected, reaches nothing" in page.text


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("is_list", [False, True])
async def test_a_handover_asks_again_if_the_device_has_changed_hands_since_the_question(
    web, admin, is_list
):
    if is_list:
        button = "Assign devices"
        question = await preview_of_assignments(admin, "pc,Ivy")
    else:
        button = "Give it to Ivy"
        question = await admin.press(await admin.open("/device/assign?name=pc"), button)
    await web.office.ask("person_assign", service="wg0", name="pc", who="Ben", end_key=True)

    again = await admin.press(question, button)

    assert "Ben" in again.text
    assert (await web.office.peer("pc"))["owner"] == "Ben"


async def test_a_handover_is_found_in_the_history_by_both_names(web, admin):
    await web.office.ask("person_suspend", who="Lea")
    question = await admin.press(await admin.open("/device/assign?name=laptop"), "Give it to Ivy")
    await admin.press(question, "Give it to Ivy")

    for name in ("Lea", "Ivy"):
        history = await admin.open(f"/history?search={name}")
        assert "(Lea), and has lost its key" in history.text
    assert "Needs a new file" in (await person_page(admin, "Ivy")).text


async def test_an_own_group_that_the_persons_overrides_is_shown(web, admin):
    await web.office.ask("person_set", who="Lea", group="staff")
    await web.office.set_as_0_10("laptop", group="finance")

    assert "laptop" in (await admin.open("/group?name=finance")).one(id="overridden").text
    lea = await person_page(admin, "Lea")
    assert "own group finance applies again" in lea.text
    assert "by the device's own group" in (await admin.press(lea, "Save", group="")).text


async def test_an_invitation_into_finance_has_one_event_by_whoever_made_it(web, admin):
    question = await invite(admin, "new=Zoe", name="till", group="finance")
    assert f"{OPENS} the new device till" in question.text
    told = len(await web.office.history())

    await admin.press(question, "Confirm")

    [by] = [by for detail, by in (await web.office.history())[told:] if "payroll" in detail]
    assert by.startswith("desk (portal")


async def test_a_move_to_a_group_without_rules_says_so(web, admin):
    staff = await admin.open("/group?name=staff")
    first = staff.all("input", type="checkbox")[0].attrs["name"]
    question = await admin.press(staff, "Move", group="stuff", **{first: "yes"})
    assert "The group stuff has no rules" in question.text


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("choice", ["keep", "end"])
async def test_a_list_of_used_devices_asks_once_what_becomes_of_their_keys(web, admin, choice):
    keys = {}
    for name in ("one", "two"):
        await add(web, name)
        keys[name] = (await web.office.peer(name))["public_key"]
        await hear(web.office, keys[name], "192.0.2.7:51820", handshake=1_000)
    preview = await preview_of_assignments(admin, "one,Ivy\ntwo,Ivy")

    unanswered = await admin.press(preview, "Assign devices")
    assert "Nothing was assigned yet" in unanswered.text
    assert "is assigned" in (await admin.press(unanswered, "Assign devices", in_use=choice)).text

    for name, key in keys.items():
        assert ((await web.office.peer(name))["public_key"] == key) == (choice == "keep")
