"""An action changes only the row that the page showed, in an office where most names are equal.

An administrator opens a random row, follows random links and presses random buttons. Colleagues
change the office meanwhile. What a row stands for is read from its text, never from its links.
"""

import re
from contextlib import suppress
from random import Random
from urllib.parse import urljoin, urlsplit

import pytest

from nefia.base.errors import NefiaError
from nefia.state.records import Grant, Person
from tests.hub.actions.office import new_key
from tests.portal.rows import add_device, add_guest, changed, records
from tests.portal.visits import _without_nftables, in_days, use  # noqa: F401
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

PEOPLE = ("Tom", "tom", "Ann")
DEVICES = ("laptop", "Tom")
GROUPS = ("staff", "finance")
ADDRESS = re.compile(r"10\.77\.0\.\d+")
PERSON_ID = re.compile(r"· ([a-z2-7]{8})")
MOST_CLICKS = 4


class Day:
    def __init__(self, web, admin, seed: int) -> None:
        self.web = web
        self.admin = admin
        self.random = Random(seed)
        self.changes = 0
        self.links: list[str] = []

    # The colleagues.

    def any_key(self) -> str:
        devices = [it for name, it in records(self.web).items() if ADDRESS.fullmatch(name)]
        return self.random.choice([peer.public_key for peer, _, _ in devices] or [new_key()])

    def any_person(self) -> str:
        """Never the administrator, whose deletion would end the day."""
        people = [it for it in records(self.web).values() if isinstance(it, Person)]
        return self.random.choice([it.id for it in people if it.name != "desk"])

    async def add_device(self, *, has_expired: bool) -> None:
        name = self.random.choice(DEVICES)
        holder = self.random.choice([{"person": self.any_person()}] * 3 + [{}])
        with suppress(NefiaError):
            await add_device(self.web, name, has_expired=has_expired, **holder)

    async def colleague_acts(self) -> None:
        office = self.web.office
        with suppress(NefiaError):
            match self.random.randrange(8):
                case 0:
                    await add_guest(self.web, self.random.choice(PEOPLE))
                case 1:
                    await office.ask("person_delete", who=self.any_person())
                case 2:
                    await office.tunnel("remove", name=self.any_key())
                case 3:
                    await office.tunnel("disable", name=self.any_key())
                case 4:
                    await office.tunnel("reissue", name=self.any_key(), lost=True)
                case 5 if self.links:
                    guest = self.web.browser()
                    if (await guest.open(link := self.links.pop())).status == 200:
                        await use(self.web, link)
                case _:
                    await self.add_device(has_expired=self.random.random() < 0.5)

    # The administrator.

    def typed_into(self, form) -> dict[str, str]:
        choose = self.random.choice
        values = {
            "name": choose((*DEVICES, *PEOPLE)),
            "group": choose(GROUPS),
            "expires": choose(("", in_days(9))),
            "days": "7",
        }
        boxes = (name for name, value in form.fields.items() if value is None)
        ticked = {name: "yes" for name in boxes if self.random.random() < 0.8}
        is_confirmation = "confirmed" in form.fields
        return ticked | {
            n: it for n, it in values.items() if n in form.fields and not is_confirmation
        }

    async def click(self, page, element, may_change):
        """Follow a link or press a button, and compare the records before and after."""
        if self.random.random() < 0.25:
            await self.colleague_acts()
        before = records(self.web)
        if element.tag == "a":
            answer = await self.admin.open(urljoin(page.url, element.attrs["href"]))
        else:
            form = element.form
            fields = form.fields | self.typed_into(form)
            sent = {name: value for name, value in fields.items() if value is not None}
            answer = await self.admin.post(urljoin(page.url, form.attrs.get("action", "")), sent)
        after = records(self.web)
        assert answer.status < 500, (page.url, element.text)
        touched = changed(before, after)
        new_links = {
            name for name in after.keys() - before.keys() if isinstance(after[name], Grant)
        }
        strangers = {name for name in touched if not may_change(name, before)}
        strangers |= {name for name in new_links if not may_change(name, after)}
        assert strangers == set(), (page.url, element.text)
        self.changes += bool(touched or new_links)
        self.links += [each.text for each in answer.all(id="link")]
        return answer

    async def work_on(self, page, elements, paths: tuple[str, ...], may_change) -> None:
        """Click until the page is no longer about the row."""
        for _ in range(MOST_CLICKS):
            choices = [each for each in elements if leads_to(page, each).startswith(paths)]
            if not choices:
                return
            buttons = [each for each in choices if each.tag == "button"]
            page = await self.click(page, self.random.choice(choices + 2 * buttons), may_change)
            if not place_of(page.url).startswith(paths):
                return
            elements = page.elements

    async def any_row(self, url: str, pattern: re.Pattern):
        """Return the page, the elements of one row, and what the row's text has for the pattern."""
        page = await self.admin.open(url)
        rows = [each for each in page.all("tr") if pattern.search(each.text)]
        if not rows:
            return page, [], ""
        row = self.random.choice(rows)
        elements = [each for each in page.elements if each.row is row]
        return page, elements, pattern.findall(row.text)[0]

    async def work_on_a_device(self) -> None:
        page, row, address = await self.any_row("/", ADDRESS)

        def may_change(name, stored):
            record = stored[name]
            if isinstance(record, Grant):
                return address in stored and record.replaces == stored[address][0].public_key
            if isinstance(record, Person):  # A machine's group becomes that of its new person.
                return records(self.web)[address][1].identity == record.identity
            return name == address

        await self.work_on(page, row, ("/device",), may_change)

    async def work_on_a_person(self) -> None:
        page, row, person = await self.any_row("/people", PERSON_ID)

        def may_change(name, stored):
            record = stored[name]
            if isinstance(record, Grant):
                return person in [each.id for each in record.people]
            holder = record.identity if isinstance(record, Person) else record[1].identity
            return holder is not None and holder.id == person

        await self.work_on(
            page, row, ("/person?", "/person/", "/invitations/new?person"), may_change
        )

    async def revoke_a_link(self) -> None:
        page, row, _ = await self.any_row("/invitations", re.compile("Revoke"))
        shown = [
            each.attrs["aria-label"].removeprefix("Revoke ") for each in row if each.tag == "a"
        ]
        links = [it.id for it in records(self.web).values() if is_link_for(it, shown)]
        await self.work_on(page, row, ("/invitations/revoke",), lambda name, _: name in links)

    async def invite_a_new_person(self) -> None:
        name = self.random.choice(PEOPLE)
        known = {it.identity for it in records(self.web).values() if isinstance(it, Person)}

        def may_change(name, stored):
            return isinstance(stored[name], Grant) and stored[name].holder not in known

        if self.random.random() < 0.5:
            page = await self.admin.open(f"/invitations/new?new={name}")
        else:
            text = f"Name,Group\n{name},{self.random.choice(GROUPS)}"
            form = await self.admin.open("/invitations/many")
            page = await self.admin.press(form, "Preview", list=text)
        for _ in range(3):
            if buttons := page.named("button", "Create link") + page.named(
                "button", "Create links"
            ):
                page = await self.click(page, buttons[0], may_change)

    async def assign_a_list(self) -> None:
        """The device goes to the person who was chosen, or else to a new person."""
        key = self.any_key()
        form = await self.admin.open("/people/assign")
        text = f"{key},{self.random.choice(PEOPLE)}"
        page = await self.admin.press(form, "Preview", list=text)
        chosen = ""
        if questions := page.all("select", name="who_0"):
            _, *options = (it for it in page.all("option") if it.within is questions[0])
            chosen = self.random.choice(options).attrs["value"]
            page = await self.admin.press(page, "Preview", who_0=chosen)
        if not page.named("button", "Assign devices"):
            return
        if self.random.random() < 0.25:
            await self.colleague_acts()
        before = records(self.web)
        choice = {"in_use": "keep"} if page.all("select", name="in_use") else {}

        await self.admin.press(page, "Assign devices", **choice)

        after = records(self.web)
        for name in changed(before, after):
            self.changes += 1
            if isinstance(before[name], Grant):
                assert before[name].replaces == key
            elif isinstance(before[name], Person):
                assert name == chosen
            else:
                assert before[name][0].public_key == key
                holder = after[name][1].identity.id
                assert holder == chosen or holder not in before


