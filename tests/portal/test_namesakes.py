"""A name selects nothing: each link and form acts on its own row, also beside a namesake.

The steps come from the portal's list of routes, so a new one fails here until it has a case.
"""

import re
from functools import partial
from urllib.parse import parse_qs, urlsplit

import pytest
from attrs import frozen

from nefia.portal.app import ROUTES
from tests.hub.actions.office import refused
from tests.portal.payroll_office import links_in, person, preview_of_list
from tests.portal.rows import add_device, add_guest, changed, open_row, records
from tests.portal.visits import _without_nftables, in_days, invite, use  # noqa: F401
from tests.portal.web import *  # noqa: F403
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

LONG = "maximiliane.mustermann-schmidt@subsidiary"
"""Longer than the name of a device."""

# A step is the name of a link, or a button with what is typed into its form.
OF_DEVICES = {
    "/device/remove": ["Remove", ("Remove device", {})],
    "/device/reissue": ["It is lost", ("Revoke key and create link", {})],
    "/device": [("Save", {"expires": in_days(9)})],
    "/device/disable": [("Disable", {})],
    "/device/enable": [("Enable", {})],
    "/device/renew": [("Renew", {"days": "7"})],
    "/device/rotate": ["New key", ("Replace key", {})],
    "/device/rename": ["Rename", ("Rename", {"name": "desk"})],
    "/device/assign": ["Give to a person", ("Give it to nobody", {}), ("Give it to nobody", {})],
}
NEED_THE_NAME = ("/device", "/device/renew")
"""These would admit the expired device, which is refused while its namesake works."""
OF_PEOPLE = {
    "/person/suspend": ["End all access", ("End all access", {})],
    "/person": [("Save", {"group": "guests"})],
    "/person/resume": [("Resume", {})],
    "/person/remove": ["Remove devices", ("Remove devices", {})],
    "/person/rename": ["Rename", ("Rename", {"name": "Tim"})],
    "/person/delete": ["Delete", ("Delete", {})],
}


@frozen
class Laptops:
    """The addresses of two devices of one name, and the ids of their people, of one name too."""

    expired: str
    live: str
    first_tom: str
    second_tom: str


async def two_laptops(web) -> Laptops:
    first_tom = await add_guest(web, "Tom")
    second_tom = await add_guest(web, "Tom")
    expired = await add_device(web, "laptop", person=first_tom, has_expired=True)
    live = await add_device(web, "laptop", person=second_tom)
    return Laptops(expired, live, first_tom, second_tom)


async def take(admin, page, steps):
    for step in steps:
        if isinstance(step, str):
            page = await admin.follow(page, step)
        else:
            page = await admin.press(page, step[0], **step[1])
    return page


def key_of(web, address):
    return records(web)[address][0].public_key


def test_every_form_about_a_device_or_a_person_has_a_case():
    forms = {path for path, _, methods in ROUTES if "POST" in methods}
    about_one = {path for path in forms if path.split("/")[1] in ("device", "person")}
    assert OF_DEVICES.keys() | OF_PEOPLE.keys() == about_one


@pytest.mark.parametrize("path", mostly_for_release([*OF_DEVICES], landing=1))
async def test_a_form_of_an_expired_device_leaves_its_namesake_alone(web, path):
    laptops = await two_laptops(web)
    if path == "/device/enable":
        for address in (laptops.expired, laptops.live):
            await web.office.tunnel("disable", name=key_of(web, address))
    admin = await web.admin()
    before = records(web)

    page = await open_row(admin, await admin.open("/"), laptops.expired)
    answer = await take(admin, page, OF_DEVICES[path])

    if path in NEED_THE_NAME:
        assert "another has got its name" in answer.text
        assert changed(before, records(web)) == set()
    else:
        assert changed(before, records(web)) == {laptops.expired}


@pytest.mark.release
@pytest.mark.parametrize("which", [0, 1])
@pytest.mark.parametrize("path", OF_PEOPLE)
async def test_a_form_of_a_person_leaves_their_namesake_alone(web, path, which):
    toms = [await add_guest(web, "Tom"), await add_guest(web, "Tom")]
    devices = []
    if path in ("/person/resume", "/person/remove"):
        for at, tom in enumerate(toms):
            devices.append(await add_device(web, f"pc-{at}", person=tom))
            await web.office.ask("person_suspend", who=tom)
    admin = await web.admin()
    before = records(web)

    page = await open_row(admin, await admin.open("/people"), toms[which])
    await take(admin, page, OF_PEOPLE[path])

    meant = devices[which] if path == "/person/remove" else toms[which]
    assert changed(before, records(web)) == {meant}


