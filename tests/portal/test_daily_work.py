"""The help desk's pages: people, their reach, the history, renaming, and lists of invitations."""

import csv

import pytest
import trio

from nefia.base.errors import Conflict, InvalidArgument
from nefia.hub.link.endpoints import EndpointRecorder
from nefia.portal import audit, devices, downloads
from tests.hub.actions.office import new_key
from tests.hub.actions.restoring import restore, save
from tests.portal.visits import ODD, add, end_all_access, in_days, person_page
from tests.portal.visits import _without_nftables as _without_nftables
from tests.portal.web import *  # noqa: F403
from tests.portal.web import Web


async def all_rows(admin, url):
    pages = [await admin.open(url)]
    while pages[-1].named("a", "Next page"):
        pages.append(await admin.follow(pages[-1], "Next page"))
    return [row for page in pages for row in page.rows]


async def test_ending_a_persons_access_lists_whom_they_let_in(web):
    admin, leaver = await web.admin(), await web.office.sign_in("ida", "it")
    own = (await leaver.add_device("phone"))["name"]
    await leaver("add", name="kiosk", public_key=new_key())
    await leaver("invite_person", name="friend", new_person="friend")

    page = await end_all_access(admin, await person_page(admin, "Ida"))
    assert "phone" in page.rows[0]
    assert "nothing The person is suspended." in page.text
    assert "Sign-ins0 Open invitationsNone" in page.text
    assert "kiosk" in page.one(id="admitted").text
    assert (await web.office.peer(own))["state"] == "disabled"
    assert len((await admin.open("/people?show=suspended")).rows) == 1

    page = await admin.press(page, "Resume")
    assert (await web.office.peer(own))["state"] == "active"
    page = await end_all_access(admin, page)
    await admin.press(await admin.follow(page, "Remove devices"), "Remove devices")
    assert await web.names() == {"kiosk"}
    assert not (await person_page(admin, "desk")).named("a", "End all access")


@pytest.mark.release
async def test_a_persons_page_says_what_they_reach_and_why(web):
    admin, office = await web.admin(), web.office
    await (await office.sign_in("anna")).add_device("phone")
    assert "everything There are no access rules." in (await person_page(admin, "Anna")).text
    rule = {"group": "office", "to": ["10.1.0.0/16"], "ports": ["443/TCP"]}
    await office.tunnel("access_allow", **rule, default="group:office")
    page = await person_page(admin, "Anna")
    assert "10.1.0.0/16 (443/tcp) Its group office comes from the company account" in page.text
    rules = (await admin.open("/access")).text
    assert "1 device 10.1.0.0/16 (443/tcp) Without a group 2 devices the same as office" in rules

    assert "device_limit" in (await admin.press(page, "Save", device_limit="²")).wrong
    await admin.press(page, "Save", group="typo")
    page = await admin.press(page, "Save", device_limit="0", expires=in_days(3))
    assert "nothing Its group typo is set for the person, and has no rules" in page.text
    await admin.press(page, "Save", group="")
    anna = (await office.ask("person_show", who="Anna"))["person"]
    assert (anna["group"], anna["device_limit"]) == (None, 0)
    assert anna["expires_at"][:10] in ("2026-09-24", "2026-09-25"), "the office begins on the 21st"
    assert "typo" in (await admin.follow(page, "Changes to and by this person")).text


@pytest.mark.release
async def test_a_new_person_is_given_a_device_and_invited_to_another(web):
    admin, _ = await web.admin(), await add(web)
    person = await admin.press(await admin.open("/people/add"), "Add person", name=ODD)
    chooser = await admin.follow(await admin.open("/device?name=tablet"), "Give to a person")
    handover = await admin.press(chooser, f"Give it to {ODD}")
    device = await admin.press(handover, f"Give it to {ODD}", end_key=None)
    form = await admin.follow(person, "Invite a device")
    link = (await admin.press(form, "Create link", name="phone")).one(id="link").text
    guest = web.browser()
    await guest.press(await guest.open(link), "Set up this device")
    assert (await admin.follow(device, ODD)).rows == ["phone", "tablet"]
    for page in (person, chooser, handover, device, form, await admin.open("/history")):
        assert ODD in page.text
        assert len(page.all("script")) == 1
    question = await admin.press(await admin.open(chooser.url), "Give it to nobody")
    assert ODD in question.text
    await admin.press(question, "Give it to nobody")
    assert (await web.office.peer("tablet"))["person"] is None


