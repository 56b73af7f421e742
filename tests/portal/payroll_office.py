"""An office of three machines in which only finance reaches payroll, and its help desk."""

from unittest.mock import AsyncMock

import pytest
from attrs import evolve

from nefia.hub.actions.rule_admin import RuleAdmin
from tests.hub.actions.office import PORTAL
from tests.hub.actions.payroll_policy import POLICY
from tests.portal.visits import add
from tests.portal.web import Web, unformed

__all__ = ["admin", "unformed", "web"]


@pytest.fixture
async def web(unformed, monkeypatch):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())
    unformed.portal = evolve(PORTAL, edit_access=True, maintenance=True)
    await unformed.cluster.form("n1", "n2", "n3")
    await unformed.tunnel("access_apply", policy=POLICY)
    return Web(unformed)


@pytest.fixture
async def admin(web):
    """Ann and Ben are staff with a device each. Ivy has neither, and the tablet is nobody's."""
    await employ(web, "Ann", "pc")
    await employ(web, "Ben", "mac")
    await web.office.ask("person_add", name="Ivy")
    await add(web, "tablet", group="staff")
    return await web.admin()


async def employ(web, name, device):
    await add(web, device, owner=name)
    await web.office.ask("person_add", name=name)
    await web.office.ask("person_assign", service="wg0", name=device, who=name, keep_key=True)
    await web.office.ask("person_set", who=name, group="staff")


async def person(web, who):
    return (await web.office.ask("person_show", who=who))["person"]


async def page_of(web, admin, who, step=""):
    return await admin.open(f"/person{step}?id={(await person(web, who))['id']}")


async def names(web, **filters):
    return [each["name"] for each in (await web.office.ask("person_list", **filters))["people"]]


async def history(web):
    return [detail for detail, _ in await web.office.history()]


async def fail_over(web):
    await web.office.fail_over()
    web.restart()


async def question_of_move(admin, to="finance"):
    """Return the page that asks whether all of staff should move."""
    page = await admin.open("/group?name=staff")
    ticked = {each.attrs["name"]: "yes" for each in page.all("input", type="checkbox")}
    return await admin.press(page, "Move", group=to, **ticked)


async def preview_of_list(admin, text, **typed):
    return await admin.press(await admin.open("/invitations/many"), "Preview", list=text, **typed)


async def preview_of_assignments(admin, text):
    """Return the preview of Assign devices. Each known name means the first person on offer."""
    page = await admin.press(await admin.open("/people/assign"), "Preview", list=text)
    if page.one("h1").text != "Who is meant?":
        return page
    answers = {}
    for select in page.all("select"):
        _, first, *_ = (each for each in page.all("option") if each.within is select)
        answers[select.attrs["name"]] = first.attrs["value"]
    return await admin.press(page, "Preview", **answers)


def links_in(page):
    return [each.text for each in page.all("code", **{"class": "link"})]
