"""What the pages say about a leaver and their devices is true, also for a second administrator."""

import pytest

from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import page_of, person

pytestmark = pytest.mark.slow


async def give(web, device, who):
    await web.office.ask("person_assign", service="wg0", name=device, who=who, keep_key=True)


async def key_of(web, device):
    return (await web.office.peer(device))["public_key"]


async def test_end_all_access_asks_and_names_the_devices(web, admin):
    page = await page_of(web, admin, "Ann")
    assert not page.named("button", "End all access")

    question = await admin.follow(page, "End all access")

    assert "These devices stop working at once: pc." in question.text
    assert (await person(web, "Ann"))["state"] == "active"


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


@pytest.mark.parametrize("who", ["Ivy", ""])
async def test_a_laptop_that_is_handed_on_no_longer_names_the_leaver(web, admin, who):
    await web.office.ask("person_suspend", who="Ann")
    await give(web, "pc", who)
    assert "Ann" not in (await admin.open("/device?name=pc")).text
    assert "Ann" not in (await admin.open("/people/assign")).text


async def test_a_list_drops_the_leavers_label_too_but_not_that_of_an_imported_device(web, admin):
    await web.office.tunnel("set", name="tablet", owner="Reception")
    rows = [
        {"device": "pc", "person": "Ivy", "end_key": True},
        {"device": "tablet", "person": "Ivy", "keep_key": True},
    ]
    await web.office.ask("person_assign_many", service="wg0", assignments=rows)
    assert (await web.office.peer("pc"))["owner"] == "Ivy"
    assert (await web.office.peer("tablet"))["owner"] == "Reception"


async def test_a_second_administrator_is_told_that_the_ticked_boxes_were_not_applied(web, admin):
    question = await admin.press(await admin.open("/device/assign?name=pc"), "Give it to Ivy")
    await give(web, "pc", "Ivy")
    key = await key_of(web, "pc")

    again = await admin.press(question, "Give it to Ivy", end_key="yes")

    assert "Somebody else has given the device to Ivy meanwhile" in again.text
    assert await key_of(web, "pc") == key
    assert "Needs a new file" in (await admin.press(again, "Give it to Ivy")).text


async def test_so_is_one_who_has_ticked_boxes_in_a_list(web, admin):
    preview = await admin.press(await admin.open("/people/assign"), "Preview", list="pc,Ivy")
    await give(web, "pc", "Ivy")

    again = await admin.press(preview, "Assign devices", end_key_0="yes")

    assert "its ticked boxes do not apply" in again.text
    people = await admin.follow(again, "give it to that person again")
    question = await admin.press(people, "Give it to Ivy again")
    assert "Needs a new file" in (await admin.press(question, "Give it to Ivy", end_key="yes")).text


async def test_a_lost_group_is_explained_wherever_it_shows(web, admin):
    preview = await admin.press(await admin.open("/people/assign"), "Preview", list="pc,Ivy")
    await give(web, "pc", "Ivy")
    pages = [await admin.open(each) for each in ("/", "/device?name=pc", "/group?name=(lost)")]

    assert not [each.url for each in (preview, *pages) if "(lost)" in each.text]
    assert not [each.url for each in pages if "when it changes hands" not in each.text]


async def test_the_form_says_why_a_label_is_refused(web, admin):
    page = await admin.press(await admin.open("/device?name=tablet"), "Save", owner="Ann", group="")
    assert "an owner is only a label" in page.text.lower()
    assert (await web.office.peer("tablet"))["owner"] is None


async def test_add_device_refuses_the_label_that_the_command_refuses(web, admin):
    page = await admin.press(await admin.open("/add"), "Add device", name="pad", owner="Ann")
    assert "only a label" in page.wrong["owner"]
    assert "pad" not in await web.names()


async def test_a_guest_gets_another_name_once_the_form_says_that_it_is_the_same_user(web, admin):
    asked = await admin.press(await page_of(web, admin, "Ann", "/rename"), "Rename", name="Zoe")
    assert "does not end the former user's copy" in asked.text
    assert "Zoe was renamed" in (await admin.press(asked, "Rename", keep_key="yes")).text


async def test_neither_a_group_nor_a_deletion_hides_a_labelled_device(web, admin):
    await web.office.tunnel("set", name="tablet", owner="Ivy")

    saved = await admin.press(await page_of(web, admin, "Ivy"), "Save", group="guests")
    refusal = await admin.press(await page_of(web, admin, "Ivy", "/delete"), "Delete")

    assert "does not bind the devices below" in saved.one(role="status").text
    assert "tablet" in saved.one(id="left-open").text
    assert "would go on working: tablet" in refusal.text
