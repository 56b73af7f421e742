"""Administrators ask who reaches what, and change the rules within the portal's limits."""

from unittest.mock import AsyncMock

import pytest
from attrs import evolve

from nefia.base.errors import NefiaError
from nefia.hub.actions.rule_admin import RuleAdmin
from tests.hub.actions.office import PORTAL, new_key, refused
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

POLICY = {
    "default": "none",
    "names": {"office": ["10.99.0.0/24"], "payroll": ["10.99.0.20"], "wiki": ["10.99.0.30"]},
    "rules": [
        {"group": "office", "to": "office"},
        {"group": "contractors", "to": "wiki"},
        {"group": "ops", "to": "10.1.0.0/24", "ports": "9700/tcp", "excluded": ["10.1.0.2"]},
        {"group": "cloud", "to": "169.254.77.7"},
    ],
    "expectations": [
        {"group": "contractors", "to": "payroll", "reaches": False},
        {"group": "", "to": "payroll", "reaches": False},
        {"group": "office", "to": "10.99.0.30", "reaches": True},
    ],
}


@pytest.fixture
async def admin(web, monkeypatch):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())
    web.office.portal = evolve(PORTAL, edit_access=True)
    await (await web.office.sign_in("anna")).add_device("phone")
    await web.office.tunnel("access_apply", policy=POLICY)
    return await web.admin()


async def preview_of_exception(admin):
    form = await admin.follow(await admin.open("/access"), "Change office: office")
    return await admin.press(form, "Show the effect", **{"except": "payroll"})


async def test_a_change_is_previewed_confirmed_and_recorded(web, admin):
    preview = await preview_of_exception(admin)
    assert "of 1 person (Anna) Loses 10.99.0.20 (payroll)" in preview.text
    assert "Because office may reach office." in (await admin.open("/access/who?to=payroll")).text
    assert (await admin.press(preview, "Back")).one(id="except").attrs["value"] == "payroll"

    rules = await admin.press(preview, "Confirm")
    assert "Nobody reaches it" in (await admin.follow(rules, "payroll")).text
    what, by = (await web.office.history())[-1]
    assert what == "the group office of wg0 may reach office except payroll"
    assert by.startswith("desk (portal")
    assert "The access rules were changed" in (await admin.press(preview, "Confirm")).text


async def test_an_exception_narrows_the_groups_other_rules(web, admin):
    form = await admin.open("/access/rule")
    typed = {"group": "office", "to": "internet", "except": "payroll"}
    preview = await admin.press(form, "Show the effect", **typed)
    assert "Loses 10.99.0.20 (payroll)" in preview.text
    await admin.press(preview, "Confirm")
    assert (await web.office.tunnel("access_who", to="payroll"))["groups"] == []


async def test_an_exception_that_an_included_group_undoes_is_refused(web, admin):
    await web.office.tunnel("access_include", group="interns", included=["office"])
    form = await admin.open("/access/rule")
    typed = {"group": "interns", "to": "office", "except": "payroll"}
    page = await admin.press(form, "Show the effect", **typed)
    assert "interns includes office" in page.text
    assert "Confirm" not in page.text


async def test_a_new_comment_does_not_enforce_an_old_exception(web, admin):
    await web.office.tunnel("access_allow", group="office", to=["office"], excluded=["payroll"])
    await web.office.tunnel("access_allow", group="office", to=["payroll"], ports=["443/tcp"])
    form = await admin.follow(await admin.open("/access"), "Change office: office except payroll")
    preview = await admin.press(form, "Show the effect", comment="The office")
    assert "Loses" not in preview.text


async def test_the_name_server_that_an_exception_closes_can_be_opened_with_it(web, admin):
    await web.office.tunnel("defaults", client={"dns": ["10.99.0.20"], "routes": ["10.96.0.0/12"]})
    preview = await admin.press(await preview_of_exception(admin), "Let office ask 10.99.0.20")
    await admin.press(preview, "Confirm")
    for port, devices in (("53/udp", 1), ("22/tcp", 0)):
        found = await web.office.tunnel("access_who", to="payroll", ports=[port])
        assert len(found["devices"]) == devices