@pytest.mark.release
async def test_every_link_to_a_device_has_its_key(web):
    laptops = await two_laptops(web)
    admin = await web.admin()
    await admin.press(await admin.open("/add"), "Add device", name="kiosk", group="staff")
    await web.office.label("kiosk", "Tommy")
    await web.office.ask("person_suspend", who=laptops.first_tom)
    desk = (await person(web, "desk"))["id"]
    people = [f"/person?id={each}" for each in (desk, laptops.first_tom)]

    for url in ("/", "/group?name=staff", "/access/who?to=10.9.0.1", *people):
        links = [urlsplit(each.attrs["href"]) for each in (await admin.open(url)).all("a")]
        queries = [parse_qs(each.query) for each in links if each.path.startswith("/device")]
        assert queries, url
        assert all("key" in each for each in queries), url


@pytest.mark.release
async def test_a_typed_name_of_two_devices_leads_to_their_list(web):
    await two_laptops(web)
    page = await (await web.admin()).open("/device/remove?name=laptop")
    assert "Several devices have this name" in page.text
    assert len(page.rows) == 2


@pytest.mark.release
async def test_the_page_of_a_removed_device_does_not_lead_to_its_namesake(web):
    laptops = await two_laptops(web)
    admin = await web.admin()
    page = await open_row(admin, await admin.open("/"), laptops.expired)
    await web.office.tunnel("remove", name=key_of(web, laptops.expired))
    answer = await admin.follow(page, "Remove")
    assert "out of date" in answer.text
    assert urlsplit(answer.url).path == "/"


async def test_a_link_for_a_new_file_does_not_end_that_of_a_namesake(web):
    laptops = await two_laptops(web)
    links = {}
    for address in (laptops.expired, laptops.live):
        links[address] = (await web.office.tunnel("reissue", name=key_of(web, address)))["url"]

    for address, link in links.items():
        before = records(web)
        assert (await use(web, link)).private_key
        assert changed(before, records(web)) & links.keys() == {address}


@pytest.mark.parametrize("is_one_person", mostly_for_release([False, True], landing=1))
async def test_the_repeat_of_a_loss_never_takes_a_namesake_that_is_lost_too(web, is_one_person):
    tom = await add_guest(web, "Tom")
    other = tom if is_one_person else await add_guest(web, "Tom")
    expired = await add_device(web, "laptop", person=other, has_expired=True)
    live = await add_device(web, "laptop", person=tom)
    await web.office.tunnel("reissue", name=key_of(web, expired), lost=True)
    old_key = key_of(web, live)
    link = (await web.office.tunnel("reissue", name=old_key, lost=True))["url"]
    show = partial(await web.office.admin(), "show", name=old_key, follows_key=True)

    if is_one_person:
        with refused("shared_name"):
            await show()
        return
    await use(web, link)
    assert (await show())["device"]["peer"]["public_key"] == key_of(web, live)
    await web.office.tunnel("remove", name=key_of(web, live))
    with refused("no_such_peer"):
        await show()


async def test_a_link_for_a_new_file_shows_the_name_of_its_own_device(web):
    laptops = await two_laptops(web)
    await add_device(web, "laptop-2")
    await web.office.tunnel("reissue", name=key_of(web, laptops.expired))
    admin = await web.admin()

    page = await open_row(admin, await admin.open("/"), laptops.live)
    made = await take(admin, page, ["Send a new file", ("Create link", {})])

    assert made.one("h1").text == "The link for laptop"
    for shown in (await admin.open("/invitations"), await admin.open("/history")):
        assert "link for laptop-2" not in shown.text
        assert "laptop-2 to" not in shown.text
    assert [row.partition("Tom")[0] for row in (await admin.open("/invitations")).rows] == [
        "laptop",
        "laptop",
    ]


@pytest.mark.parametrize(
    "path", mostly_for_release(["/person/suspend", "/person", "/person/delete"], landing=1)
)
async def test_a_notice_says_which_namesake_it_is_about(web, path):
    await add_guest(web, "Tom")
    tom = await add_guest(web, "Tom")
    admin = await web.admin()
    answer = await take(admin, await admin.open(f"/person?id={tom}"), OF_PEOPLE[path])
    assert re.search(rf"Tom \({tom}\) (is suspended|was saved|was deleted)\.", answer.text)


