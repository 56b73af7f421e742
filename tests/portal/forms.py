"""A scene for each of the portal's forms, in the office of `payroll_office`, ready to send."""

import trio
from attrs import Factory, frozen

from tests.hub.actions.authenticator import Authenticator
from tests.hub.actions.staff import staffed
from tests.portal.browser import Browser, Page
from tests.portal.payroll_office import (
    page_of,
    preview_of_assignments,
    preview_of_list,
    question_of_move,
)
from tests.portal.visits import add, in_days

NO_FORMS = {
    "/download": "it returns the file that it is sent, and asks the daemon nothing",
    "/passkey": "only a script sends it, with a challenge that works once",
}
NEW_KEY = "has a new key"
"""No server keeps a private key, so each repeat of a form that shows one replaces it."""
REFUSAL = {"class": "notice bad"}
SCENES = {}


@frozen
class Form:
    page: Page
    button: str
    says: str
    """A pattern for what both answers say."""
    events: list[str]
    """A part of each event that the history gains."""
    typed: dict[str, str] = Factory(dict)
    browser: Browser | None = None
    """Who sends it, unless that is the administrator."""
    key_of: str = ""
    """The beginning of the name of the device whose private key the answer shows."""


def scene(path):
    def register(make):
        SCENES[make.__name__] = path, make
        return make

    return register


async def ask(admin, url, button, **typed):
    return await admin.press(await admin.open(url), button, **typed)


@scene("/invite/{secret}")
async def use_an_invitation(web, admin):
    guest, page = await web.invited("phone")
    events = ["phone of wg0 is added"]
    return Form(page, "Set up this device", "phone", events, browser=guest, key_of="phone")


@scene("/login/{secret}")
async def sign_in(web, admin):
    browser = web.browser()
    page = await browser.open(f"/login/{(await web.office.link('ada')).secret}")
    return Form(page, "Sign in", "Devices", ["is used"], browser=browser)


@scene("/sign-out")
async def sign_out(web, admin):
    return Form(await admin.open("/"), "Sign out", "signed out|sign-in has ended|^Sign in", [])


@scene("/sign-ins")
async def end_a_sign_in(web, admin):
    await web.admin("ada")
    return Form(await admin.open("/sign-ins"), "End the sign-in of ada", "has ended", ["sign-in"])


@scene("/passkeys")
async def revoke_a_passkey(web, admin):
    await Authenticator(web.office).sign_in((await web.office.link("ada", passkey=True)).secret)
    page = await admin.open("/passkeys")
    button = f"Revoke for good: {page.one(name='id').attrs['value']}"
    return Form(page, button, "no longer works", ["passkey"])


@scene("/rechecks")
async def confirm_held_losses(web, admin):
    directory = await staffed(web.office)
    directory.claims |= {"anna": (), "bob": ()}
    await directory.round()
    says = "Applied 2 held changes|No change is held any longer"
    return Form(await admin.open("/rechecks"), "Apply 2 held changes", says, ["refused"] * 2)


@scene("/mine/add")
async def add_an_own_device(web, admin):
    bob = await web.staff("bob")
    page = await bob.open("/mine/add")
    return Form(page, "Add device", "phone", ["is added"], {"name": "phone"}, bob, "phone@")


@scene("/add")
async def add_a_device(web, admin):
    page = await ask(admin, "/add", "Add device", name="kiosk", group="finance")
    return Form(page, "Confirm", "kiosk", ["is added", "payroll"], key_of="kiosk")


@scene("/device")
async def save_a_device(web, admin):
    page = await ask(admin, "/device?name=tablet", "Save", group="finance", expires=in_days(9))
    return Form(page, "Confirm", "tablet was saved", ["is changed", "payroll"])


@scene("/device/disable")
async def disable_a_device(web, admin):
    return Form(await admin.open("/device?name=pc"), "Disable", "was disabled", ["is disabled"])


@scene("/device/enable")
async def enable_a_device(web, admin):
    await web.office.tunnel("disable", name="pc")
    return Form(await admin.open("/device?name=pc"), "Enable", "was enabled", ["is enabled"])


@scene("/device/renew")
async def renew_a_device(web, admin):
    await add(web, "old", expires="1s")
    await trio.sleep(2)
    page = await admin.open("/device?name=old")
    return Form(page, "Renew", "old was renewed", ["is changed"], {"days": "7"})


@scene("/device/rotate")
async def replace_a_key(web, admin):
    return Form(await admin.open("/device/rotate?name=pc"), "Replace key", "pc", [], key_of="pc")


@scene("/device/reissue")
async def report_a_loss(web, admin):
    page = await admin.open("/device/reissue?name=pc&lost=1")
    return Form(page, "Revoke key and create link", "old key is revoked", [NEW_KEY, "is made"])


@scene("/device/reissue")
async def send_a_new_file(web, admin):
    page = await admin.open("/device/reissue?name=pc")
    return Form(page, "Create link", "old key works until", ["is made"])


@scene("/device/remove")
async def remove_a_device(web, admin):
    page = await admin.open("/device/remove?name=pc")
    return Form(page, "Remove device", "was removed", ["is removed"])


@scene("/device/rename")
async def rename_a_device(web, admin):
    page = await admin.open("/device/rename?name=pc")
    return Form(page, "Rename", "desk was renamed", ["renamed to desk"], {"name": "desk"})


@scene("/device/assign")
async def hand_a_leavers_device_on(web, admin):
    await web.office.ask("person_suspend", who="Ann")
    await web.office.ask("person_set", who="Ivy", group="finance")
    page = await ask(admin, "/device/assign?name=pc", "Give it to Ivy")
    says = "pc now belongs to Ivy. This has opened payroll"
    return Form(page, "Give it to Ivy", says, ["has lost its key", "payroll"])