async def test_a_preview_that_opens_payroll_says_so_and_is_not_green(admin):
    form = await admin.open("/access/rule")
    preview = await admin.press(form, "Show the effect", group="interns", to="office")
    assert "This opens 10.99.0.20 (payroll), although" in preview.text
    assert not preview.all(**{"class": "notice good"})


async def test_a_preview_of_another_policy_is_shown_again(web, admin):
    preview = await preview_of_exception(admin)
    await web.office.tunnel("access_include", group="finance", included=["office"])
    again = await admin.press(preview, "Confirm")
    assert "your change was not made" in again.text
    assert "finance No device Loses 10.99.0.20" in again.text
    assert "were changed" in (await admin.press(again, "Confirm")).text


async def test_a_preview_is_shown_again_if_its_own_rule_has_changed(web, admin):
    preview = await preview_of_exception(admin)
    await web.office.tunnel("access_allow", group="office", to=["office"], excluded=["10.99.0.7"])
    again = await admin.press(preview, "Confirm")
    assert "your change was not made" in again.text
    assert "Gains 10.99.0.7" in again.text
    assert "were changed" in (await admin.press(again, "Confirm")).text


async def test_a_rule_is_shown_and_changed_as_it_was_written(web, admin):
    typed = {"to": "10.2.0.1, wiki", "ports": "88/tcp, 389/tcp, 88/udp", "comment": "<b>Sign-in"}
    form = await admin.open("/access/rule")
    preview = await admin.press(form, "Show the effect", group="office", **typed)
    assert preview.text.count("Rule added") == 1
    rules = await admin.press(preview, "Confirm")
    assert "10.2.0.1, wiki (88/tcp, 389/tcp, 88/udp) <b>Sign-in" in rules.text
    who = await admin.open("/access/who?to=10.2.0.1")
    assert "because office may reach 10.2.0.1 on 88/tcp, 389/tcp, 88/udp." in who.text

    form = await admin.follow(rules, "Change office: 10.2.0.1, wiki (88/tcp, 389/tcp, 88/udp)")
    assert {field: form.one(id=field).attrs["value"] for field in typed} == typed
    await admin.press(await admin.press(form, "Show the effect", ports="636/tcp"), "Confirm")
    stored = (await web.office.tunnel("access"))["policy"]["rules"]
    assert [(each["to"], each["ports"]) for each in stored if "comment" in each] == [
        ("10.2.0.1/32", "636/tcp"),
        ("wiki", "636/tcp"),
    ]


async def test_a_preview_warns_of_what_it_causes_and_offers_the_missing_rule(web, admin):
    await web.office.tunnel("defaults", client={"dns": ["10.98.0.53"], "routes": ["10.96.0.0/12"]})
    await web.office.tunnel("add", name="pc", public_key=new_key(), group="interns")
    form = await admin.open("/access/rule")
    preview = await admin.press(form, "Show the effect", group="interns", to="wiki")
    assert "drop for the group interns" in preview.text
    assert "drop for the group office" not in preview.text
    assert "nefia tunnel" not in preview.text

    preview = await admin.press(preview, "Let interns ask 10.98.0.53")
    assert "drop" not in preview.text
    rules = await admin.press(preview, "Confirm")
    assert "10.98.0.53 (53/tcp, 53/udp)" in rules.text
    preview = await admin.press(rules, "Let office ask 10.98.0.53")
    assert "drop" not in (await admin.press(preview, "Confirm")).text


async def test_the_pages_of_a_device_and_of_the_name_servers_offer_the_missing_rule(web, admin):
    await web.office.tunnel("defaults", client={"dns": ["10.98.0.53"], "routes": ["10.96.0.0/12"]})
    handout = await admin.press(await admin.open("/add"), "Add device", name="pc", group="office")
    handout = await admin.press(handout, "Confirm")
    assert "nefia tunnel" not in handout.text
    device = await admin.follow(handout, "the device's page")

    for page in (device, await admin.open("/name-servers")):
        assert "nefia tunnel" not in page.text
        preview = await admin.press(page, "Let office ask 10.98.0.53")
        assert "Gains 10.98.0.53" in preview.text


