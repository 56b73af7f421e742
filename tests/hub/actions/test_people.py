"""One decision about a person binds all that they own."""

import pytest
import trio
from attrs import evolve

from nefia.api.hub.people import LOST
from nefia.base.errors import Conflict, TooLarge
from nefia.state.commands import AddGrant, ChangePerson
from nefia.state.records import (
    Denial,
    Grant,
    GrantKind,
    Identity,
)
from nefia.state.tunnels.people import People
from tests.hub.actions.office import ELSEWHERE, Visitor, new_key, refused, secret_in, states
from tests.hub.actions.restoring import access

pytestmark = pytest.mark.slow


async def invited_by(admin, name):
    return Visitor(
        admin.office, secret_in(await admin("invite_person", name=name, new_person=name))
    )


async def test_a_leaving_administrator_keeps_nothing(office):
    eve, ada = await office.sign_in("eve", "it"), await office.admin()
    phone, unused = await eve.add_device("phone"), await invited_by(eve, "later")
    guest = await (await invited_by(eve, "guest")).use()
    await eve("add", name="spare", public_key=new_key())
    await eve("rotate", name="printer", public_key=new_key())
    removed = await ada("remove_person", who="eve")
    assert (removed["devices"], removed["sign_ins"], removed["invitations"]) == ([], 0, [])
    assert removed["admitted"] == ["guest", "printer", "spare"]
    assert [each["public_key"] in access(office) for each in (phone, guest)] == [False, True]
    assert (await office.history())[-1][0].endswith("is removed")
    with refused("not_admitted"):
        await office.sign_in("eve", "it")
    assert not (await office.ask("person_remove", who="eve"))["changed"]
    await office.ask("person_resume", who="eve")
    with refused("signed_out"):
        await eve("enable", name=phone["name"])
    with refused("bad_link"):
        await unused.use()


async def test_an_assignment_does_not_hide_who_has_seen_a_key(office):
    eve, ada = await office.sign_in("eve", "it"), await office.admin()
    await eve("add", name="spare", public_key=new_key())
    await office.tunnel("add", name="imported", public_key=new_key())
    await office.sign_in("bob")
    for name in ("spare", "imported"):
        await ada("assign", name=name, who="bob", keep_key=True)
    assert (await office.ask("person_remove", who="eve"))["admitted"] == ["spare"]
    assert (await office.ask("person_remove", who="ada"))["admitted"] == ["imported"]


async def test_a_guest_is_a_person_without_a_provider(office):
    office.portal = evolve(office.portal, openid=None)
    link, retry = await office.invite("gina"), {"retry_secret": "r" * 22}
    await link("use_invitation", public_key=new_key(), **retry)
    await (await office.invite("tablet", person="gina")).use()
    await office.ask("person_suspend", who="gina")
    assert await states(office) == {"gina": ("suspended", 2)}
    with refused("bad_link"):
        await link("use_invitation", public_key=new_key(), **retry)
    with refused("suspended"):
        await office.tunnel("enable", name="tablet")


async def test_no_link_is_made_for_the_name_of_an_expired_persons_device(office):
    await office.ask("person_add", name="gina")
    await (await office.invite("tablet", person="gina")).use()
    await office.ask("person_set", who="gina", expires="1s")
    await trio.sleep(3)
    assert (await office.peer("tablet"))["state"] == "expired"
    with pytest.raises(Conflict, match="a peer tablet already"):
        await office.invite("tablet")


async def test_a_second_device_escapes_nothing(office):
    bob = await office.sign_in("bob")
    await bob.add_device("phone")
    bound = await office.ask("person_set", who="bob", group="guests", expires="1h")
    second = await office.peer((await bob.add_device("laptop"))["name"])
    assert (second["group"], second["expires_at"]) == ("guests", bound["person"]["expires_at"])


async def test_the_portal_only_suspends_the_owner_of_a_routed_peer(office):
    ada, bob = await office.admin(), await office.sign_in("bob")
    router = await bob.add_device("router")
    await office.set_as_0_10(router["name"], allowed_ips=("192.168.9.0/24",))
    for verb in ("remove", "set", "resume"):
        with refused("routed"):
            await ada(f"{verb}_person", who="bob")
    with refused("routed"):
        await ada("assign", name=router["name"], who="")
    await ada("suspend_person", who="bob")
    assert router["public_key"] not in access(office)


async def test_routing_a_network_brings_back_no_lost_group(office):
    own = await (await office.sign_in("bob")).add_device("router")
    invited = await (await office.invite("spare", person="bob")).use()
    await office.recheck("bob", "contractor")
    for number, each in enumerate((own, invited)):
        await office.set_as_0_10(each["name"], allowed_ips=(f"10.9.{number}.0/24",))
        assert (await office.peer(each["name"]))["group"] == LOST


async def test_an_administrator_cannot_shed_a_device(office):
    eve = await office.sign_in("eve", "it")
    with refused("not_allowed"):
        await eve("assign", name=(await eve.add_device("phone"))["name"], who="")


async def test_a_suspension_holds_in_the_file_of_another_tunnel(office):
    await office.tunnel("add", name="laptop", public_key=ELSEWHERE)
    await office.sign_in("bob")
    await office.ask("person_assign", service="wg0", name="laptop", who="bob", keep_key=True)
    assert len((await (await office.sign_in("bob"))("devices"))["devices"]) == 1
    await office.ask("person_suspend", who="bob")
    [peer] = (await office.tunnel("list", service="wg1"))["peers"]
    assert peer["state"] == "disabled"


