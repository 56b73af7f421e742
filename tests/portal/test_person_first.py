"""The help desk invites people, assigns lists of devices, and sends links for new files."""

import csv

import pytest

from nefia.state.records import Identity
from tests.hub.actions.office import restrict, split_person, states
from tests.hub.actions.restoring import access
from tests.portal.payroll_office import preview_of_assignments
from tests.portal.visits import (
    _without_nftables,  # noqa: F401
    add,
    end_all_access,
    in_days,
    invite,
    person_page,
    use,
)
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow


def of_guest(subject):
    return f"person={Identity.local(subject).id}"


async def test_a_contractors_two_devices_share_one_person_a_group_and_a_last_day(web):
    admin, office = await web.admin(), web.office
    await restrict(office)
    typed = {"name": "laptop", "group": "contractors", "expires": in_days(3)}
    await use(web, await invite(admin, "search=Gina+Roe", **typed))

    chooser = await admin.open("/invitations/new?search=gina+ROE")
    form = await admin.follow(chooser, "Invite Gina Roe")
    await use(web, await admin.press(form, "Create link", name="phone"))
    laptop, phone = await office.peer("laptop"), await office.peer("phone")
    for setting in ("person", "group", "expires_at", "owner"):
        assert phone[setting] == laptop[setting] is not None
    await end_all_access(admin, await person_page(admin, "Gina Roe"))
    assert not access(office).keys() & {laptop["public_key"], phone["public_key"]}


@pytest.mark.release
async def test_a_refused_invitation_changes_nobody(web):
    admin, office = await web.admin(), web.office
    await use(web, await invite(admin, "new=Gina", name="laptop", group="contractors"))
    before = await office.ask("person_list")
    for search, typed, text in (
        ("new=Tom", {"name": "laptop"}, "A device has this name"),
        (of_guest("Gina"), {"name": "laptop", "group": "office"}, "A device has this name"),
        ("new=Gina", {"name": "pad", "group": "office"}, "is known already as Gina"),
        ("new=GINA", {"name": "pad"}, "is known already as Gina"),
    ):
        assert text in (await invite(admin, search, **typed)).text
    assert await office.ask("person_list") == before


@pytest.mark.release
async def test_an_invitation_names_the_devices_that_its_changes_affect(web):
    admin = await web.admin()
    await use(web, await invite(admin, "new=Gina", name="laptop", group="contractors"))
    assert "has already: laptop." in (await admin.open(f"/invitations/new?{of_guest('Gina')}")).text
    assert "also binds" not in (await invite(admin, of_guest("Gina"), name="pad")).text
    assert "also binds laptop" in (await invite(admin, of_guest("Gina"), name="pad", group="")).text


async def test_a_list_makes_no_unrestricted_twin_of_a_contractor(web):
    admin = await web.admin()
    await use(web, await invite(admin, "new=Gina+Roe", name="laptop", group="contractors"))
    before = await web.office.ask("person_list")
    for pasted in ("Name\ngina roe", "Email,Name\ngina@example.com,Gina Roe"):
        preview = await admin.press(await admin.open("/invitations/many"), "Preview", list=pasted)
        assert "Create 0 invitations" in preview.text
    assert "was not invited" in (await admin.press(preview, "Create links")).text
    assert await web.office.ask("person_list") == before


async def test_the_group_of_an_earlier_device_is_proposed_for_the_person(web):
    admin, office = await web.admin(), web.office
    await restrict(office)
    await (await office.invite_as_0_10("gina", owner="", group="contractors")).use()
    assert "person's group" in (await invite(admin, of_guest("gina"), name="pad", group="")).text
    await use(web, await invite(admin, of_guest("gina"), name="pad"))
    assert (await office.peer("pad"))["group"] == "contractors"


async def test_a_guests_second_device_needs_an_end_too(web):
    admin, office = await web.admin(), web.office
    await (await office.invite("vic", expires="5h")).use()

    refused = await invite(admin, of_guest("vic"), name="phone")
    assert "each have a last day" in refused.text
    assert not refused.all(id="link")

    await use(web, await admin.press(refused, "Create link", lasts="1"))
    assert (await office.peer("phone"))["expires_at"]


async def test_ending_access_is_no_success_while_a_labelled_device_works(web):
    admin, office = await web.admin(), web.office
    await (await office.invite("bob")).use()
    await add(web, "phone", owner="Bob")

    suspended = await end_all_access(admin, await person_page(admin, "bob"))
    question = await admin.follow(suspended, "Remove devices")
    removed = await admin.press(question, "Remove devices")

    for page in (suspended, removed):
        assert page.one(role="status").attrs["class"] == "notice bad"
        assert "phone" in page.one(id="left-open").text
        assert "has ended this person's access" not in page.text
    await admin.press(await admin.follow(removed, "phone"), "Disable")
    assert "has ended this person's access" in (await person_page(admin, "bob")).text


async def test_an_administrator_invites_a_device_of_their_own_but_lifts_no_limit(web):
    admin = await web.admin()
    await web.office.ask("person_set", who="desk", group="office")
    form = await admin.open(f"/invitations/new?{of_guest('desk')}")
    assert not form.all(name="group")
    fields = form.named("button", "Create link")[0].form.fields | {"name": "pad"}
    assert (await admin.post(form.url, fields | {"old_group": "office"})).status == 403
    await use(web, await admin.press(form, "Create link", name="pad"))
    assert (await web.office.peer("pad"))["group"] == "office"