async def test_a_form_for_adding_replaces_nothing(web, admin):
    form = await admin.open("/access/name")
    page = await admin.press(form, "Show the effect", name="wiki", networks="10.99.0.31")
    assert "This name exists" in page.wrong["name"]

    await web.office.tunnel("access_include", group="finance", included=["office"])
    form = await admin.open("/access/includes")
    preview = await admin.press(form, "Show the effect", group="finance", included="contractors")
    await admin.press(preview, "Confirm")
    policy = (await web.office.tunnel("access"))["policy"]
    assert policy["includes"] == {"finance": ["contractors", "office"]}


async def test_an_expectation_about_an_unknown_group_keeps_warning(web, admin):
    mistyped = [{"group": "contractor", "to": "payroll", "reaches": False}]
    applied = await web.office.tunnel("access_apply", policy=POLICY | {"expectations": mistyped})
    warning = "An expectation is about the group contractor, which has neither rules nor devices."
    assert warning in applied["effect"]["warnings"]
    assert warning in (await admin.open("/access")).text


@pytest.mark.release
async def test_each_form_makes_its_change(web, admin):
    await web.office.tunnel("access_apply", policy={"default": "none"})
    await web.office.tunnel("access_off")
    for link, button, typed in (
        ("Add name", "Show the effect", {"name": "Büro", "networks": "10.2.0.0/24, fd02::/64"}),
        ("Add rule", "Show the effect", {"group": "a", "to": "Büro hub", "default": "any"}),
        ("Add rule", "Show the effect", {"group": "a", "to": "peers", "ports": "icmp"}),
        ("Include a group", "Show the effect", {"group": "b", "included": "a"}),
        ("Change the default", "Show the effect", {"default": "group:b"}),
        ("Change a: Büro, hub", "Remove this rule", {}),
        ("Change the name Büro", "Remove this name", {}),
    ):
        form = await admin.follow(await admin.open("/access"), link)
        await admin.press(await admin.press(form, button, **typed), "Confirm")
    assert (await web.office.tunnel("access"))["policy"] == {
        "default": "group:b",
        "includes": {"b": ["a"]},
        "rules": [{"group": "a", "to": "peers", "ports": "icmp"}],
    }


async def test_a_mistake_shows_the_form_again(admin):
    form = await admin.open("/access/rule")
    for field, text in {"group": "<b>", "to": "10.0.0.1/8", "except": "hub", "ports": "22"}.items():
        page = await admin.press(
            form, "Show the effect", **{"group": "a", "to": "hub", field: text}
        )
        assert f'"{text}"' in page.wrong[field]
    assert "nor a defined name" in (await admin.open("/access/who?to=payrol")).text


async def test_the_daemon_refuses_what_the_portal_may_not_do(web, admin):
    thief = await web.office.admin()
    ops = POLICY["rules"][2]
    for edit, cause in (
        ({"default": "unrestricted"}, "off"),
        ({"allow": [{"group": "a", "to": "any", "ports": "9700-9700/udp"}]}, "port 9700"),
        ({"remove": [ops], "allow": [ops | {"excluded": []}]}, "port 9700"),
        ({"includes": {"office": ["ops"]}}, "port 9700"),
        ({"default": "group:cloud"}, "link-local"),
        ({"names": {"wiki": ["169.254.77.7"]}}, "link-local"),
        ({"names": {"payroll": ["10.99.0.21"]}}, "weaken"),
        ({"names": {"payroll": ["10.99.0.20/31"]}}, "weaken"),
        ({"names": {"payroll": []}}, "in use"),
        ({"names": {"wiki": ["10.99.0.16/28"]}}, "contractors must not reach"),
        ({"includes": {"contractors": ["office"]}}, "contractors must not reach"),
        ({"default": "any"}, "without a group must not reach"),
        ({"remove": POLICY["rules"][:1]}, "office must reach"),
    ):
        with pytest.raises(NefiaError, match=cause):
            await thief("change_access", edit=edit)
    await web.office.tunnel("access_apply", policy={"default": "none"})
    with pytest.raises(NefiaError, match="cannot switch the rules off"):
        await thief("change_access", edit={"default": "unrestricted"})


async def test_only_administrators_edit_and_only_if_root_has_enabled_it(web, admin):
    with refused("not_allowed"):
        await (await web.office.sign_in("anna"))("change_access", edit={})
    web.office.portal = PORTAL
    with refused("editing_off"):
        await (await web.office.admin())("change_access", edit={})
    assert not (await admin.open("/access")).named("a", "Add rule")
