"""The help desk tells namesakes apart, finds what it looks for, and sees every refusal."""

import re
from urllib.parse import urlencode

import pytest

from nefia.base.errors import Overloaded
from nefia.hub.actions import help_desk
from nefia.portal import words
from nefia.portal.site import Site
from nefia.state.commands import ChangePerson
from nefia.state.records import Identity
from tests.hub.actions.office import new_key
from tests.hub.actions.payroll_policy import POLICY
from tests.portal.payroll_office import admin, page_of, person, preview_of_list
from tests.portal.rows import add_device, add_guest, open_row
from tests.portal.visits import _without_nftables, add, invite, use
from tests.portal.web import Web, office, unformed
from tests.tiers import mostly_for_release

__all__ = ["_without_nftables", "admin", "office", "unformed"]

pytestmark = pytest.mark.slow

HISTORY = "Changes to and by this person"
ROUTER = ["10.77.0.20/32", "192.168.9.0/24"]


@pytest.fixture
async def web(office):
    """The payroll office on one machine, since nothing here fails over."""
    await office.tunnel("access_apply", policy=POLICY)
    return Web(office)


def unmarked(page, name):
    """Return where the page has this name without an address or an id behind it."""
    return re.findall(rf".{{0,30}}\b{name}\b(?! \((?:[a-z2-7]{{8}}|\S+@\S+)\)).{{0,30}}", page.text)


async def test_namesakes_are_told_apart_on_each_page(web, admin):
    first = await add_guest(web, "Tom", group="staff")
    preview = await preview_of_list(admin, "Name,Email,Group\nTom,roe@example.com,staff")
    links = await admin.press(preview, "Create links", namesake_0="yes")
    laptop = await add_device(web, "laptop", person=first)
    device = await open_row(admin, await admin.open("/"), laptop)
    whom = await admin.follow(device, "Give to a person")
    group = await admin.open("/group?name=staff")
    pages = [
        links,
        device,
        whom,
        group,
        await admin.press(whom, "Give it to Tom (roe@example.com)"),
        await admin.press(group, "Move", group="finance", **{f"person_{first}": "yes"}),
        await admin.follow(device, "Remove"),
        *[await admin.open(url) for url in ("/", "/people", "/groups", "/invitations")],
        *[
            await page_of(web, admin, first, step)
            for step in ("", "/suspend", "/remove", "/delete")
        ],
        await admin.open("/history?search=laptop+added"),
    ]

    for page in pages:
        assert "Tom (" in page.text, page.url
        assert unmarked(page, "Tom") == [], page.url
    assert "Ann (" not in (await admin.open("/")).text


@pytest.mark.release
async def test_a_question_about_a_device_names_its_person(web, admin):
    device = await admin.open("/device?name=pc")
    for link in (
        "Remove",
        "It is lost",
        "Send a new file",
        "New key",
        "Rename",
        "Give to a person",
    ):
        assert "It belongs to Ann" in (await admin.follow(device, link)).one(id="holder").text


@pytest.mark.release
async def test_a_link_is_shown_although_the_daemon_cannot_say_who_has_a_namesake(web, admin):
    ann = (await person(web, "Ann"))["id"]
    form = await admin.open(f"/invitations/new?person={ann}")
    web.refuses["portal_namesakes"] = Overloaded("busy")
    page = await admin.press(form, "Create link", name="phone")
    assert page.one(id="link")
    assert f"Ann ({ann})" in page.text


@pytest.mark.release
async def test_an_invited_device_gets_a_free_name_if_its_own_is_taken(web, admin):
    guest, page = await web.invited("phone", person="Ivy")
    machine = await add(web, "phone")

    web.loses.add("portal_use_invitation")
    await guest.press(page, "Set up this device")
    again = await guest.press(page, "Set up this device")

    assert again.private_key
    assert {"phone", "phone-Ivy"} == {each for each in await web.names() if "phone" in each}
    assert (await web.office.peer("phone"))["public_key"] == machine


async def test_an_error_about_a_field_that_the_page_lacks_is_shown(web, monkeypatch):
    def refuse(*_):
        raise words.Invalid("no_such_field", "It's <not> possible.")

    guest, page = await web.invited("phone")
    monkeypatch.setattr(Site, "new_secret", refuse)
    answer = await guest.press(page, "Set up this device")
    assert answer.one(role="alert").text == "It's <not> possible."


