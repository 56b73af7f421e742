"""An owner label binds nothing, so no command may succeed as if it did."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from nefia.base.errors import Conflict
from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.people.namesakes import may_be_one
from tests.hub.actions.office import new_key
from tests.hub.actions.payroll_policy import POLICY
from tests.hub.actions.restoring import access
from tests.portal.visits import hear

pytestmark = pytest.mark.slow


async def add(office, name, **settings):
    await office.tunnel("add", name=name, public_key=(key := new_key()), **settings)
    return key


@pytest.mark.parametrize(
    ("label", "other", "is_one"),
    [
        ("Lang, Fred", "Fred Lang", True),
        ("fred.lang@example.com", "Fred Lang", True),
        ("freds-phone", "Fred Lang", True),
        ("dora-phone-2", "Dora", True),
        ("Fred Roe", "Fred Lang", False),
        ("Visitor 1", "Visitor 2", False),
        ("fred@example.com", "fred@example.org", False),
        ("laptop", "Fred's laptop", False),
        ("7", "Agent 7", False),
    ],
)
def test_which_names_may_be_one_human(label, other, is_one):
    assert may_be_one(label, other) == may_be_one(other, label) == is_one


async def test_a_used_loaner_gets_its_next_owner_only_after_a_new_key(office):
    key = await add(office, "loaner", owner="Bob")
    await hear(office, key, "192.0.2.7:51820", handshake=1_000)
    await office.tunnel("set", name="loaner", owner="Bob Roe")

    with pytest.raises(Conflict, match="Bob Roe may have a copy"):
        await office.tunnel("set", name="loaner", owner="Carl", group="finance")
    await office.tunnel("rotate", name="loaner", public_key=new_key())
    await office.tunnel("set", name="loaner", owner="Carl", group="finance")

    assert key not in access(office)


async def test_a_guests_disabled_device_is_not_handed_on_by_a_label(office):
    await (await office.invite("tim")).use(key := new_key())
    await hear(office, key, "192.0.2.7:51820", handshake=1_000)
    await office.tunnel("disable", name="tim")

    with pytest.raises(Conflict, match="tim may have a copy"):
        await office.tunnel("set", name="tim", owner="Uwe")


@pytest.mark.parametrize(
    ("action", "limit"),
    [("person_set", {"expires": "7d"}), ("person_set", {"group": "a"}), ("person_suspend", {})],
)
async def test_a_label_does_not_escape_its_persons_limit(office, action, limit):
    await office.ask("person_add", name="Gina Roe")
    await office.ask(action, who="Gina Roe", **limit)

    with pytest.raises(Conflict, match="only a label"):
        await add(office, "tablet", owner="gina.roe@example.com")
    await add(office, "tablet")
    with pytest.raises(Conflict, match="only a label"):
        await office.tunnel("set", name="tablet", owner="Gina Roe")
    await office.ask("person_assign", service="wg0", name="tablet", who="Gina Roe")
    await office.tunnel("set", name="tablet", owner="Gina Roe")


async def test_a_last_day_names_the_devices_that_outlast_it(office):
    await office.ask("person_add", name="Gina")
    await add(office, "endless", owner="Gina")
    await add(office, "longer", owner="Gina", expires="8d")
    await add(office, "shorter", owner="Gina", expires="6d")

    limited = await office.ask("person_set", who="Gina", expires="7d")

    assert list(limited["left_open"]) == ["endless", "longer"]


async def test_a_removal_finds_the_leavers_name_in_other_forms(office):
    await (await office.invite("fred-laptop")).use()
    for name in ("Fred Lang", "Fred Roe"):
        await office.ask("person_add", name=name)
    await add(office, "address", owner="fred.lang@example.com")
    await add(office, "first-name", owner="Fred")
    await add(office, "freds-phone")
    await add(office, "fred-pc", owner="Fred Roe")
    await add(office, "fred-mac")
    await office.ask("person_assign", service="wg0", name="fred-mac", who="Fred Roe")

    removed = await office.ask("person_remove", who="Fred Lang")

    assert list(removed["left_open"]) == ["address", "first-name", "fred-laptop", "freds-phone"]


async def assign(office, **options):
    await office.ask("person_assign", service="wg0", name="laptop", who="Ivy", **options)


async def assign_many(office, **options):
    listed = [{"device": "laptop", "person": "Ivy", **options}]
    await office.ask("person_assign_many", service="wg0", assignments=listed)


@pytest.mark.parametrize("door", [assign, assign_many])
async def test_an_unused_file_of_another_owner_needs_a_choice(office, door):
    key = await add(office, "laptop", owner="Lars")
    await office.ask("person_add", name="Ivy")

    with pytest.raises(Conflict, match="Lars may have a copy"):
        await door(office)
    await door(office, end_key=True)

    assert key not in access(office)


@pytest.mark.parametrize("door", [assign, assign_many])
@pytest.mark.parametrize("chosen", ["staff", "finance", None])
async def test_a_leavers_group_opens_no_guarded_address_by_itself(
    office, monkeypatch, door, chosen
):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())
    await office.tunnel("access_apply", policy=POLICY)
    await (await office.invite("laptop", group="finance")).use()
    await office.ask("person_suspend", who="laptop")
    await office.ask("person_add", name="Ivy")

    with pytest.raises(Conflict, match="take its group finance along"):
        await door(office)
    if chosen:
        await office.ask("person_set", who="Ivy", group=chosen)
    await door(office, drop_group=not chosen)

    assert (await office.peer("laptop"))["group"] == (chosen or "(lost)")
