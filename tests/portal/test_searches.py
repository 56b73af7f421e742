"""The help desk finds somebody by the words that it has heard, and their history by identity."""

from urllib.parse import urlencode

import pytest

from nefia.hub.search import Search
from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import employ, page_of, person

LINK = "Changes to and by this person"


@pytest.mark.parametrize(
    ("typed", "text", "is_found"),
    [
        ("muller JURGEN", "Jürgen Müller", True),
        ("Müller, Jür", "Jurgen Muller", True),
        ("Mu\N{COMBINING DIAERESIS}ller", "Müller", True),
        ("lukasz strasse soren", "Søren Łukasz Straße", True),
        ("istanbul", "İstanbul", True),
        (" , ", "anybody", True),
        ("muller anna", "Jürgen Müller", False),
        ("か", "が", False),
    ],
)
def test_each_word_is_found_by_itself(typed, text, is_found):
    assert Search.of(typed).finds([text]) == is_found


@pytest.mark.release
async def test_devices_and_changes_are_found_by_words_in_any_order(web, admin):
    await employ(web, "Jürgen Müller", "thinkpad")

    async def finds(path, typed):
        page = await admin.open(f"{path}?{urlencode({'search': typed})}")
        return any("thinkpad" in row.text for row in page.all("th", scope="row"))

    for path in ("/", "/history"):
        assert await finds(path, "muller THINK jurgen")
        assert not await finds(path, "muller macbook")


@pytest.mark.release
async def test_the_list_says_what_each_device_reaches(web, admin):
    [row] = [each.text for each in (await admin.open("/")).all("tr") if "tablet" in each.text]
    assert "office except payroll" in row


@pytest.mark.release
async def test_a_persons_history_has_the_gain_from_before_they_were_renamed(web, admin):
    await web.office.ask("person_set", who="Ann", group="finance")
    await web.office.ask("person_rename", who="Ann", name="Anne Roe", keep_key=True)

    history = await admin.follow(await page_of(web, admin, "Anne Roe"), LINK)

    assert "opens 10.99.0.20 (payroll)" in history.text
    assert "is renamed" in history.text


@pytest.mark.release
async def test_a_persons_history_has_nothing_of_a_namesake(web, admin):
    await web.office.ask("person_add", name="Ann Smith")
    await web.office.ask("person_set", who="Ann Smith", group="finance")
    ann = (await person(web, "Ann"))["id"]

    history = await admin.follow(await page_of(web, admin, "Ann"), LINK)
    [button] = history.named("button", "Search")
    searched = await admin.open(f"/history?{urlencode(button.form.fields | {'search': 'person'})}")

    for page in (history, searched):
        assert f"({ann}) is added" in page.text
        assert "Smith" not in page.text


@pytest.mark.release
async def test_a_persons_history_has_their_own_changes_and_a_device_that_has_left_them(web, admin):
    bob = await web.office.sign_in("bob", "it", "staff")
    await bob("disable", name="tablet")
    await web.office.ask("person_assign", service="wg0", name="pc", who="Ben", end_key=True)

    of_bob = await admin.follow(await page_of(web, admin, "Bob"), LINK)
    of_ann = await admin.follow(await page_of(web, admin, "Ann"), LINK)

    assert "tablet of wg0 is disabled" in of_bob.text
    assert "(Ben) instead of" in of_ann.text
    assert "tablet" not in of_ann.text
