"""A change of access is committed with its history, so a leader that dies next loses neither."""

from itertools import count
from unittest.mock import AsyncMock

import pytest

from nefia.base.errors import Conflict, NoLeader
from nefia.hub.actions import peer_import
from nefia.node.history import EventRecorder
from tests.hub.actions.office import ISSUER, new_key
from tests.hub.actions.payroll_policy import POLICY
from tests.hub.actions.restoring import without_kernel  # noqa: F401

pytestmark = pytest.mark.slow

NEW_ISSUER = "https://login.example.com"
CHANGED = "laptop of wg0 is changed"
GAIN = "opens 10.99.0.20 (payroll)"


@pytest.fixture
async def payroll(office):
    await office.tunnel("access_apply", policy=POLICY)
    await office.tunnel("add", name="laptop", public_key=new_key(), group="staff")
    return office


async def set_group(office):
    await office.tunnel("set", name="laptop", group="finance", request_id="once")


async def set_group_in_portal(office):
    await (await office.admin())("set", name="laptop", group="finance")


async def import_peers(office):
    peers = [{"name": "pc", "public_key": new_key(), "group": "finance"}]
    await office.tunnel("import", peers=peers)


async def move_person(office):
    await (await office.sign_in("bob")).add_device("phone")
    await office.ask(
        "person_move", issuer=ISSUER, subject="bob", new_issuer=NEW_ISSUER, new_subject="bob"
    )


async def change_rules(office):
    rules = [*POLICY["rules"], {"group": "guests", "to": "payroll"}]
    await office.tunnel("access_apply", policy=POLICY | {"rules": rules})


async def details(office):
    return [detail for detail, _ in await office.history()]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (set_group, [CHANGED, GAIN]),
        (set_group_in_portal, [CHANGED, GAIN]),
        (import_peers, ["imported", GAIN]),
        (move_person, [") is changed"]),
        (change_rules, ["guests of wg0 may reach", GAIN]),
    ],
)
async def test_the_history_needs_no_later_entry(payroll, monkeypatch, change, expected):
    before = len(await details(payroll))
    monkeypatch.setattr(EventRecorder, "record", AsyncMock(return_value=False))

    await change(payroll)

    told = (await details(payroll))[before:]
    for text in expected:
        assert sum(text in each for each in told) == 1, told


async def test_a_refused_change_records_nothing(payroll):
    other = await payroll.tunnel("add", name="pc", public_key=new_key())
    before = await details(payroll)
    taken = other["peer"]["allowed_ips"]
    with pytest.raises(Conflict):
        await payroll.tunnel("set", name="laptop", group="finance", allowed_ips=taken)
    assert await details(payroll) == before


@pytest.mark.parametrize(("entries", "changed"), [(0, False), (1, "unknown")])
async def test_an_import_that_fails_has_told_what_it_has_added(
    office, monkeypatch, entries, changed
):
    shared = NoLeader("all clients get this error")
    commit = peer_import.commit_with_history
    parts = count()

    async def commit_or_fail(*arguments):
        if next(parts) == entries:
            raise shared
        return await commit(*arguments)

    monkeypatch.setattr(peer_import, "IMPORTED_AT_ONCE", 1)
    monkeypatch.setattr(peer_import, "commit_with_history", commit_or_fail)
    peers = [{"name": name, "public_key": new_key()} for name in ("a", "b")]
    with pytest.raises(NoLeader) as failed:
        await office.tunnel("import", peers=peers)

    assert (failed.value.changed, shared.changed) == (changed, False)
    assert await details(office) == ["1 peers are imported into wg0: a"] * entries
