"""Many devices get their people at once."""

from random import Random

import pytest

from nefia.api.hub.assignments import Assignment, Suggestion
from nefia.base.errors import Conflict, InvalidArgument
from nefia.config.tunnel import assignment_list
from tests.hub.actions.office import new_key, refused, restrict, split_person, states

pytestmark = pytest.mark.slow


def listed(*pairs):
    return [{"device": device, "person": person} for device, person in pairs]


async def assign(office, *pairs, **params):
    """The laptop and the phone leave a person. The machines stay in the same hands."""
    rows = [
        row | {"end_key" if row["device"] in ("laptop", "phone") else "keep_key": True}
        for row in listed(*pairs)
    ]
    return await office.ask("person_assign_many", service="wg0", assignments=rows, **params)


async def test_the_suggested_list_gives_the_machines_their_people(office):
    await split_person(office)
    for name, owner in (("one", "Gina Roe"), ("two", "gina roe")):
        await office.tunnel("add", name=name, public_key=new_key(), group="contractors")
        await office.label(name, owner)
    waiting = (await office.ask("person_unassigned", service="wg0"))["suggestions"]
    assert waiting == listed(("one", "Gina Roe"), ("two", "Gina Roe"), ("imported", ""))
    pairs = ("one", "Gina Roe"), ("two", "Gina Roe"), ("imported", "Tom")
    preview = await assign(office, *pairs, dry_run=True)
    assert await states(office) == {"laptop": ("active", 1), "phone": ("active", 1)}
    assert (await assign(office, *pairs))["results"] == preview["results"]
    await office.ask("person_set", who="phone", group="contractors")
    for stand_in in ("laptop", "phone"):
        await office.ask("person_merge", who=stand_in, into="Gina Roe")
    assert await states(office) == {"Gina Roe": ("active", 4), "Tom": ("active", 1)}
    assert (await office.peer("one"))["group"] == "contractors"
    assert not (await assign(office, *pairs))["changed"]
    assert not (await office.ask("person_unassigned", service="wg0"))["count"]


async def test_the_preview_shows_who_gains_or_loses_access(office):
    await split_person(office)
    await office.ask("person_set", who="phone", group="office", expires="72h")
    await office.ask("person_suspend", who="phone")
    [result] = (await assign(office, ("phone", "Tom"), dry_run=True))["results"]
    assert result["before"].pop("expires_at")
    assert result["after"].pop("expires_at") is None
    assert result["before"] == {"person": "phone", "state": "disabled", "group": "office"}
    assert result["after"] == {"person": "Tom", "state": "active", "group": None}


@pytest.mark.parametrize(
    ("pair", "problem"),
    [
        (("typo", "Tom"), "no such peer"),
        (("printer", "Tom"), "only in the tunnel's file"),
        (("imported", "Ann"), "twice"),
        (("laptop", "TOM"), "is known already"),
        (("laptop", "Phone"), "is known already"),
        (("laptop", "phone"), "no more devices"),
    ],
)
async def test_one_problem_prevents_all_assignments(office, pair, problem):
    await split_person(office)
    await office.ask("person_set", who="phone", device_limit=1)
    before = await states(office)
    with pytest.raises(Conflict, match=problem):
        await assign(office, ("imported", "Tom"), pair)
    assert await states(office) == before


async def test_the_id_in_a_refusal_means_the_new_person_of_an_earlier_row(office):
    for name in ("one", "two"):
        await office.tunnel("add", name=name, public_key=new_key())
        await office.label(name, "Björn Groß")
    preview = await assign(office, ("one", "Björn Groß"), ("two", "Bjoern Gross"), dry_run=True)
    first, second = preview["results"]
    assert first["person_id"] in second["problem"]

    await assign(office, ("one", "Björn Groß"), ("two", first["person_id"]))

    assert await states(office) == {"Björn Groß": ("active", 2)}


