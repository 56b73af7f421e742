"""People move to a new issuer with all that binds them, and a change says whom it leaves behind."""

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, InvalidArgument, NotFound
from nefia.state.records import Identity
from tests.hub.actions.office import ISSUER, OPENID, PORTAL, Office, Visitor, refused, secret_in
from tests.hub.actions.restoring import restore, save
from tests.hub.actions.staff import ON, kept_out, staffed

pytestmark = pytest.mark.slow

NEW = "https://login.example.com"


async def move(office: Office, subject: str, to: str = "", **params) -> str:
    asked = {"issuer": ISSUER, "new_issuer": NEW, "new_subject": to or subject} | params
    return (await office.ask("person_move", subject=subject, **asked))["id"]


async def shown(office: Office, who: str) -> dict:
    return (await office.ask("person_show", who=who))["person"]


async def left_behind(office: Office) -> str:
    remarks = (await office.ask("status")).get("remarks", ())
    return "".join(it["message"] for it in remarks if it["code"] == "people_left_behind")


async def test_a_suspension_and_restrictions_follow_and_status_warns_until_then(office):
    await staffed(office)
    await office.ask("person_suspend", who="anna")
    await office.ask("person_set", who="bob", group="guests", expires="1h", device_limit=1)
    before = {name: await shown(office, name) for name in ("anna", "bob")}
    assert not await left_behind(office)
    office.configure(issuer=NEW)
    warning = await left_behind(office)
    assert [name in warning for name in ("Anna", "Bob", "Carl")] == [True, True, False]
    for name, person in before.items():
        new_id = await move(office, name)
        assert await shown(office, name) == person | {"id": new_id, "issuer": NEW}
    assert not await left_behind(office)
    assert await kept_out(office) == {"anna"}
    with refused("not_admitted"):
        await office.sign_in("anna", issuer=NEW)
    [device] = (await (await office.sign_in("bob", issuer=NEW))("devices"))["devices"]
    assert device["peer"]["group"] == "guests"


async def test_after_a_restart_with_a_new_issuer_a_leaver_is_not_admitted_as_somebody_new(office):
    await staffed(office)
    await office.ask("person_remove", who="anna")
    await move(office, "bob")
    office.configure(issuer=NEW)
    with refused("not_admitted"):
        await office.sign_in("anna", issuer=NEW)
    await office.sign_in("bob", issuer=NEW)
    await move(office, "anna")
    with refused("not_admitted"):
        await office.sign_in("anna", issuer=NEW)
    await office.sign_in("dora", issuer=NEW)


async def test_newcomers_are_admitted_if_the_operator_ignores_those_left_behind(office):
    """0.9.0's manual has allowed that, and an upgrade must not close the portal."""
    await staffed(office)
    await office.ask("person_remove", who="anna")
    office.configure(issuer=NEW)
    for each in office.cluster.up.values():
        each.node.conditions.ignored = ("people_left_behind",)
    assert await (await office.sign_in("dora", issuer=NEW))("me")


async def test_a_duplicate_of_a_former_issuer_is_moved_and_not_deleted(office):
    await office.ask("person_add", name="Eve", subject="eve")
    office.configure(issuer=NEW)
    with pytest.raises(Conflict, match="former issuer"):
        await office.ask("person_delete", who=Identity(ISSUER, "eve").id)
    await office.sign_in("dora", issuer=NEW)


async def test_a_leaver_who_was_quicker_than_the_move_is_cut_off(office):
    await staffed(office)
    office.configure(issuer=NEW)
    anna = await office.sign_in("7", issuer=NEW, name="Anna")
    await anna.add_device("laptop")
    await office.ask("person_remove", who=Identity(ISSUER, "anna").id)
    new_id = await move(office, "anna", "7")
    assert await kept_out(office) == {"anna"}
    await office.ask("person_resume", who=new_id)
    with refused("signed_out"):
        await anna("me")
    with pytest.raises(Conflict, match="moved already"):
        await move(office, "anna", "7")
    assert not await kept_out(office)


