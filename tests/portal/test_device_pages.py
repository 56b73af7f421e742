"""What administrators and staff see and do."""

import re

import pytest
import trio

from nefia.base.errors import NoLeader
from nefia.portal import devices
from nefia.portal.site import MAX_SEEDS
from nefia.tls.tunnel_keys import public_key_of
from tests.hub.actions.office import BRANCH, HOUR
from tests.portal.visits import ODD, add, in_days
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow


async def test_a_link_signs_in_once_and_by_a_button(web):
    browser, url = web.browser(), f"/login/{(await web.office.link('desk')).secret}"
    await web.browser().open(url)
    form = await browser.open(url)
    assert not (await browser.open("/")).named("button", "Sign out")

    web.loses.add("portal_use_link")
    home = await browser.press(await browser.press(form, "Sign in"), "Try again")
    assert "The hub runs on n1" in home.text
    assert "nefia portal login" in (await web.browser().open(url)).text

    cookies = dict(browser.client.cookies)
    assert "You are signed out" in (await browser.press(home, "Sign out")).text
    assert not browser.client.cookies
    browser.client.cookies.update(cookies)
    assert "Your sign-in has ended" in (await browser.open("/")).text


async def test_the_list_has_pages_a_search_and_connected_devices_first(web, monkeypatch):
    monkeypatch.setattr(devices, "PAGE_ROWS", 2)
    for name in "abc":
        key = await add(web, f"pc-{name}")
    web.office.connect(key)
    admin = await web.admin()

    first = await admin.press(await admin.open("/?search=PC-"), "Disable pc-a")
    assert first.url.endswith("/?search=PC-")
    assert first.rows == ["pc-c", "pc-a"]
    assert "pc-a was disabled." in first.text
    assert "1 of 5" in first.text
    second = await admin.follow(first, "Next page")
    assert (second.rows, second.named("a", "Next page")) == (["pc-b"], [])
    assert "was disabled" not in second.text
    assert (await admin.follow(second, "First page")).rows == first.rows
    assert (await admin.open("/?show=disabled")).rows == ["pc-a"]
    assert (await admin.open("/?show=connected")).rows == ["pc-c"]
    assert "No device matches" in (await admin.open("/?search=" + "x" * 300)).text


@pytest.mark.release
async def test_adding_a_device(web):
    admin = await web.admin()
    form = await admin.follow(await admin.open("/"), "Add device")
    typed = {"name": "front desk", "group": "guests", "expires": in_days(3)}
    web.refuses["portal_show"] = NoLeader("it comes after the change")
    page = await admin.press(form, "Add device", **typed)

    peer = await web.office.peer("front-desk")
    assert (peer["person"], peer["group"]) == (None, "guests")
    assert peer["public_key"] == public_key_of(page.private_key)
    reloaded = await admin.press(form, "Add device", **typed)
    assert "If you have saved it, you are done" in reloaded.text
    assert page.private_key not in reloaded.response.text

    assert not await admin.is_connected(page)
    web.office.connect(peer["public_key"])
    assert await admin.is_connected(page)
    assert "name" in (await admin.press(await admin.open("/add"), "Add device", **typed)).wrong


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("path", "action"), [("/add", "add"), ("/mine/add", "add_device")])
async def test_a_lost_key_is_replaced(web, path, action):
    browser = await web.staff("ida", "it")
    web.loses.add(f"portal_{action}")
    failed = await browser.press(await browser.open(path), "Add device", name="phone")
    [name] = await web.names()
    lost = (await web.office.peer(name))["public_key"]
    page = await browser.press(failed, "Try again")
    assert (await web.office.peer(name))["public_key"] == public_key_of(page.private_key) != lost