async def test_staff_see_none_of_these_pages(web):
    staff = await web.staff("anna")
    for path in ("people", "people/add", "person?id=Anna", "access", "history", "invitations/many"):
        assert (await staff.open(f"/{path}")).status == 403


async def test_the_history_says_who_changed_what_in_this_tunnel(web, monkeypatch):
    monkeypatch.setattr(audit, "PAGE_ROWS", 2)
    admin, _ = await web.admin(), await add(web)
    await add(web, "elsewhere", service="wg1")
    await admin.press(await admin.open("/device?name=tablet"), "Save", group="sales")
    rows = await all_rows(admin, "/history")
    assert len(rows) == 4, "the link was made and used, the tablet added and changed"
    assert rows[0].startswith("tablet of wg0 is changed: 10.77.0.4/32 ")
    assert rows[0].endswith(" sales")
    assert "sales desk (portal" in (await admin.open("/history")).text
    assert await all_rows(admin, "/history?search=TABLET") == rows[:2]


@pytest.mark.release
async def test_a_renamed_device_keeps_all_else_also_after_a_lost_answer(web):
    admin, office = await web.admin(), web.office
    await add(web, group="sales", expires="9h", preshared_key=new_key())
    before, form = await office.peer("tablet"), await admin.open("/device/rename?name=tablet")
    await add(web, "expired", expires="1ms")
    await trio.sleep(2)
    for name in ("printer", "expired", "a/b", ""):
        assert "name" in (await admin.press(form, "Rename", name=name)).wrong
    web.loses.add("portal_rename")
    await admin.press(await admin.press(form, "Rename", name="front desk"), "Try again")
    assert await office.peer("front-desk") == before | {"name": "front-desk"}
    for _ in range(2):
        await office.tunnel("rename", name="front-desk", new_name="till", request_id="once")
    assert sum("renamed" in what for what, _ in await office.history()) == 2
    with pytest.raises(Conflict, match="only in the tunnel's file"):
        await office.tunnel("rename", name="printer", new_name="x")

    own = (await (await office.sign_in("anna")).add_device("phone"))["name"]
    before = await office.peer(own)
    await admin.press(await admin.open(f"/device/rename?name={own}"), "Rename", name="pad")
    assert await office.peer(new := own.replace("phone", "pad")) == before | {"name": new}


async def test_a_restore_brings_back_neither_the_old_name_nor_the_old_group(web):
    key, saved = await add(web, group="it"), save(web.office)
    await web.office.tunnel("rename", name="tablet", new_name="till")
    await web.office.tunnel("set", name="till", group="guests")
    await add(web)
    await restore(web.office, saved)
    peer = await web.office.peer("till")
    assert (peer["public_key"], peer["group"], peer["state"]) == (key, "guests", "active")


@pytest.mark.release
async def test_each_order_holds_across_pages(web, monkeypatch):
    monkeypatch.setattr(devices, "PAGE_ROWS", 2)
    web.office.connect(await add(web, "pc-a", group="y", allowed_ips=["10.77.0.10"]))
    await add(web, "pc-B", group="y", expires="100h", allowed_ips=["10.77.0.9"])
    await add(web, "pc-c", group="x", expires="2h", allowed_ips=["10.77.0.20"])
    admin = await web.admin()
    orders = {"name": "aBc", "group": "cBa", "address": "Bac", "expires": "cBa", "last_seen": "Bca"}
    for order, letters in (orders | {"name&group=y": "aB", "name&show=connected": "a"}).items():
        assert await all_rows(admin, f"/?search=pc&order={order}") == [f"pc-{n}" for n in letters]
    assert (await admin.open("/?order=size")).status == 400


