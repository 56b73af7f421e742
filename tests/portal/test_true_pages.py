"""What the pages say about a leaver and their devices is true, also for a second administrator."""

import pytest

from tests.hub.actions.office import new_key
from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import page_of, person, preview_of_assignments

pytestmark = pytest.mark.slow


async def give(web, device, who):
    await web.office.ask("person_assign", service="wg0", name=device, who=who, end_key=True)


async def key_of(web, device):
    return (await web.office.peer(device))["public_key"]


async def test_end_all_access_asks_and_names_the_devices(web, admin):
    page = await page_of(web, admin, "Ann")
    assert not page.named("button", "End all access")

    question = await admin.follow(page, "End all access")

    assert "These devices stop working at once: pc." in question.text
    assert (await person(web, "Ann"))["state"] == "active"


@pytest.mark.release
async def test_a_suspended_persons_device_says_so_and_offers_no_enabling(web, admin):
    await web.office.ask("person_suspend", who="Ann")
    await web.office.tunnel("disable", name="mac")

    listed = await admin.open("/")
    assert "Person suspended" in listed.text
    assert listed.named("button", "Enable mac")
    assert not listed.named("button", "Enable pc")
    device = await admin.open("/device?name=pc")
    assert '<span class="badge bad">Person suspended</span>' in device.response.text
    assert not device.named("button", "Enable")


@pytest.mark.release
@pytest.mark.parametrize("who", ["Ivy", ""])
async def test_a_laptop_that_is_handed_on_no_longer_names_the_leaver(web, admin, who):
    await web.office.ask("person_suspend", who="Ann")
    await give(web, "pc", who)
    assert "Ann" not in (await admin.open("/device?name=pc")).text
    assert "Ann" not in (await admin.open("/people/assign")).text


@pytest.mark.release
@pytest.mark.parametrize("is_list", [False, True])
async def test_a_second_administrator_ends_no_key_that_the_first_has_sent(web, admin, is_list):
    if is_list:
        button = "Assign devices"
        question = await preview_of_assignments(admin, "pc,Ivy")
    else:
        button = "Give it to Ivy"
        question = await admin.press(await admin.open("/device/assign?name=pc"), button)
    await give(web, "pc", "Ivy")
    await web.office.tunnel("rotate", name="pc", public_key=(key := new_key()))

    again = await admin.press(question, button)

    assert again.all("p", **{"class": "notice bad"})
    if is_list:
        await admin.press(again, button)
    assert await key_of(web, "pc") == key


@pytest.mark.release
async def test_a_lost_group_is_explained_wherever_it_shows(web, admin):
    preview = await admin.press(await admin.open("/device/assign?name=pc"), "Give it to nobody")
    await give(web, "pc", "")
    pages = [await admin.open(each) for each in ("/", "/device?name=pc", "/group?name=(lost)")]

    assert not [each.url for each in (preview, *pages) if "(lost)" in each.text]
    assert not [each.url for each in pages if "when it changes hands" not in each.text]


@pytest.mark.release
async def test_no_form_has_an_owner_and_only_a_machines_has_a_group(web, admin):
    for url, has_group in (
        ("/add", True),
        ("/device?name=tablet", True),
        ("/device?name=pc", False),
    ):
        page = await admin.open(url)
        assert not page.all("input", name="owner")
        assert bool(page.all("input", name="group")) == has_group


@pytest.mark.release
async def test_a_guest_gets_another_name_once_the_form_says_that_it_is_the_same_user(web, admin):
    asked = await admin.press(await page_of(web, admin, "Ann", "/rename"), "Rename", name="Zoe")
    assert "does not end the former user's copy" in asked.text
    assert "Zoe was renamed" in (await admin.press(asked, "Rename", keep_key="yes")).text


@pytest.mark.release
async def test_the_portal_asks_once_about_a_namesake_who_gets_nothing_of_the_other(web, admin):
    await web.office.ask("person_remove", who="Ben")
    await web.office.ask("person_delete", who="Ben")
    for name in ("Ann", "Ben"):
        asked = await admin.press(await admin.open("/people/add"), "Add person", name=name)
        answer = await admin.press(asked, "Add person", namesake="yes")
        added = await person(web, f"{name} (2)")
        assert f"{name} ({added['id']}) was added" in answer.text
        assert (added["name"], added["state"], added["group"]) == (name, "active", None)