@pytest.mark.release
async def test_a_browser_keeps_the_seeds_of_its_latest_forms(web):
    admin = await web.admin()
    forms = [await admin.open("/add") for _ in range(MAX_SEEDS + 1)]
    assert len([name for name in admin.client.cookies if "seed" in name]) == MAX_SEEDS
    assert (await admin.press(forms[1], "Add device", name="second")).private_key
    assert (await admin.press(forms[0], "Add device", name="first")).status == 422
    assert await web.names() == {"second"}

    await admin.press(await admin.open("/"), "Sign out")
    assert not admin.client.cookies


async def test_the_page_with_a_key_ends_only_the_seed_of_its_own_form(web):
    admin = await web.admin()
    first = await admin.open("/add")
    second = await admin.open("/add")
    key = (await admin.press(second, "Add device", name="two")).private_key
    assert (await admin.press(first, "Add device", name="one")).private_key
    assert (await admin.press(second, "Add device", name="two")).status == 422
    assert (await web.office.peer("two"))["public_key"] == public_key_of(key)


async def test_a_form_gives_each_name_a_key_of_its_own(web):
    admin = await web.admin()
    form = await admin.open("/add")
    web.loses.add("portal_add")
    await admin.press(form, "Add device", name="one")
    other = await admin.press(form, "Add device", name="other")
    assert public_key_of(other.private_key) != (await web.office.peer("one"))["public_key"]


async def test_bad_input_is_kept_and_explained(web):
    admin = await web.admin()
    page = await admin.open("/add")
    good = {"name": "tablet", "group": "guests", "expires": in_days(3)}
    for field, value, says in [
        ("name", "", "Enter a name"),
        ("name", "x" * 41, "40 characters"),
        ("name", "a/b", "letters, digits"),
        ("name", "printer", "has this name already"),
        ("group", "a b", "letters, digits"),
        ("expires", "soon", "Enter a date"),
        ("expires", in_days(-1), "is over"),
        ("expires", "9999-12-31", "too far"),
        ("public_key", "\N{SNOWMAN}" * 44, "not a WireGuard key"),
    ]:
        page = await admin.press(page, "Add device", **good | {field: value})
        assert (page.status, list(page.wrong)) == (422, [field])
        assert says in page.wrong[field]
        kept = page.named("button", "Add device")[0].form.fields
        assert (good | {field: value}).items() <= kept.items()
    assert await web.names() == set()


async def test_saving_changes_only_what_was_edited(web):
    await add(web, owner="Sales", group="office", expires="100h")
    admin = await web.admin()
    page = await admin.open("/device?name=tablet")
    before = (await web.office.tunnel("set", name="tablet", group="guests"))["peer"]

    page = await admin.press(page, "Save", clear_label="yes")
    assert await web.office.peer("tablet") == before | {"owner": None}
    page = await admin.press(page, "Save", expires=in_days(400))
    assert (await web.office.peer("tablet"))["expires_at"] > before["expires_at"]
    page = await admin.press(page, "Save", group="", expires="")
    unset = dict.fromkeys(("owner", "group", "expires_at"))
    assert await web.office.peer("tablet") == before | unset
    assert "was saved" in (await admin.press(page, "Save")).text


@pytest.mark.release
async def test_a_new_key_and_a_removal_ask_first(web):
    old = await add(web)
    admin = await web.admin()
    device = await admin.open("/device?name=tablet")
    rotation, stale = await admin.follow(device, "New key"), await admin.follow(device, "Remove")
    assert (await web.office.peer("tablet"))["public_key"] == old

    web.loses.add("portal_rotate")
    page = await admin.press(await admin.press(rotation, "Replace key"), "Try again")
    assert (await web.office.peer("tablet"))["public_key"] == public_key_of(page.private_key)
    web.office.connect(old)
    assert not await admin.is_connected(page)

    assert "has got a new key" in (await admin.press(stale, "Remove device")).text
    assert await web.names() == {"tablet"}
    device = await admin.open(device.url)
    home = await admin.press(await admin.follow(device, "Remove"), "Remove device")
    assert "tablet was removed." in home.text
    assert await web.names() == set()
    assert (await admin.open(device.url)).status == 404


