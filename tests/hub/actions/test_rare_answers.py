"""Answers of the hub's actions that only an unusual state brings."""

from unittest.mock import AsyncMock

import pytest

from nefia.base.errors import NotFound, ServiceFailed
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.actions import rule_admin
from nefia.state.records import Identity
from nefia.state.tunnels.people import People
from tests.hub.actions.office import ISSUER, WG0, new_key, refused
from tests.hub.actions.restoring import without_kernel  # noqa: F401

pytestmark = pytest.mark.slow


async def test_a_dry_run_imports_nothing(office):
    peers = [{"name": "pc", "public_key": new_key()}]
    answer = await office.tunnel("import", peers=peers, dry_run=True)
    assert (answer["imported"], answer["in_effect"]) == (1, False)
    with pytest.raises(NotFound):
        await office.peer("pc")


async def test_a_new_hub_that_cannot_get_its_rules_gets_no_device(office, monkeypatch):
    office.files["wg0"] = parse_tunnel_file(WG0.partition("[Peer]")[0])
    await office.tunnel("defaults", client={"routes": ["10.99.0.0/24"]})
    failure = AsyncMock(side_effect=ServiceFailed("nftables is missing"))
    monkeypatch.setattr(rule_admin.RuleAdmin, "apply", failure)
    with pytest.raises(ServiceFailed, match="first access rules: nftables is missing") as raised:
        await office.tunnel("add", name="laptop", public_key=new_key())
    assert "nefia tunnel access off" in raised.value.hint
    assert not office.tunnels.table.records


async def test_the_rules_of_a_tunnel_that_is_gone_can_be_deleted(office):
    await office.tunnel("access_allow", group="office", to=["10.1.0.0/16"], default="any")
    del office.files["wg0"]
    assert not (await office.tunnel("access_off", dry_run=True))["changed"]
    assert "wg0" in office.tunnels.access.table.records
    answer = await office.tunnel("access_off")
    assert (answer["changed"], answer["access"]["default"]) == (True, None)
    assert not office.tunnels.access.table.records


async def test_a_suspended_person_of_a_former_issuer_can_be_deleted(office):
    eve = Identity(ISSUER, "eve")
    await office.ask("person_add", name="Eve", subject="eve")
    await office.ask("person_remove", who=eve.id)
    office.configure(issuer="https://login.example.com")
    await office.ask("person_delete", who=eve.id)
    assert office.tunnels.person(eve).is_deleted


async def test_a_person_without_room_gets_no_link(office, monkeypatch):
    await office.sign_in("eve")
    admin = await office.admin()
    monkeypatch.setattr(People, "has_room", lambda *_: False)
    with refused("no_room"):
        await admin("invite_person", person=Identity(ISSUER, "eve").id, name="laptop")


async def test_no_link_is_shown_that_was_revoked_meanwhile(office, monkeypatch):
    monkeypatch.setattr("nefia.hub.actions.together.Attempt.commit", AsyncMock())
    with refused("bad_link"):
        await office.invite("laptop")
