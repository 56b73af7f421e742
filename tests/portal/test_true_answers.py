"""An answer says what is true afterwards, in the portal and on the command line."""

from contextlib import suppress

import pytest
import trio

from nefia.base.errors import NefiaError
from nefia.portal import words
from nefia.state.commands import AddTunnelPeerV4
from nefia.state.tunnels.visitors import MAX_RETIRED_PER_DAY
from nefia.tls.tunnel_keys import public_key_of
from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.actions.office import new_key
from tests.portal.forms import ask
from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import page_of
from tests.portal.visits import add, in_days, use

pytestmark = pytest.mark.slow


@pytest.fixture
def said(tmp_path):
    """Return what a command prints if it gets these answers, which a real leader has given."""

    def command(*arguments, **answers):
        with FakeDaemon(tmp_path, **answers):
            result = run(*arguments, "--state-dir", str(tmp_path))
        assert result.exit_code == 0, result.output
        return " ".join(result.stderr.split())

    return command


def notice(page):
    found = page.one(role="status")
    return found.attrs["class"].split()[1], found.text


# A device's last day beyond its person's.


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("days", "tone"), [(60, "warn"), (None, "warn"), (3, "good")])
async def test_a_device_that_was_to_outlast_its_person(web, admin, days, tone):
    await web.office.ask("person_set", who="Ann", expires="240h")
    await web.office.tunnel("set", name="pc", expires="24h")
    page = await ask(admin, "/device?name=pc", "Save", expires=in_days(days) if days else "")
    assert notice(page)[0] == tone
    assert ("Ann" in notice(page)[1]) == (tone == "warn")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("terms", "is_capped"),
    [({"expires": "900h"}, True), ({"unset": ["expires"]}, True), ({"expires": "1h"}, False)],
)
async def test_each_action_names_the_person_who_ends_first(web, admin, terms, is_capped):
    office = web.office
    await office.ask("person_set", who="Ann", expires="240h")
    answers = [
        await office.tunnel("set", name="pc", dry_run=True, **terms),
        await office.tunnel("set", name="pc", **terms),
        await office.tunnel("add", name="pad", public_key=new_key(), person="Ann", **terms),
        await office.tunnel("invite", name="phone", person="Ann", **terms),
    ]
    for answer in answers:
        assert any("Ann" in each for each in answer.get("warnings", ())) == is_capped


@pytest.mark.release
@pytest.mark.parametrize("options", [[], ["--dry-run"]])
async def test_the_command_names_the_person_who_ends_first(web, admin, said, options):
    await web.office.ask("person_set", who="Ann", expires="240h")
    answer = await web.office.tunnel("set", name="pc", expires="900h", dry_run=bool(options))
    printed = said("tunnel", "set", "pc", "--expires", "900h", *options, tunnel_set=answer)
    assert answer["warnings"][0] in printed


# A device that does not work.


async def disabled(web):
    await web.office.tunnel("disable", name="pc")


async def expired(web):
    await web.office.tunnel("set", name="pc", expires="1s")
    await trio.sleep(2)


async def reaches_nothing(web):
    await web.office.ask("person_set", who="Ann", group="nowhere")


OBSTACLES = [disabled, expired, reaches_nothing]


async def polled(browser, page):
    return (await browser.client.get(page.one(id="connection").attrs["data-poll"])).json()


@pytest.mark.release
@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_no_page_of_a_link_calls_such_a_device_ready(web, admin, obstacle):
    await obstacle(web)
    made = await ask(admin, "/device/reissue?name=pc", "Create link")
    user = web.browser()
    form = await user.open(made.one(id="link").text)
    assert "ready" not in form.one("h1").text

    why = words.OBSTACLES[obstacle.__name__]
    assert why in made.one(id="obstacle").text
    assert why in form.one(id="obstacle").text

    page = await user.press(form, "Set up this device")
    assert why in page.one(id="connection").text
    web.office.connect(public_key_of(page.private_key))
    assert why in (await polled(user, page))["text"]
    assert why in (await user.open(form.url)).one(id="obstacle").text


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_the_page_with_a_key_follows_the_device(web, admin, obstacle):
    page = await ask(admin, "/device/rotate?name=pc", "Replace key")
    assert (await polled(admin, page))["tone"] == ""
    web.office.connect(public_key_of(page.private_key))
    assert (await polled(admin, page))["tone"] == "good"
    await obstacle(web)
    assert words.OBSTACLES[obstacle.__name__] in (await polled(admin, page))["text"]
    await web.office.tunnel("remove", name="pc")
    assert (await polled(admin, page))["text"] == words.OBSTACLES["removed"]


@pytest.mark.release
async def test_a_new_guest_who_reaches_nothing_is_told(web, admin, said):
    invited = await web.office.tunnel("invite", name="phone", owner="Zoe", group="nowhere")
    printed = said("tunnel", "invite", "phone", "--owner", "Zoe", tunnel_invite=invited)
    assert "nefia tunnel access show" in printed
    assert (await web.browser().open(invited["url"])).all(id="obstacle")

    await web.office.ask("person_set", who="Zoe", group="staff")
    assert not (await web.browser().open(invited["url"])).all(id="obstacle")
    assert "Waiting" in (await use(web, invited["url"])).one(id="connection").text


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("obstacle", "remedy"),
    [
        (disabled, "nefia tunnel enable pc"),
        (expired, "nefia tunnel set pc --expires"),
        (reaches_nothing, "nefia tunnel access show"),
    ],
)
async def test_reissue_names_the_remedy(web, admin, said, obstacle, remedy):
    await obstacle(web)
    invited = await web.office.tunnel("reissue", name="pc")
    assert remedy in said("tunnel", "reissue", "pc", tunnel_reissue=invited)


