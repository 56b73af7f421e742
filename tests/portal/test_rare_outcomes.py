"""What the portal says when a change has worked only in part."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from nefia.api.hub.guests import Guest, GuestResult
from nefia.base.errors import Conflict, NoLeader
from nefia.portal import invite_many, people, reissue, words
from nefia.portal.visit import Visit


def test_a_guest_whose_link_has_ended_was_still_invited():
    said = invite_many._why_no_link(Guest("anna"), GuestResult(is_invited=True))
    assert said == "anna was invited, but that link has ended since."


@pytest.mark.parametrize("name", [" \t", "Anna\x1b[2J"])
def test_a_persons_name_is_ordinary_text(name):
    assert people._name(SimpleNamespace(form={"name": " Anna  Roe "})) == "Anna Roe"
    with pytest.raises(words.Invalid):
        people._name(SimpleNamespace(form={"name": name}))


@pytest.mark.parametrize("in_effect", [True, False])
async def test_a_suspension_that_leaves_a_device_says_whether_the_rest_is_in_effect(
    monkeypatch, in_effect
):
    monkeypatch.setattr(people, "_url", Mock())
    visit = Mock(who=AsyncMock(return_value="Anna"))
    visit.done = partial(Visit.done, visit)
    leaver = Mock(left_open=["laptop"], ended_invitations=(), in_effect=in_effect)
    leaver.person.state = "suspended"
    await people._shut_out(visit, leaver, "Done.")
    _, notice, mood = visit.site.redirect.call_args.args
    assert mood == "bad"
    assert (words.NOT_IN_EFFECT in notice) != in_effect


async def made_links(monkeypatch, *answers):
    monkeypatch.setattr(reissue, "_request", Mock())
    visit = SimpleNamespace(change=AsyncMock(side_effect=answers))
    return await reissue._make_links(visit, "abcd"[: len(answers)], linked=set())


async def test_a_refusal_for_one_device_keeps_no_other_from_its_link(monkeypatch):
    refusals = [Conflict("no", reason=it) for it in ("no_such_peer", "not_allowed", "no_room")]
    links, refused = await made_links(monkeypatch, *refusals, "link")
    assert links == ["link"]
    assert [*refused.values()] == [words.refusal(it.details["reason"]) for it in refusals]


@pytest.mark.parametrize(("earlier", "changed"), [([], False), (["link"], "unknown")])
async def test_an_error_after_the_first_link_denies_no_change(monkeypatch, earlier, changed):
    with pytest.raises(NoLeader) as raised:
        await made_links(monkeypatch, *earlier, NoLeader("there is none"))
    assert raised.value.changed == changed