@scene("/people/add")
async def add_a_person(web, admin):
    page = await admin.open("/people/add")
    return Form(page, "Add person", "Zoe was added", ["is added"], {"name": "Zoe"})


@scene("/people/assign")
async def assign_a_list(web, admin):
    await web.office.ask("person_suspend", who="Ann")
    await web.office.ask("person_set", who="Ivy", group="finance")
    page = await preview_of_assignments(admin, "pc,Ivy\ntablet,Zoe")
    says = "2 devices is assigned. This has opened payroll. Send a new file for 1 device"
    return Form(
        page, "Assign devices", says, ["pc of", "Zoe", "tablet of", "payroll"], {"in_use": "keep"}
    )


@scene("/person")
async def save_a_person(web, admin):
    form = await page_of(web, admin, "Ann")
    page = await admin.press(form, "Save", group="finance", expires=in_days(9))
    return Form(
        page, "Confirm", "Ann was saved.*This has opened payroll", ["is changed", "payroll"]
    )


@scene("/person/suspend")
async def end_all_access(web, admin):
    page = await page_of(web, admin, "Ann", "/suspend")
    return Form(page, "End all access", "Ann is suspended", ["is suspended"])


@scene("/person/resume")
async def resume_a_person(web, admin):
    await web.office.ask("person_suspend", who="Ann")
    return Form(await page_of(web, admin, "Ann"), "Resume", "no longer suspended", ["is resumed"])


@scene("/person/remove")
async def remove_a_persons_devices(web, admin):
    page = await page_of(web, admin, "Ann", "/remove")
    return Form(page, "Remove devices", "has no devices left", ["is removed"])


@scene("/person/rename")
async def rename_a_person(web, admin):
    page = await admin.press(await page_of(web, admin, "Ann", "/rename"), "Rename", name="Ann Roe")
    return Form(page, "Rename", "Ann Roe was renamed", ["renamed to Ann Roe"], {"keep_key": "yes"})


@scene("/person/delete")
async def delete_a_person(web, admin):
    page = await page_of(web, admin, "Ivy", "/delete")
    return Form(page, "Delete", "Ivy was deleted", ["is deleted"])


@scene("/group")
async def move_people(web, admin):
    says = "2 people moved to finance. This has opened payroll"
    return Form(await question_of_move(admin), "Confirm", says, ["changed", "changed", "payroll"])


@scene("/invitations/new")
async def invite_a_new_person(web, admin):
    typed = {"name": "phone", "group": "finance", "expires": in_days(9)}
    page = await ask(admin, "/invitations/new?new=Zoe", "Create link", **typed)
    return Form(page, "Confirm", "The invitation for phone", ["is added", "is made", "payroll"])


@scene("/invitations/new")
async def invite_and_move_a_person(web, admin):
    form = await admin.follow(await page_of(web, admin, "Ann"), "Invite a device")
    page = await admin.press(form, "Create link", name="phone", group="finance")
    events = ["is changed", "is made", "to pc of Ann"]
    return Form(page, "Confirm", "The invitation for phone", events)


@scene("/invitations/many")
async def invite_a_list(web, admin):
    page = await preview_of_list(admin, "Zoe\nYan", group="finance", expires=in_days(9))
    events = ["Zoe", "Zoe", "Yan", "Yan", "payroll"]
    return Form(page, "Create links", "2 invitations created", events)


@scene("/invitations/revoke")
async def revoke_an_invitation(web, admin):
    await web.office.invite("phone")
    page = await admin.open("/invitations/revoke?name=phone")
    return Form(page, "Revoke link", "phone no longer works", ["is revoked"])


@scene("/invitations/outdated")
async def replace_outdated_files(web, admin):
    page = await ask(admin, "/name-servers", "Save", dns="10.99.0.53")
    return Form(page, "Create 3 links", "3 invitations created", ["is made"] * 3)


@scene("/name-servers")
async def set_the_name_servers(web, admin):
    page = await admin.open("/name-servers")
    return Form(page, "Save", "Saved", ["defaults"], {"dns": "10.99.0.53"})


async def rule_change(admin, url, event, button="Show the effect", **typed):
    return Form(await ask(admin, url, button, **typed), "Confirm", "rules were changed", [event])


@scene("/access/rule")
async def add_a_rule(web, admin):
    return await rule_change(admin, "/access/rule", "may reach", group="guests", to="10.5.0.1")


@scene("/access/name")
async def add_a_name(web, admin):
    return await rule_change(admin, "/access/name", "wiki", name="wiki", networks="10.5.0.1")


@scene("/access/name")
async def remove_a_name(web, admin):
    await admin.press((await add_a_name(web, admin)).page, "Confirm")
    return await rule_change(admin, "/access/name?name=wiki", "wiki", "Remove this name")


@scene("/access/includes")
async def include_a_group(web, admin):
    return await rule_change(admin, "/access/includes", "guests", group="guests", included="staff")


@scene("/access/default")
async def change_the_default(web, admin):
    return await rule_change(admin, "/access/default", "default", default="group:staff")


@scene("/machine/maintain")
async def begin_maintenance(web, admin):
    await trio.sleep(1)
    page = await admin.open("/machine/maintain?id=n2")
    return Form(page, "Begin maintenance", "n2 is in maintenance", ["drained"])


@scene("/machine/resume")
async def end_maintenance(web, admin):
    await admin.press((await begin_maintenance(web, admin)).page, "Begin maintenance")
    page = await admin.open("/machine/resume?id=n2")
    return Form(page, "End maintenance", "maintenance of n2 has ended", ["is resumed"])


async def history(web):
    events = (await web.office.ask("history", limit=1000))["events"]
    return [each["detail"] for each in events if each["asked_by"]]