@pytest.mark.release
async def test_a_device_that_an_earlier_leader_has_heard_counts_as_used(unformed):
    await unformed.cluster.form("n1", "n2", "n3")
    office, web = unformed, Web(unformed)
    admin, used, _ = await web.admin(), await add(web, "pc-a"), await add(web, "pc-b")
    office.connect(used)
    store = office.tunnels_of(office.cluster.up[office.cluster.leader].node)["wg0"].store
    await EndpointRecorder(store).update(office.heard.values(), {used}, 0)
    office.heard.clear()
    await office.fail_over()
    text = (await admin.open("/")).text
    assert "pc-a Not connected" in text
    assert "pc-b Never used" in text
    assert (await admin.open("/?search=pc&show=never_used")).rows == ["pc-b"]


@pytest.mark.release
async def test_a_pasted_list_is_previewed_and_invited_once_despite_a_lost_answer(web):
    admin = await web.admin()
    pasted = "Name\tEmail\tGroup\r\n=1+1\tzoe@example.com\tsales\r\nprinter\r\nTom Roe"
    form = await admin.open("/invitations/many")
    assert (await admin.press(form, "Preview", list="\tName\tGroup\r\n1\tZoe")).rows == ["Zoe"]
    preview = await admin.press(form, "Preview", list=pasted, group="guests")
    assert preview.rows == ["=1+1", "Tom Roe"]
    assert "printer: A device has this name" in preview.text
    assert (await admin.press(preview, "Edit the list")).one("textarea").text == pasted
    assert not (await web.office.tunnel("invitations"))["invitations"]

    web.loses.add("portal_invite_many")
    page = await admin.press(await admin.press(preview, "Create links"), "Try again")
    assert "printer was not invited. A device has this name" in page.text
    assert "earlier link" not in page.text
    file = (await admin.press(page, "Download the links")).response.content.decode("utf-8-sig")
    rows = [*csv.DictReader(file.splitlines())]
    assert [row["Name"] for row in rows] == ["'=1+1", "Tom Roe"]
    for row in rows:
        guest = web.browser()
        await guest.press(await guest.open(row["Link"]), "Set up this device")
    assert (await web.office.peer("zoe@example.com"))["group"] == "sales"
    assert (await web.office.ask("person_show", who="Tom Roe"))["person"]["group"] == "guests"


async def test_somebody_who_has_left_gets_no_link(web):
    admin = await web.admin()
    pasted = "displayName,accountEnabled\nZoe Roe,True\n<b>Tom</b>,False"
    preview = await admin.press(await admin.open("/invitations/many"), "Preview", list=pasted)
    assert preview.rows == ["Zoe Roe"]
    assert "Line 3: <b>Tom</b> (accountEnabled: False)" in preview.text

    await admin.press(preview, "Create links")
    invitations = (await web.office.tunnel("invitations"))["invitations"]
    assert [each["name"] for each in invitations] == ["Zoe-Roe"]


@pytest.mark.release
async def test_a_download_is_an_uncached_attachment_that_the_daemon_never_sees(web):
    routes = [f"2001:1db8:{0x1000 + n:x}:aaaa:bbbb:cccc:dddd:eeee/128" for n in range(1000)]
    browser, form = await web.invited(client={"routes": routes})
    page = await browser.press(form, "Set up this device")
    web.restart()
    web.sent.clear()
    answer = (await browser.press(page, "Download the file")).response
    assert (answer.text, web.sent) == (page.one(id="file").text, [])
    assert answer.headers["content-disposition"] == 'attachment; filename="laptop.conf"'
    assert answer.headers["cache-control"] == "no-store"

    fields = downloads.offer("a.conf", "text")
    for wrong in ({"file_name": "a.html"}, {"file_name": '"\r\n.conf'}, {"content": "é"}):
        assert (await browser.post("/download", fields | wrong)).status == 400
    assert (await browser.client.post("/download", data=fields)).status_code == 403


async def test_wrong_ports_are_named(web):
    causes = {
        "70000/tcp": "65535",
        "0/udp": "65535",
        "9-1/tcp": "ends before",
        "443": "no protocol",
    }
    causes |= {"80,443/tcp": "a list", "tcp/443": "not a port", "1:9/tcp": "not a port"}
    for ports, cause in causes.items():
        with pytest.raises(InvalidArgument, match=f"{ports}.*{cause}"):
            await web.office.tunnel("access_allow", group="g", to=["hub"], ports=[ports])
