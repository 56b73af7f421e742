"""An auditor's questions, through the actions and on the portal's page."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import astuple

from nefia.base.errors import InvalidArgument, NotFound
from nefia.hub.actions import log_search
from nefia.hub.people.listing import Roster
from nefia.state.records import Identity, Person
from nefia.state.tunnels import connection_log, timelines
from tests.hub.actions.conftest import three  # noqa: F401
from tests.hub.actions.office import PRINTER, new_key, refused
from tests.portal.visits import hear
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

TUESDAY = int(datetime(2026, 3, 3, 9, tzinfo=UTC).timestamp())
DAY = 24 * 3600


async def a_week(office):
    """Anna's phone connects on Tuesday and on Thursday, and the printer on Wednesday."""
    await office.ask("tunnel_log_keep", retention="720h")
    anna = await office.sign_in("anna")
    phone = await office.peer((await anna.add_device("phone"))["name"])
    await hear(office, phone["public_key"], "203.0.113.9:1", TUESDAY)
    await hear(office, PRINTER, "198.51.100.7:1", TUESDAY + DAY)
    await hear(office, phone["public_key"], "[2001:db8::7]:1", TUESDAY + 2 * DAY)
    return anna, phone


async def origins(office, **filters):
    return [entry["endpoint"] for entry in (await office.tunnel("log", **filters))["entries"]]


@pytest.mark.release
async def test_the_log_answers_by_time_person_device_and_address(three):  # noqa: F811
    office = three
    _, phone = await a_week(office)
    await office.fail_over()
    await office.tunnel("rotate", name=phone["name"], public_key=new_key())
    await office.tunnel("rename", name=phone["name"], new_name="mobile")

    tuesday = {"since": "2026-03-03T00:00:00Z", "until": "2026-03-03T23:59:59Z"}
    [entry] = (await office.tunnel("log", **tuesday))["entries"]
    assert (entry["device"], entry["person_name"]) == (phone["name"], "Anna")
    assert (entry["first_seen"], entry["is_ongoing"]) == ("2026-03-03T09:00:00Z", False)
    assert entry["addresses"] == phone["allowed_ips"]

    annas = ["[2001:db8::7]:1", "203.0.113.9:1"]
    for filters in ({"person": "Anna"}, {"device": "mobile"}, {"device": phone["name"]}):
        assert await origins(office, **filters) == annas
    assert await origins(office, search="10.77.0.2") == ["198.51.100.7:1"]
    assert await origins(office, search="2001:db8::7") == annas[:1]
    assert await origins(office, search="10.77.0.") == []
    assert await origins(office, service="wg1") == []
    two_minutes_later = "2026-03-03T10:02:00+01:00"
    assert await origins(office, since=two_minutes_later, until=two_minutes_later) == annas[1:]

    first = await office.tunnel("log", limit=2)
    assert await origins(office, cursor=first["cursor"]) == annas[1:]


@pytest.mark.release
@pytest.mark.parametrize("max_mentions", [0, timelines.MAX_MENTIONS], ids=["scan", "index"])
async def test_a_text_finds_the_names_and_addresses_of_their_time(
    office, monkeypatch, max_mentions
):
    monkeypatch.setattr(timelines, "MAX_MENTIONS", max_mentions)
    _, phone = await a_week(office)
    await office.tunnel("rotate", name=phone["name"], public_key=new_key())
    await office.tunnel("rename", name=phone["name"], new_name="mobile")
    annas = ["[2001:db8::7]:1", "203.0.113.9:1"]
    for text in ("PHON", "aNNa", phone["allowed_ips"][0].partition("/")[0]):
        assert await origins(office, search=text) == annas
    assert await origins(office, search="203.0.113.9") == annas[1:]
    assert await origins(office, search="print") == ["198.51.100.7:1"]
    assert await origins(office, search="mobile") == []

    first = await office.tunnel("log", search="n", limit=1)
    rest = await origins(office, search="n", cursor=first["cursor"])
    assert rest == ["198.51.100.7:1", "203.0.113.9:1"]


async def test_a_text_search_reads_no_entry_of_other_devices(office, monkeypatch):
    await a_week(office)
    read = []
    monkeypatch.setattr(log_search, "_mentions", lambda entry, _: read.append(entry.endpoint))
    await origins(office, search="203.0.113.9")
    assert read == ["198.51.100.7:1", "203.0.113.9:1"], "the printer stands in the tunnel's file"