@pytest.mark.release
@pytest.mark.parametrize("obstacle", [expired, reaches_nothing])
async def test_an_enabled_device_that_still_does_not_work(web, admin, obstacle):
    await obstacle(web)
    await disabled(web)
    tone, text = notice(await ask(admin, "/device?name=pc", "Enable"))
    assert tone == "warn"
    assert words.OBSTACLES[obstacle.__name__] in text


@pytest.mark.release
async def test_enable_says_that_the_device_reaches_nothing(web, admin, said):
    await reaches_nothing(web)
    await disabled(web)
    answer = await web.office.tunnel("enable", name="pc")
    assert "nefia tunnel access show" in said("tunnel", "enable", "pc", tunnel_enable=answer)


# The invitations that end with an administrator.


async def invited_by_ada(web):
    ada = await web.office.admin("ada")
    await ada("invite_person", name="zoes-phone", new_person="Zoe")
    await ada("reissue", name="mac")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("step", "button"),
    [("/delete", "Delete"), ("/suspend", "End all access"), ("/remove", "Remove devices")],
)
async def test_the_invitations_that_end_are_listed_before_and_after(web, admin, step, button):
    await invited_by_ada(web)
    question = await page_of(web, admin, "ada", step)
    assert "mac, zoes-phone" in question.text
    assert "mac, zoes-phone" in notice(await admin.press(question, button))[1]
    assert (await web.office.tunnel("invitations"))["invitations"] == []


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("command", [["delete", "--yes"], ["suspend"], ["remove"]])
async def test_the_commands_list_the_invitations_that_have_ended(web, admin, said, command):
    await invited_by_ada(web)
    action = f"person_{command[0]}"
    await web.office.ask(action, who="ada", request_id="once")
    repeated = await web.office.ask(action, who="ada", request_id="once")
    assert "mac, zoes-phone" in said("person", *command, "ada", **{action: repeated})


@pytest.mark.release
async def test_a_label_in_another_tunnel_is_not_named_but_spoils_the_success(web, admin):
    await web.office.tunnel("add", service="wg1", name="backbone", public_key=(key := new_key()))
    await web.office.commit(AddTunnelPeerV4("wg1", "backbone", key, owner="ops"))
    page = await admin.press(await page_of(web, admin, "Ann", "/suspend"), "End all access")
    assert notice(page)[0] == "bad"
    assert "nefia person show" in page.one(id="left-open-elsewhere").text
    assert "backbone" not in page.text


# Staff who cannot add a device again.


async def nothing(web, bob):
    pass


async def no_limit_left(web, bob):
    await web.office.ask("person_set", who="bob", device_limit=1)


async def no_own_devices(web, bob):
    await web.office.ask("person_set", who="bob", device_limit=0)


async def other_is_disabled(web, bob):
    await web.office.tunnel("disable", name=await key_of(bob, "laptop"))


async def other_is_restricted(web, bob):
    await web.office.tunnel("set", name=await key_of(bob, "laptop"), expires="1h")


async def many_keys(web, bob):
    for _ in range(MAX_RETIRED_PER_DAY - 1):
        await bob("rotate", name=await key_of(bob, "laptop"), public_key=new_key())


async def no_address(web, bob):
    with suppress(NefiaError):
        for number in range(32):
            await add(web, f"machine-{number}")


async def key_of(visitor, label):
    devices = (await visitor("devices"))["devices"]
    return next(each["peer"]["public_key"] for each in devices if each["label"] == label)


async def with_two_devices(web):
    bob = await web.office.sign_in("bob")
    await bob.add_device("phone")
    await bob.add_device("laptop")
    return bob, await web.staff("bob")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "change",
    [
        nothing,
        no_limit_left,
        no_own_devices,
        other_is_disabled,
        other_is_restricted,
        many_keys,
        no_address,
    ],
)
async def test_staff_are_warned_exactly_if_they_cannot_add_the_device_again(web, change):
    bob, browser = await with_two_devices(web)
    await change(web, bob)
    question = await browser.follow(await browser.open("/"), "Remove phone")
    assert bool(question.all(id="cannot-add-again")) == (change is not nothing)

    assert notice(await browser.press(question, "Remove device"))[0] == "good"
    added = await ask(browser, "/mine/add", "Add device", name="phone")
    assert (added.status == 200) == (change is nothing)


@pytest.mark.release
async def test_a_question_without_that_warning_removes_nothing_once_it_applies(web):
    bob, browser = await with_two_devices(web)
    question = await browser.follow(await browser.open("/"), "Remove phone")
    await no_limit_left(web, bob)
    assert notice(await browser.press(question, "Remove device"))[0] == "bad"
    assert await key_of(bob, "phone")


@pytest.mark.release
async def test_staff_are_not_asked_about_a_device_that_they_cannot_remove(web):
    bob, browser = await with_two_devices(web)
    await other_is_restricted(web, bob)
    question = await browser.follow(await browser.open("/"), "Remove laptop")
    assert question.all(id="cannot-remove")
    assert not question.named("button", "Remove device")
