"""A change of many people is all or nothing, with its history, wherever its leader dies."""

from itertools import count

import pytest

from nefia.base.errors import Conflict, OutcomeUnknown, ServiceFailed
from nefia.hub.actions import regrouping
from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import (
    employ,
    history,
    links_in,
    names,
    person,
    preview_of_assignments,
    preview_of_list,
    question_of_move,
)
from tests.portal.visits import use

pytestmark = pytest.mark.slow

LIST = [{"device": "pc", "person": "Ivy"}, {"device": "tablet", "person": "Zoe"}]


def crash_after(web, monkeypatch, commits):
    """Let the leader die when so many further changes are committed, before it answers."""
    cluster = web.office.cluster
    leader = cluster.up[cluster.leader].node.replica
    change = leader.change
    numbers = count(1)

    async def change_and_die(*arguments):
        outcome = await change(*arguments)
        if next(numbers) == commits:
            cluster.crash(leader.raft.node_id)
            raise OutcomeUnknown("the daemon has ended")
        return outcome

    monkeypatch.setattr(leader, "change", change_and_die)


async def moving(web, admin):
    return await question_of_move(admin), "Confirm", "2 people moved to finance. This has opened"


async def assigning(web, admin):
    await web.office.ask("person_set", who="Ivy", group="finance")
    await web.office.ask("person_assign", service="wg0", name="tablet", who="Ann", keep_key=True)
    page = await preview_of_assignments(admin, "tablet,Zoe\npc,Ivy\nmac,Ivy")
    return page, "Assign devices", "3 devices is assigned. This has opened"


async def inviting(web, admin):
    page = await preview_of_list(admin, "Xia\nYan\nZoe", group="finance")
    return page, "Create links", "3 invitations created"


async def outcome(web):
    people = (await web.office.ask("person_list"))["people"]
    invitations = (await web.office.tunnel("invitations"))["invitations"]
    return people, [each["name"] for each in invitations], await history(web)


@pytest.mark.parametrize("prepare", [moving, assigning, inviting])
async def test_the_first_commit_has_all_and_the_next_leader_gives_its_answer(
    web, admin, monkeypatch, prepare
):
    page, button, answer = await prepare(web, admin)
    crash_after(web, monkeypatch, commits=1)

    in_doubt = await admin.press(page, button)
    assert "may or may not have been made" in in_doubt.text
    after_crash = await outcome(web)
    assert "opens 10.99.0.20 (payroll)" in (await history(web))[-1]

    assert answer in (await admin.press(in_doubt, "Try again")).text
    assert await outcome(web) == after_crash


@pytest.mark.release
async def test_a_reload_shows_the_same_links_after_one_was_used(web, admin):
    page, button, _ = await inviting(web, admin)
    links = links_in(await admin.press(page, button))
    await use(web, links[0])
    await web.office.fail_over()

    assert links_in(await admin.press(page, button)) == links
    assert (await use(web, links[1])).private_key


@pytest.mark.release
async def test_the_state_remembers_no_link(web, admin):
    page, button, _ = await inviting(web, admin)
    links = links_in(await admin.press(page, button))
    machine = web.office.cluster.up[web.office.cluster.leader].machine
    stored = repr([*machine.snapshot_records()])
    assert "AnswerOutcome" in stored
    assert not [each for each in links if each.rpartition("/")[2] in stored]


@pytest.mark.release
async def test_a_repeated_move_undoes_no_later_change(web, admin):
    page, button, _ = await moving(web, admin)
    await admin.press(page, button)
    await web.office.ask("person_set", who="Ann", group="staff")

    await admin.press(page, button)

    assert (await person(web, "Ann"))["group"] == "staff"


@pytest.mark.release
async def test_the_same_move_from_a_later_page_is_made_again(web, admin):
    for _ in range(2):
        await admin.press(await question_of_move(admin), "Confirm")
        assert (await person(web, "Ann"))["group"] == "finance"
        for name in ("Ann", "Ben"):
            await web.office.ask("person_set", who=name, group="staff")


@pytest.mark.release
async def test_a_repeated_list_gets_its_first_answer_from_another_node(web, admin):
    async def assign(rows):
        rows = [each | {"end_key": True} for each in rows]
        params = {"service": "wg0", "assignments": rows, "request_id": "once"}
        return await web.office.ask("person_assign_many", **params)

    await web.office.ask("person_set", who="Ivy", group="finance")
    first = await assign(LIST)
    await web.office.fail_over()

    assert first["changed"]
    assert first["regroupings"]
    assert await assign(LIST) == first
    with pytest.raises(Conflict, match="used for another request"):
        await assign(LIST[:1])
    assert await names(web) == ["Ann", "Ben", "desk", "Ivy", "Zoe"]


@pytest.mark.release
async def test_a_search_of_the_history_finds_each_who_has_gained_payroll(web, admin):
    people = [f"Somebody {'of a long line ' * 8}{number:02}" for number in range(20)]
    for number, name in enumerate(people):
        await employ(web, name, f"laptop-{number}")

    await admin.press(await question_of_move(admin), "Confirm")

    found = " ".join((await admin.open("/history?search=payroll")).rows)
    assert [name for name in ("Ann", "Ben", *people) if name not in found] == []


@pytest.mark.release
async def test_the_portal_says_if_it_cannot_tell_what_a_change_opens(web, admin, monkeypatch):
    async def unreadable(*_):
        raise ServiceFailed("wg0.conf cannot be read")

    monkeypatch.setattr(regrouping, "survey_of", unreadable)
    await web.office.ask("person_set", who="Ivy", group="staff")

    page = await preview_of_assignments(admin, "pc,Ivy")

    assert "may open addresses that nefia could not check to pc of Ivy" in page.text
    assert "wg0.conf cannot be read" in page.text
    assert "This may have opened" in (await admin.press(page, "Assign devices")).text