@pytest.mark.parametrize("long_seconds", [0, 399, 400, timelines.LONG_SECONDS])
async def test_a_search_by_time_finds_an_entry_that_began_long_before(
    office, monkeypatch, long_seconds
):
    monkeypatch.setattr(timelines, "LONG_SECONDS", long_seconds)
    await office.ask("tunnel_log_keep", retention="720h")
    for seconds in (0, 200, 400):
        await hear(office, PRINTER, "198.51.100.7:1", TUESDAY + seconds)
    await hear(office, PRINTER, "198.51.100.8:1", TUESDAY + DAY)
    assert await origins(office, since="2026-03-03T09:09:40Z") == [
        "198.51.100.8:1",
        "198.51.100.7:1",
    ]
    assert await origins(office, since="2026-03-03T09:09:41Z") == ["198.51.100.8:1"]


async def test_a_device_that_has_lost_its_access_is_not_still_connected(office):
    await office.ask("tunnel_log_keep", retention="720h")
    await hear(office, PRINTER, "198.51.100.7:1", int(datetime.now(UTC).timestamp()))
    assert (await office.tunnel("log"))["entries"][0]["is_ongoing"]
    await office.tunnel("disable", name="printer")
    assert not (await office.tunnel("log"))["entries"][0]["is_ongoing"]


async def test_a_mistyped_question_is_no_proof_that_nobody_was_connected(office):
    await a_week(office)
    for filters in ({"device": "fone"}, {"person": "Ana"}):
        with pytest.raises(NotFound):
            await origins(office, **filters)
    swapped = {"since": "2026-03-04T00:00:00Z", "until": "2026-03-03T00:00:00Z"}
    for filters in (swapped, {"since": "2026-03-03"}, {"until": "Tuesday"}):
        with pytest.raises(InvalidArgument):
            await origins(office, **filters)


async def test_the_history_has_the_switch_and_none_of_the_entries(office):
    await a_week(office)
    assert (await office.ask("tunnel_log_off"))["retention_ms"] is None
    assert await origins(office) == []
    history = str(await office.ask("history", limit=1000))
    assert "keeps its entries for 30d" in history
    assert "switched off and deleted" in history
    assert "203.0.113.9" not in history


async def test_what_was_switched_off_does_not_come_back(office, monkeypatch):
    monkeypatch.setattr(connection_log, "DELETED_AT_ONCE", 1)
    await office.ask("tunnel_log_keep", retention="720h")
    for day in range(12):
        await hear(office, PRINTER, "198.51.100.7:1", TUESDAY + day * DAY)
    settings = (await office.tunnel("log"))["log"]
    assert settings["reaches_back_to"] == "2026-03-03T09:00:00Z"
    await office.ask("tunnel_log_off")
    await office.ask("tunnel_log_keep", retention="720h")
    assert await origins(office) == []


def nobody(_, who):
    raise NotFound(f"there is no person {who}")


@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_one_persons_entries_are_erased(office, monkeypatch, is_forgotten):
    monkeypatch.setattr(connection_log, "DELETED_AT_ONCE", 1)
    await a_week(office)
    await office.ask("person_remove", who="Anna")
    if is_forgotten:
        monkeypatch.setattr(Roster, "find", nobody)
    assert len(await origins(office, person="Anna")) == 2
    with pytest.raises(NotFound):
        await office.ask("tunnel_log_erase", person="Ana")
    erased = await office.ask("tunnel_log_erase", person="Anna")
    assert erased["entries"] == 2
    assert await origins(office) == ["198.51.100.7:1"]
    history = str(await office.ask("history", limit=1000))
    assert f"entries of the person {erased['person']} are erased from the log (2)" in history


async def test_a_newcomer_is_not_taken_for_a_forgotten_namesake(office, monkeypatch):
    await a_week(office)
    monkeypatch.setattr(Roster, "find", lambda *_: Person(*astuple(Identity.local("Anna")), "Anna"))
    with refused("namesakes"):
        await office.ask("tunnel_log_erase", person="Anna")


async def test_only_administrators_see_the_page(web):
    admin = await web.admin()
    assert "Connections are not logged" in (await admin.open("/connections")).text
    anna, _ = await a_week(web.office)
    with refused("not_allowed"):
        await anna("log")

    page = await admin.open("/connections?from=2026-03-04&to=2026-03-04")
    assert len(page.rows) == 1
    assert "printer10.77.0.2 Nobody 198.51.100.7:1" in page.text
    person = await admin.follow(await admin.open("/people"), "Anna")
    assert len((await admin.follow(person, "When this person was connected")).rows) == 2
    assert (await admin.open("/connections?from=Tuesday")).status == 400


async def test_keeping_the_log_again_reports_no_change(office):
    for retention, changed in (("24h", True), ("24h", False), ("48h", True)):
        assert (await office.ask("tunnel_log_keep", retention=retention))["changed"] is changed