async def test_the_portal_keeps_its_limits_in_a_list(office):
    eve, bob = await office.sign_in("eve", "it"), await office.sign_in("bob")
    own = (await eve.add_device("phone"))["name"]
    await office.tunnel("add", name="router", public_key=new_key(), allowed_ips=["10.9.0.0/24"])
    assignments = listed((own, "Tom"), ("router", "Tom"))
    preview = await eve("assign_many", assignments=assignments, dry_run=True)
    assert all(each["problem"] for each in preview["results"])
    assert not (await eve("unassigned"))["suggestions"]
    with refused("not_allowed"):
        await bob("assign_many", assignments=assignments)


async def test_an_invitation_warns_if_it_gives_more_than_the_other_devices_have(office):
    async def excesses(name, **params):
        return " ".join((await office.tunnel("invite", name=name, **params))["excesses"])

    await restrict(office)
    await (await office.sign_in("bob")).add_device("laptop")
    assert not await excesses("second", person="bob")
    await (await office.sign_in("eve")).add_device("laptop")
    [laptop] = (await office.ask("person_show", who="eve"))["devices"]
    await office.set_as_0_10(laptop["name"], group="contractors")
    assert "may reach more" in await excesses("tablet", person="eve")


@pytest.mark.parametrize(
    "text", ["\ufeffdevice;PERSON\r\na;Roe, Zoe;\r\nb;", "a\tRoe,  Zoe\n\n", '"a", "Roe, Zoe"']
)
def test_a_list_is_read_as_spreadsheets_write_it(text):
    [row] = assignment_list.read(text).rows
    assert (row.device, row.person) == ("a", "Roe, Zoe")


@pytest.mark.parametrize(
    ("text", "person", "ignored"),
    [
        ("Person,Device\nZoe Roe,a", "Zoe Roe", []),
        ('No.;Owner;Note;Device name\n1;Zoe Roe;"old,\nslow";a\n2;;;b', "Zoe Roe", ["No.", "Note"]),
        ("Laptops, May\n\nDevice\tUser\na\tZoe Roe\nDevice\tUser", "Zoe Roe", ["Laptops, May"]),
        ("Name,Surname,Device,Email\nZoe,Roe,a,z@b.test", "Zoe Roe", ["Email"]),
        ("Device,Name,Person\na,ThinkPad,Zoe Roe", "Zoe Roe", ["Name"]),
        ("E-Mail|Hostname\nz@b.test|a", "z@b.test", []),
    ],
)
def test_a_header_says_what_each_column_is(text, person, ignored):
    assert assignment_list.read(text) == ((Assignment("a", person),), ignored)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("a Zoe", "Line 1 needs a device and a person"),
        ("a,Zoe\nb,Roe, Zoe", "Line 2 has more than two cells"),
        ('a,"Zoe\nb,Tom', "Line 1 has a misplaced quote"),
        ("a,Zoe\nb;Roe, Zoe", "Line 2 .* the same separator"),
        ("Asset,Holder,Room\na,Zoe,1", "Line 1 .* the headings Device and Person"),
        ("Device,Person\nb,Roe, Zoe", "Line 2 has more cells than the header"),
        ("Device,Person\na,Zoe\nb;Tom", "Line 3 .* the same separator"),
        ("Device,Owner,User\na,Zoe,Tom", "Line 1 has two headings"),
        ("Device,Room\na,12", "Line 1 .* both of the headings"),
        (",Zoe", "no device"),
        ("a,Z\0oe", "hidden character"),
        ("Device,Person\na,", "gives 0"),
        ("a,Zoe\n" * 201, "gives 201"),
    ],
)
def test_a_list_that_would_need_a_guess_is_refused(text, cause):
    with pytest.raises(InvalidArgument, match=cause):
        assignment_list.read(text)


def test_a_written_list_is_read_back():
    for random in map(Random, range(200)):
        name = "".join(random.choices(",;\"é'x=+", k=4))
        [row] = assignment_list.read(assignment_list.write([Suggestion("a", name)])).rows
        assert row.person == name


def test_a_written_list_has_no_formula():
    text = assignment_list.write([Suggestion("+key=", "x;=1+1")])
    assert text.splitlines()[1] == "'+key=, x;'=1+1"
    [row] = assignment_list.read(text).rows
    assert (row.device, row.person) == ("+key=", "x;=1+1")
