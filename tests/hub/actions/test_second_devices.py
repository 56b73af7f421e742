"""A guest's second device must not escape the limits of the first because nobody named them."""

from __future__ import annotations

import pytest
import trio

from nefia.base.errors import Conflict
from tests.hub.actions.office import restrict

pytestmark = pytest.mark.slow


async def by_command(office, **params):
    return await office.tunnel("invite", name="phone", person="vic", **params)


async def in_portal(office, **params):
    return await (await office.admin())("invite_person", name="phone", person="vic", **params)


every_door = pytest.mark.parametrize("door", [by_command, in_portal])


@every_door
@pytest.mark.parametrize("first", ["invited", "in use", "expired"])
async def test_an_invitation_without_an_expiry_is_refused(office, door, first):
    link = await office.invite("vic", expires="3s" if first == "expired" else "5h")
    if first != "invited":
        await link.use()
        await trio.sleep(4)

    with pytest.raises(Conflict, match="would not bind phone"):
        await door(office)

    invitations = (await office.tunnel("invitations"))["invitations"]
    assert "phone" not in [each["name"] for each in invitations]


@pytest.mark.parametrize(
    ("door", "stated"),
    [
        (by_command, {"expires": "30d"}),
        (by_command, {"unset": ["expires"]}),
        (in_portal, {"expires": "30d"}),
        (in_portal, {"person_expires": "30d"}),
    ],
)
async def test_a_stated_expiry_is_accepted_without_a_warning(office, door, stated):
    await (await office.invite("vic", expires="5h")).use()
    assert not (await door(office, **stated))["excesses"]


@every_door
async def test_the_persons_own_last_day_is_enough(office, door):
    await (await office.invite("vic", expires="5h")).use()
    await office.ask("person_set", who="vic", expires="30d")
    assert (await door(office))["url"]


@every_door
async def test_an_invitation_without_a_group_is_refused_beside_a_narrower_one(office, door):
    await restrict(office)
    await office.invite("vic", group="contractors")

    with pytest.raises(Conflict, match="phone may reach more") as refused:
        await door(office)

    assert refused.value.hint.endswith("--group contractors")
    assert not (await door(office, group="contractors"))["excesses"]