async def test_reloading_the_page_of_a_replaced_key_makes_no_key(web):
    await add(web)
    admin = await web.admin()
    first = await admin.open("/device/rotate?name=tablet")
    await admin.press(first, "Replace key")
    key = (await admin.press(await admin.open(first.url), "Replace key")).private_key

    stale = await admin.press(first, "Replace key")
    assert "out of date" in stale.text
    assert (await web.office.peer("tablet"))["public_key"] == public_key_of(key)


async def test_a_change_that_is_not_in_effect_says_so(web, monkeypatch):
    await add(web)
    admin = await web.admin()
    page = await admin.press(await admin.open("/device?name=tablet"), "Disable")
    assert page.one(id="state").text.strip() == "Disabled"
    assert "not in effect" not in page.text

    web.office.is_up = False
    assert "not in effect yet" in (await admin.press(page, "Enable")).text
    assert "The tunnel is down" in (await admin.open("/")).text
    added = await admin.press(await admin.open("/add"), "Add device", name="phone")
    assert "does not admit it yet" in added.text


async def test_peers_that_the_portal_may_not_change_say_why(web):
    admin = await web.admin()
    home = await admin.open("/")
    assert not home.named("button", "Disable branch")
    branch = await admin.follow(home, "branch")
    assert "Whole networks are reached" in branch.text
    assert [each.text for each in branch.all("button")] == ["Sign out"]
    printer = await admin.follow(home, "printer")
    assert "written in the tunnel's file" in printer.text
    assert not printer.named("button", "Save")

    fields = home.named("button", "Sign out")[0].form.fields
    refused = await admin.post("/device/enable?name=branch", fields | {"key": BRANCH})
    assert refused.status == 403
    assert "Whole networks are reached" in refused.text


async def test_a_stolen_router_is_disabled_after_a_question(web):
    admin = await web.admin()
    question = await admin.follow(await admin.open("/"), "Disable branch")
    assert "192.168.7.0/24" in question.text
    assert "nefia tunnel enable" in question.text
    assert (await web.office.peer("branch"))["state"] == "active"

    branch = await admin.press(question, "Disable device")
    assert (await web.office.peer("branch"))["state"] == "disabled"
    assert [each.text for each in branch.all("button")] == ["Sign out"]
    assert not branch.named("a", "Disable")

    await web.office.tunnel("enable", name="branch")
    assert (await admin.open("/device?name=branch")).named("a", "Disable")
    assert not (await admin.open("/device/disable?name=printer")).named("button", "Disable device")


async def test_inviting_and_revoking(web):
    admin = await web.admin()
    form = await admin.open("/invitations/new?search=Gina")
    form = await admin.press(form, "Create link", name="guest", valid="31")
    assert "valid" in form.wrong
    typed = {"name": "guest", "group": "guests", "lasts": "7", "valid": "3"}
    link = (await admin.press(form, "Create link", **typed)).one(id="link").text
    assert (await admin.press(form, "Create link", **typed)).one(id="link").text == link
    [made] = (await web.office.tunnel("invitations"))["invitations"]
    assert (made["group_in_force"], made["lifetime_ms"]) == ("guests", 7 * 24 * HOUR * 1000)

    question = await admin.follow(await admin.open("/invitations"), "Revoke guest")
    assert (await web.browser().open(link)).status == 200
    assert (await admin.press(question, "Revoke link")).rows == []
    assert (await web.browser().open(link)).status == 410
    assert "no longer open" in (await admin.open(question.url)).text