@pytest.mark.release
async def test_the_notice_of_a_handover_says_which_namesake_has_the_device(web):
    await add_guest(web, "Tom")
    tom = await add_guest(web, "Tom")
    await add_device(web, "pc")
    admin = await web.admin()
    give = f"Give it to Tom ({tom})", {}
    answer = await take(admin, await admin.open("/device/assign?name=pc"), [give, give])
    assert f"pc now belongs to Tom ({tom})." in answer.text


@pytest.mark.release
async def test_the_files_of_links_tell_namesakes_apart(web):
    toms = [await add_guest(web, "Tom"), await add_guest(web, "Tom")]
    for at, tom in enumerate(toms):
        await use(web, (await web.office.tunnel("invite", name=f"pc-{at}", person=tom))["url"])
    await web.office.tunnel("defaults", client={"dns": ["10.1.0.53"]})
    admin = await web.admin()
    form = await admin.open("/invitations/outdated")
    [button] = [each for each in form.all("button") if "link" in each.text]

    new_files = await admin.press(form, button.text.strip())
    invitations = await invite_list(admin, "Tom", namesake_0="yes")

    for at, tom in enumerate(toms):
        assert f"pc-{at},Tom ({tom})," in new_files.file
    assert f"Tom ({(await person(web, 'Tom (3)'))['id']})," in invitations.file


@pytest.mark.parametrize("answer", mostly_for_release(["new", "known"], landing=1))
async def test_a_name_in_a_list_of_assignments_asks(web, answer):
    known = await add_guest(web, "Tom", group="finance")
    for name in ("pc", "phone"):
        await add_device(web, name)
        await web.office.label(name, "Tom")
    admin = await web.admin()
    form = await admin.open("/people/assign")

    question = await admin.press(form, "Preview", list=form.one("textarea").text)
    assert not question.named("button", "Assign devices")
    assert not (await admin.press(question, "Preview")).named("button", "Assign devices")
    field = question.one("select").attrs["name"]
    preview = await admin.press(question, "Preview", **{field: known if answer == "known" else "+"})
    for _ in range(2):  # The second is a double click.
        assert "is assigned" in (await admin.press(preview, "Assign devices", in_use="keep")).text

    counts = {subject: it["devices"] for subject, it in (await guests(web)).items()}
    assert counts == ({"Tom": 2} if answer == "known" else {"Tom": 0, "Tom (2)": 2})


@pytest.mark.release
async def test_an_id_and_a_guests_whole_address_select_in_a_list_of_assignments(web):
    tom = await add_guest(web, "Tom")
    await add_guest(web, "ann@example.com")
    await web.office.sign_in("eve", name="boss@example.com")
    await add_device(web, "pc")
    admin = await web.office.admin()

    for who, asks in ((tom, False), ("ann@example.com", False), ("boss@example.com", True)):
        rows = [{"device": "pc", "person": who, "keep_key": True}]
        [result] = (await admin("assign_many", assignments=rows, dry_run=True))["results"]
        assert bool(result["problem"]) == asks


@pytest.mark.release
async def test_a_list_of_assignments_gives_away_the_machine_and_not_its_namesake(web):
    machine = await add_device(web, "laptop", has_expired=True)
    await web.office.label("laptop", "Ivy")
    await add_device(web, "laptop", person=await add_guest(web, "Tom"))
    admin = await web.admin()
    before = records(web)
    form = await admin.open("/people/assign")

    by_name = await admin.press(form, "Preview", list="laptop,Ivy")
    assert "2 devices have this name" in by_name.text
    preview = await admin.press(form, "Preview", list=form.one("textarea").text)
    await admin.press(preview, "Assign devices", in_use="keep")
    assert changed(before, records(web)) == {machine}


# New people.


async def guests(web):
    people = (await web.office.ask("person_list"))["people"]
    return {each["subject"]: each for each in people if each["name"] != "desk"}


async def invite_list(admin, text, **ticked):
    return await admin.press(await preview_of_list(admin, text), "Create links", **ticked)