def is_link_for(record, names) -> bool:
    return isinstance(record, Grant) and record.name in names


def leads_to(page, element) -> str:
    """Return the path and the query of a link, or of the form that a button posts."""
    if element.tag == "a":
        target = element.attrs["href"]
    elif element.tag == "button" and element.form and element.form.attrs.get("method") == "post":
        target = element.form.attrs.get("action", "")
    else:
        return ""
    return place_of(urljoin(page.url, target))


def place_of(url: str) -> str:
    parts = urlsplit(url)
    return f"{parts.path}?{parts.query}"


@pytest.mark.release
@pytest.mark.parametrize("seed", range(12))
async def test_an_action_changes_only_the_row_that_the_page_showed(web, seed):
    day = Day(web, await web.admin(), seed)
    for name in (*PEOPLE, "Tom"):
        await add_guest(web, name)
    await web.office.sign_in("tom", name="Tom")
    for has_expired in (True, True, True, True, False, False, False):
        await day.add_device(has_expired=has_expired)
    jobs = [day.work_on_a_device] * 4 + [day.work_on_a_person] * 2
    jobs += [day.revoke_a_link, day.invite_a_new_person, day.invite_a_new_person]
    jobs += [day.assign_a_list]

    for _ in range(30):
        await day.random.choice(jobs)()

    assert day.changes > 3