async def test_no_chosen_name_hides_another_person(office):
    bob = (await (await office.sign_in("bob"))("me"))["person"]
    await office.sign_in("eve", name=bob)
    await office.sign_in("mallory", name="Bob")
    assert (await office.ask("person_show", who=bob))["person"]["subject"] == "bob"
    with refused("namesakes"):
        await office.ask("person_remove", who="Bob")
    with refused("no_such_person"):
        await office.ask("person_remove", who="nobody")
    first = await office.ask("person_list", limit=2)
    rest = await office.ask("person_list", cursor=first["cursor"])
    assert sorted(it["subject"] for it in first["people"] + rest["people"]) == [
        "bob",
        "eve",
        "mallory",
    ]


async def test_a_refusal_records_no_stranger_and_touches_no_guest(office):
    await (await office.invite("gina")).use()
    for other in ({}, {"issuer": Identity.local("gina").issuer}):
        with refused("not_admitted"):
            await office.sign_in("gina", "stranger", **other)
    assert await states(office) == {"gina": ("active", 1)}


async def test_a_full_cluster_still_suspends_the_owner_of_a_device(office, monkeypatch):
    monkeypatch.setattr("nefia.state.tunnels.people.MAX_PEOPLE", 0)
    await (await office.invite_as_0_10("gina", owner="")).use()
    await office.admin()
    with pytest.raises(TooLarge):
        await office.ask("person_add", name="another")
    assert (await office.ask("person_suspend", who="gina"))["changed"]


async def test_the_state_denies_what_was_checked_before_a_suspension(office):
    await office.admin("eve")
    [hashed] = office.tunnels.grants.table.records
    await office.ask("person_suspend", who="eve")
    people, late = People(office.tunnels), Grant("0" * 64, GrantKind.SIGN_IN, "wg0", "eve")
    assert people.add_grant(AddGrant(late, 1000), 0) == Denial("suspended")
    resume = ChangePerson(late.holder, "eve", is_suspended=False, by=hashed)
    assert people.change(resume, 0) == Denial("signed_out")


async def test_a_namesake_inherits_no_group(office):
    await office.ask("person_add", name="gina")
    for _ in range(2):  # Without a group of the person, the name can be invited again.
        await (await office.invite("gina", group="guests")).use()
        await office.tunnel("remove", name="gina")
    await office.ask("person_set", who="gina", group="office")
    with refused("known_person"):
        await invited_by(await office.admin(), "gina")
    who = Identity.local("gina").id
    with pytest.raises(Conflict, match="group"):
        await office.invite("gina", person=who, group="guests")
    await (await office.invite("gina", person=who)).use()
    assert (await office.peer("gina"))["group"] == "office"


async def test_adding_a_known_name_fails_but_an_address_can_be_added_again(office):
    await (await office.invite("Carl")).use()
    with refused("known_person") as raised:
        await office.ask("person_add", name="Carl")
    assert "nefia person add NAME --namesake" in raised.value.hint
    for existed in (False, True):
        assert (await office.ask("person_add", name="dora@example.org"))["existed"] == existed
    for _ in range(2):
        assert not (await office.ask("person_add", name="Carla", request_id="once"))["existed"]
    for regrouped in (["Carl"], []):
        changed = await office.ask("person_set", who="Carl", group="finance")
        assert changed["regrouped"] == regrouped


@pytest.mark.parametrize("search", ["muller jurgen", "MÜLL"])
async def test_a_search_finds_each_word_in_any_order_and_without_accents(office, search):
    for name in ("Jürgen Müller", "Jürgen Roe"):
        await office.ask("person_add", name=name)
    found = (await office.ask("person_list", search=search))["people"]
    assert [each["name"] for each in found] == ["Jürgen Müller"]


async def test_a_doubt_about_a_leaver_advises_no_device_for_them(office):
    who = (await office.ask("person_add", name="Anna Berg"))["person"]["id"]
    await office.ask("person_suspend", who=who)
    with refused("alike") as raised:
        await office.tunnel("add", name="a9", public_key=new_key(), owner="Anna Berg phone")
    assert f"nefia person show {who}" in raised.value.hint
    assert "--person" not in raised.value.hint


async def test_a_rename_to_a_colleagues_name_names_a_remedy_that_works(office):
    for name in ("Carl", "Dora"):
        await office.ask("person_add", name=name)
    with refused("known_person") as raised:
        await office.ask("person_rename", who="Dora", name="Carl")
    assert "add --namesake" in raised.value.hint
    assert "person add" not in raised.value.hint

    renamed = await office.ask("person_rename", who="Dora", name="Carl", is_namesake=True)
    assert renamed["person"]["name"] == "Carl"


async def test_a_repeated_deletion_need_not_accept_its_losses_again(office):
    await office.invite("Carl")
    deletion = {"who": "Carl", "request_id": "delete Carl"}
    first = await office.ask("person_delete", **deletion, accept=["invitations"])
    repeated = await office.ask("person_delete", **deletion, accept=[])
    assert repeated["person"]["id"] == first["person"]["id"]