async def test_a_suspended_persons_router_is_disabled_and_stays_so(web, admin):
    await web.office.tunnel(
        "add", name="router", public_key=new_key(), person="Ann", allowed_ips=ROUTER
    )
    await web.office.ask("person_suspend", who="Ann")

    question = await admin.follow(await admin.open("/"), "Disable router")
    answer = await admin.press(question, "Disable device")
    await admin.press(await admin.open("/"), "Disable pc")
    await web.office.ask("person_resume", who="Ann")

    assert "router was disabled" in answer.text
    assert (await web.office.peer("router"))["state"] == "disabled"
    assert (await web.office.peer("pc"))["state"] == "disabled"


@pytest.mark.parametrize(
    "name",
    mostly_for_release(["ada", "an-administrator-with-a-long-address@example.com"], landing=1),
)
async def test_the_history_of_an_administrator_with_a_link_has_their_changes(web, admin, name):
    ada = await web.admin(name)
    await ada.press(await ada.open("/device?name=pc"), "Disable")
    await admin.press(await admin.open("/device?name=mac"), "Disable")
    imitator = await web.staff("eve", "it")
    await imitator.press(await imitator.open("/device?name=tablet"), "Disable")

    history = await admin.follow(await page_of(web, admin, name), HISTORY)

    assert "pc of wg0 is disabled" in history.text
    assert "to the portal is made" in history.text
    assert "mac" not in history.text
    assert "tablet" not in history.text


async def test_a_guests_history_has_their_devices_and_invitations(web, admin):
    ivy = (await person(web, "Ivy"))["id"]
    await use(web, await invite(admin, f"person={ivy}", name="phone"))
    await web.office.invite("pad", person=ivy)
    await web.office.tunnel("uninvite", name="pad")
    await web.office.tunnel("disable", name="phone")
    await web.office.tunnel("rotate", name="phone", public_key=new_key())
    await web.office.tunnel("rename", name="phone", new_name="mobile")
    await web.office.tunnel("remove", name="mobile")
    await add(web, "phone")

    history = await admin.follow(await page_of(web, admin, ivy), HISTORY)

    for said in (
        "phone to wg0 is made",
        "is revoked",
        "is disabled",
        "new key",
        "renamed",
        "removed",
    ):
        assert said in history.text
    assert history.text.count("phone of wg0 is added") == 1


@pytest.mark.release
async def test_a_guest_whom_0_11_has_added_again_has_none_of_the_deleted_guests_history(web, admin):
    await web.office.ask("person_set", who="Ivy", group="finance")
    await web.office.ask("person_delete", who="Ivy")
    await web.office.commit(ChangePerson(Identity.local("Ivy"), "Ivy"))
    await web.office.ask("person_suspend", who="Ivy")
    [only] = (await admin.follow(await page_of(web, admin, "Ivy"), HISTORY)).rows
    assert "is suspended" in only


async def test_a_search_finds_an_account_an_address_behind_a_router_and_a_loss(web, admin):
    await (await web.office.sign_in("jmueller", name="Jürgen")).add_device("pad")
    await add(web, "router", allowed_ips=ROUTER)
    await web.office.tunnel("reissue", name="mac", lost=True)

    async def found(typed):
        page = await admin.open(f"/?{urlencode({'search': typed})}")
        return [
            each.text.partition("@")[0]
            for each in page.all("a")
            if each.row and "/device?" in each.attrs["href"]
        ]

    assert await found("jmueller") == ["pad"]
    assert await found("192.168.9.77") == ["router"]
    assert await found("192.168.7.1 bra") == ["branch"]
    assert await found("192.168.10.1") == []
    assert await found("Lost") == ["mac"]


async def test_each_rule_has_a_line(web, admin):
    await web.office.tunnel("access_allow", group="staff", to=["192.168.50.0/24"])
    ann = (await person(web, "Ann"))["id"]
    for url in ("/", "/device?name=pc", "/groups", "/group?name=staff", f"/person?id={ann}"):
        lines = re.split(r"\s*<[^>]*>\s*", (await admin.open(url)).response.text)
        assert {"office except payroll", "192.168.50.0/24"} <= {*lines}, url


async def test_the_demos_devices_page_is_not_red(web, admin, monkeypatch):
    web.office.is_up = False
    assert "The tunnel is down" in (await admin.open("/")).text
    monkeypatch.setattr(help_desk, "is_demo", lambda *_: True)
    page = await admin.open("/")
    assert page.one(id="demo")
    assert "The tunnel is down" not in page.text


async def test_a_list_counts_its_unknown_groups_before_and_after(web, admin):
    preview = await preview_of_list(admin, "Name,Group\nYan,slaes\nZoe,slaes\nMax,staff")
    result = await admin.press(preview, "Create links")
    for page in (preview, result):
        assert "slaes (2)" in page.one(id="unknown-groups").text
        assert "staff" not in page.one(id="unknown-groups").text