@pytest.mark.release
async def test_the_pages_say_what_a_device_may_reach(web):
    admin = await web.admin()

    async def warned(name: str, group: str) -> set[bool]:
        typed = {"name": name, "group": group}
        form = await admin.open(f"/invitations/new?new={name}")
        invited = await admin.press(form, "Create link", **typed)
        assert re.fullmatch(".*/[0-9a-f]{32}", invited.one(id="link").text)
        added = await admin.press(await admin.open("/add"), "Add device", **typed)
        pages = invited, added, await admin.open(f"/device?name={name}")
        return {"reach nothing" in page.text for page in pages}

    assert await warned("early", "") == {False}
    await web.office.tunnel("access_allow", group="staff", to=["10.1.0.0/16"], default="none")
    assert await warned("typo", "staf") == await warned("none", "") == {True}
    assert await warned("right", "staff") == {False}
    assert "May reach10.1.0.0/16" in (await admin.open("/device?name=right")).text
    await web.office.tunnel("access_allow", group="staff", to=["hub"], default="group:staff")
    assert await warned("default", "") == {False}


async def test_a_person_who_matches_no_group_is_told_why_nothing_is_open(web):
    async def is_told(claim: str) -> bool:
        page = await (await web.staff("bob", claim)).open("/mine")
        return "in none of the groups" in page.text

    assert not await is_told("it")
    await web.office.tunnel("access_allow", group="office", to=["hub"], default="any")
    assert await is_told("it")
    assert not await is_told("staff")


async def test_ending_somebody_elses_sign_in(web):
    admin, other = await web.admin(), await web.admin("other")
    await admin.press(await admin.open("/sign-ins"), "End the sign-in of other")
    assert "Your sign-in has ended" in (await other.open("/")).text


@pytest.mark.release
async def test_staff_manage_their_own_devices_up_to_their_limit(web):
    staff, other = await web.staff("one"), await web.staff("two")
    for name in ("phone", "laptop"):
        form = await staff.follow(await staff.open("/"), "Add device")
        page = await staff.press(form, "Add device", name=name)
        assert page.one(name="file_name").attrs["value"] == f"{name}.conf"
    home = await staff.open("/")
    assert home.rows == ["laptop", "phone"]
    assert "2 of 2 allowed" in home.text
    assert len(home.all("time")) == 2
    assert not home.named("a", "Add device")
    form = await staff.open(form.url)
    assert "Remove one first" in (await staff.press(form, "Add device", name="third")).text

    phone = await staff.follow(home, "phone")
    assert [each.text for each in phone.all("button")] == ["Sign out"]
    assert (await other.open("/")).rows == []
    assert "You have no devices yet" in (await other.open(phone.url)).text
    assert (await other.open(phone.url.partition("&key=")[0])).status == 404
    for path in ("/add", "/invitations", "/invitations/new", "/sign-ins"):
        assert (await staff.open(path)).status == 403
    home = await staff.press(await staff.follow(home, "Remove phone"), "Remove device")
    assert home.rows == ["laptop"]


async def test_an_expired_device_is_offered_an_extension(web):
    await add(web, expires="1s")
    await trio.sleep(3)
    admin = await web.admin()
    page = await admin.follow(await admin.open("/?show=expired"), "Extend tablet")
    assert page.one(id="state").text.strip() == "Expired"
    page = await admin.press(page, "Save", expires=in_days(400))
    assert page.one(id="state").text.strip() == "Never used"


@pytest.mark.parametrize("name", ["tablet", "東京@x"])
async def test_users_text_stays_text(web, name):
    await add(web, name, owner=ODD)
    await web.office.ask("tunnel_invite", name="guest", owner=ODD)
    admin = await web.admin(ODD)
    home = await admin.press(await admin.open("/"), f"Disable {name}")
    assert f"{name} was disabled." in home.text
    pages = [home, await admin.follow(home, name)]
    pages += [await admin.open(path) for path in ("/invitations", "/sign-ins")]
    pages += [await admin.open(f"/invitations/revoke?name={ODD.replace('&', '%26')}")]
    for page in pages:
        assert ODD in page.text
        assert [each.text for each in page.all("script")] == [""]
    search = await admin.open(f"/?search=\u202e{ODD.replace('&', '%26')}")
    assert search.one(type="search").attrs["value"] == f"\N{REPLACEMENT CHARACTER}{ODD}"