async def test_emptied_fields_of_a_device_are_as_if_never_set(web):
    admin, office = await web.admin(), web.office
    name = (await (await office.sign_in("bob", "contractor")).add_device("laptop"))["name"]
    await office.set_as_0_10(name, group="quarantine")
    page = await admin.open(f"/device?name={name}")
    page = await admin.press(page, "Save", expires=in_days(300))
    page = await admin.press(page, "Save", group="", expires="")
    assert "Groupcontractors" in page.text
    assert "Extended whenever its owner signs in" in page.text
    assert (await office.peer(name))["expires_at"][:10] == "2026-09-22"


async def test_an_expiry_that_is_emptied_under_a_mistyped_issuer_is_not_lifted(web):
    admin, office = await web.admin(), web.office
    name = (await (await office.sign_in("bob", "contractor")).add_device("laptop"))["name"]
    office.configure(issuer="https://mistyped.example.com")
    await admin.press(await admin.open(f"/device?name={name}"), "Save", expires="")
    office.configure()
    assert (await office.peer(name))["expires_at"]
    assert "Extended whenever" in (await admin.open(f"/device?name={name}")).text


async def test_a_guests_emptied_expiry_does_not_exempt_the_device_later(web):
    admin, office = await web.admin(), web.office
    await (await office.invite("kiosk", expires="1h")).use()
    await admin.press(await admin.open("/device?name=kiosk"), "Save", expires="")
    assert (await office.peer("kiosk"))["expires_at"] is None
    await office.sign_in("bob")
    await office.ask("person_assign", service="wg0", name="kiosk", who="Bob", end_key=True)
    await office.sign_in("bob")
    assert (await office.peer("kiosk"))["expires_at"]


async def test_a_list_is_checked_and_previewed(web):
    admin = await web.admin()
    await split_person(web.office)
    form = await admin.open("/people/assign")
    assert "list" in (await admin.press(form, "Preview", list="laptop")).wrong
    wrong = await admin.press(form, "Preview", list="typo\tTom\nphone\t<script>x</script>")
    assert "typo: wg0 has no such peer" in wrong.text
    assert (len(wrong.all("script")), wrong.named("button", "Assign devices")) == (1, [])
    await web.office.ask("person_set", who="phone", expires="72h")
    preview = await preview_of_assignments(admin, "laptop,Gina Roe\nphone,Gina Roe")
    assert preview.text.count("No longer ends") == 1
    assert preview.rows == ["laptop", "phone"]
    await admin.press(preview, "Assign devices")
    counts = {name: devices for name, (_, devices) in (await states(web.office)).items()}
    assert counts == {"desk": 0, "Gina Roe": 2, "phone": 0}


async def test_a_lost_phone_is_replaced_once_despite_a_lost_answer(web):
    admin, old = await web.admin(), await add(web)
    form = await admin.follow(await admin.open("/device?name=tablet"), "It is lost")
    web.loses.add("portal_reissue")
    page = await admin.press(await admin.press(form, "Revoke key and create link"), "Try again")
    assert "The old key is revoked." in page.text
    assert old not in access(web.office)
    assert (await use(web, page)).private_key
    assert sum("new key" in what for what, _ in await web.office.history()) == 2


async def test_a_lost_phone_of_staff_gets_advice_that_fits_its_person(web):
    admin = await web.admin()
    phone = await (await web.office.sign_in("bob")).add_device("phone")
    url = f"/device?name={phone['name']}"
    form = await admin.follow(await admin.open(url), "It is lost")
    assert "also end its owner's sign-ins" in form.text
    await web.office.ask("person_suspend", who="bob")
    refused = await admin.press(form, "Revoke key and create link")
    assert "remove the device to revoke its key" in refused.text
    page = await admin.open(url)
    assert "Send a new file" not in page.text
    await admin.press(await admin.follow(page, "It is lost"), "Remove device")
    await web.office.ask("person_resume", who="bob")
    assert phone["public_key"] not in access(web.office)


@pytest.mark.release
async def test_all_outdated_files_are_replaced_through_links(web):
    admin, office = await web.admin(), web.office
    for name in ("a", "b", "off"):
        await add(web, name, owner="x;=2+2")
    await add(web, "router", allowed_ips=["10.9.0.0/24"])
    await office.tunnel("disable", name="off")
    await office.tunnel("defaults", client={"dns": ["10.1.0.53"]})
    form = await admin.follow(await admin.open("/?show=outdated"), "Replace outdated files")
    web.loses.add("portal_reissue")
    page = await admin.press(await admin.press(form, "Create 2 links"), "Try again")
    assert page.text.count("x;=2+2") == 2
    assert (await admin.open(form.url)).text.count("has an open link") == 2
    file = (await admin.press(page, "Download the links")).response.content.decode("utf-8-sig")
    for row in csv.DictReader(file.splitlines()):
        assert row["Person"] == "x;'=2+2"
        assert "10.1.0.53" in (await use(web, row["Link"])).file
    assert (await admin.open(form.url)).rows == ["off x;=2+2", "router"]


async def test_staff_see_none_of_these_pages(web):
    staff = await web.staff("anna")
    await add(web)
    paths = (
        "people/assign",
        "invitations/outdated",
        "invitations/new?new=x",
        "device/reissue?name=x",
    )
    for path in paths:
        assert (await staff.open(f"/{path}")).status == 403