@pytest.mark.parametrize(
    "known_by", mostly_for_release(["invitation", "link", "renaming"], landing=1)
)
async def test_a_new_person_is_never_a_guest_of_that_name(web, known_by):
    admin = await web.admin()
    if known_by == "invitation":
        await invite(admin, "new=Tom", name="laptop", group="guests")
    elif known_by == "link":
        await web.admin("Tom")
    else:
        await web.office.ask("person_rename", who=await add_guest(web, "Tom"), name="Tim")
    first = (await guests(web))["Tom"]

    question = await invite(admin, "new=Tom", name="phone", group="finance")
    assert first["id"] in question.text
    await admin.press(question, "Create link", namesake="yes")

    found = await guests(web)
    assert found["Tom"] == first
    assert found["Tom (2)"]["group"] == "finance"


async def test_a_name_in_a_list_asks_and_then_makes_a_person_with_a_device_of_their_own(web):
    admin = await web.admin()
    [first] = links_in(await invite_list(admin, "Name,Group\nTom,guests"))

    assert links_in(await invite_list(admin, "Name,Group\nTom,finance")) == []
    [second] = links_in(await invite_list(admin, "Name,Group\nTom,finance", namesake_0="yes"))

    await use(web, first)
    await use(web, second)
    assert (await web.office.peer("Tom"))["group"] == "guests"
    assert (await web.office.peer("Tom-2"))["group"] == "finance"


async def test_a_row_says_how_it_changes_a_guest_and_asks_again_after_a_colleague(web):
    admin = await web.admin()
    await invite_list(admin, "Email,Group\ntom@example.com,guests")
    preview = await preview_of_list(admin, "Email,Group\nTom@example.com,finance")
    assert "Their group changes from guests to finance" in preview.text
    await web.office.ask("person_set", who="tom@example.com", group="interns")

    again = await admin.press(preview, "Create links")

    assert "Their group changes from interns to finance" in again.text
    assert (await person(web, "tom@example.com"))["group"] == "interns"
    await admin.press(again, "Create links")
    assert (await person(web, "tom@example.com"))["group"] == "finance"


@pytest.mark.release
async def test_a_whole_address_leads_to_its_guest(web):
    tom = await add_guest(web, "tom@example.com", group="guests")
    form = await (await web.admin()).open("/invitations/new?new=Tom@example.com")
    assert form.url.endswith(f"?person={tom}")


@pytest.mark.parametrize("lists", mostly_for_release([2, 1], landing=1))
async def test_two_long_addresses_are_two_people(web, lists):
    admin = await web.admin()
    addresses = [f"{LONG}.example.com", f"{LONG}.example.org"]
    texts = addresses if lists == 2 else ["\n".join(addresses)]
    links = [link for text in texts for link in links_in(await invite_list(admin, text))]
    for link in links:
        await use(web, link)
    found = await guests(web)
    assert {subject: it["devices"] for subject, it in found.items()} == dict.fromkeys(addresses, 1)


@pytest.mark.release
@pytest.mark.parametrize(
    ("stored", "address"),
    [
        (LONG[:40], f"{LONG}.example.com"),
        (LONG[:40], LONG[:40]),
        ("tom-vpn@example.com", "tom+vpn@example.com"),
    ],
)
async def test_an_address_that_an_earlier_list_may_have_cut_is_in_doubt(web, stored, address):
    known = await add_guest(web, stored)
    admin = await web.admin()
    preview = await preview_of_list(admin, f"Email,Group\n{address},finance")
    assert known in preview.text
    assert links_in(await admin.press(preview, "Create links")) == []


@pytest.mark.parametrize("way", mostly_for_release(["invite", "list", "add", "assign"], landing=1))
async def test_a_deleted_guests_id_passes_to_nobody(web, way):
    former = await add_guest(web, "Tom")
    await web.office.ask("person_delete", who=former)
    admin = await web.admin()

    if way == "invite":
        await invite(admin, "new=Tom", name="laptop")
    elif way == "list":
        await invite_list(admin, "Tom")
    elif way == "add":
        await admin.press(await admin.open("/people/add"), "Add person", name="Tom")
    else:
        await add_device(web, "pc")
        preview = await admin.press(await admin.open("/people/assign"), "Preview", list="pc,Tom")
        await admin.press(preview, "Assign devices", in_use="keep")

    assert (await person(web, "Tom"))["id"] != former


@pytest.mark.release
async def test_the_page_of_a_deleted_guest_does_not_act_on_staff_who_take_that_id_as_a_name(web):
    former = await add_guest(web, "Tom")
    admin = await web.admin()
    question = await admin.open(f"/person/suspend?id={former}")
    await web.office.ask("person_delete", who=former)
    await web.office.sign_in("eve", name=former)
    assert (await admin.press(question, "End all access")).status == 404