async def test_two_identities_keep_the_stricter_limits_and_the_new_providers_word(office):
    await staffed(office)
    await office.recheck("bob")
    await office.recheck("carl")
    office.configure(issuer=NEW)
    await office.sign_in("7", "contractor", issuer=NEW)
    await office.ask("person_set", who="bob", group="guests", expires="1h", device_limit=5)
    early = (await shown(office, "bob"))["expires_at"]
    await office.ask("person_set", who="7", group="office", expires="9h", device_limit=2)
    with pytest.raises(Conflict, match="has the group guests"):
        await move(office, "bob", "7")
    await office.ask("person_set", who="7", unset=["group"])
    bob = await shown(office, await move(office, "bob", "7"))
    facts = "state", "group", "claimed_group", "expires_at", "device_limit"
    assert [bob[each] for each in facts] == ["active", "guests", "contractors", early, 2]
    await move(office, "carl")
    assert await kept_out(office) == {"carl"}


async def test_neither_a_rollback_nor_a_restore_frees_a_moved_person(office):
    directory = await staffed(office)
    bob = await directory.sign_in("bob")
    saved = save(office)
    await office.ask("person_suspend", who=await move(office, "bob"))
    with refused("signed_out"):
        await bob("me")
    await restore(office, saved)
    assert await kept_out(office) == {"bob"}
    with refused("not_admitted"):
        await office.sign_in("bob")
    await office.ask("person_resume", who="Bob")
    await move(office, "bob", issuer=NEW, new_issuer=ISSUER)
    assert len((await (await office.sign_in("bob"))("devices"))["devices"]) == 1
    assert not await kept_out(office)


async def test_invitations_and_admitted_peers_follow(office):
    ada = await office.sign_in("ada", "it")
    await office.sign_in("bob")
    used, by_ada = [
        Visitor(office, secret_in(await ada("invite_person", name=name, new_person=name)))
        for name in ("gina", "hugo")
    ]
    await used.use()
    for_bob = await office.invite("laptop", person="bob")
    for name in ("ada", "bob"):
        await move(office, name)
    await for_bob.use()
    assert (await shown(office, Identity(NEW, "bob").id))["devices"] == 1
    await by_ada("invitation")
    assert (await office.ask("person_suspend", who="ada"))["admitted"] == ["gina"]
    with refused("bad_link"):
        await by_ada("invitation")


async def test_a_move_goes_by_subject_alone_and_can_be_retried(office):
    await staffed(office)
    with pytest.raises(NotFound):
        await move(office, "Bob")
    for issuer in (ISSUER, "local"):
        with pytest.raises(InvalidArgument):
            await move(office, "bob", new_issuer=issuer)
    assert await move(office, "bob", request_id="a") == await move(office, "bob", request_id="a")
    assert sum("changed" in detail for detail, _ in await office.history()) == 1


async def test_a_preview_names_whose_suspension_or_token_stops_counting(office):
    async def preview(**changes):
        found = await office.ask("provider_preview", **present | changes)
        assert bool(found["restricted_count"]) == ("Anna" in found["restricted"])
        return found["restricted_count"], found["without_token_count"]

    directory = await staffed(office)
    present = {"issuer": ISSUER, "client_id": "portal"}
    await office.ask("person_suspend", who="anna")
    assert await preview() == (0, 0)
    assert await preview(client_id="protal") == (0, 3)
    assert await preview(rechecks=False) == (0, 3)
    assert await preview(issuer=NEW) == (1, 3)
    office.configure(**ON, client_id="protal")
    await directory.round()
    assert await preview() == (0, 0), "a rollback costs nobody a token"


async def test_a_new_issuer_is_refused_until_the_restricted_people_have_moved(office):
    def at(issuer):
        return [evolve(PORTAL, openid=evolve(OPENID, issuer=issuer))]

    await staffed(office)
    node = office.cluster.up[await office.cluster.new_leader()].node

    async def check(running, new):
        await node.check_change(running, new, {})

    await check(at(ISSUER), at(NEW))
    await office.ask("person_remove", who="anna")
    for running in (at(ISSUER), [evolve(PORTAL, openid=None)]):
        with pytest.raises(Conflict, match=f"Anna .* nefia person move {ISSUER} {NEW} "):
            await check(running, at(NEW))
    await check(at(NEW), at(NEW))
    await move(office, "anna")
    await check(at(ISSUER), at(NEW))
    with pytest.raises(Conflict, match=f"nefia person move {NEW} {ISSUER} "):
        await check(at(NEW), at(ISSUER))
