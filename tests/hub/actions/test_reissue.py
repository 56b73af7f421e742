"""A link for a new file replaces a device's key, and changes none of its rights."""

import pytest

from nefia.base.errors import Conflict
from nefia.state.commands import AddPeerByGrant, AddTunnelPeerV4, ChangePeerByGrant, SetKeyDisabled
from nefia.state.records import Denial
from nefia.state.tunnels.visitors import Visitors
from tests.hub.actions.office import ELSEWHERE, PRINTER, Visitor, new_key, refused, secret_in
from tests.hub.actions.restoring import access

pytestmark = pytest.mark.slow

RETRY = {"retry_secret": "r" * 22}


async def link_for(office, name, **params):
    return Visitor(office, secret_in(await office.tunnel("reissue", name=name, **params)))


async def guests_device(office, **params):
    return (await (await office.invite("gina", **params)).use())["public_key"]


async def test_the_old_key_works_until_the_link_is_used_and_all_else_stays(office):
    old = await guests_device(office, group="guests", expires="9h", owner="Gina")
    await office.tunnel("defaults", client={"dns": ["10.1.0.53"]})
    before = await office.peer("gina")
    link = await link_for(office, "gina")
    assert old in access(office)
    assert (await link("invitation"))["replaces"]
    handout = await link.use(key := new_key())
    assert "DNS = 10.1.0.53" in handout["config"]
    assert access(office).keys() & {old, key} == {key}
    assert before["outdated"]
    assert await office.peer("gina") == before | {"public_key": key, "outdated": []}
    assert await link.use(key) == handout
    with refused("used"):
        await link.use()


async def test_a_lost_device_is_cut_off_at_once_and_a_disabled_one_stays_so(office):
    old = await guests_device(office)
    link = await link_for(office, "gina", lost=True)
    assert old not in access(office)
    await office.tunnel("disable", name="gina")
    assert (await link.use())["public_key"] not in access(office)
    assert (await office.peer("gina"))["state"] == "disabled"


@pytest.mark.parametrize("change", ["rotate", "remove", "assign", "suspend", "link", "uninvite"])
async def test_the_link_ends(office, change):
    await guests_device(office)
    link = await link_for(office, "gina")
    match change:
        case "rotate":
            await office.tunnel("rotate", name="gina", public_key=new_key())
        case "assign":
            await office.ask("person_assign", service="wg0", name="gina", who="", end_key=True)
            await office.ask("person_assign", service="wg0", name="gina", who="gina", end_key=True)
        case "suspend":
            await office.ask("person_suspend", who="gina")
            await office.ask("person_resume", who="gina")
        case "link":
            await office.tunnel("rename", name="gina", new_name="phone")
            await link_for(office, "phone")
        case _:
            await office.tunnel(change, name="gina")
    with refused("bad_link"):
        await link.use()


async def test_the_link_follows_a_rename_and_ends_with_its_maker(office):
    await office.tunnel("add", name="kiosk", public_key=new_key())
    ada = await office.admin()
    used = Visitor(office, secret_in(await ada("reissue", name="kiosk")))
    assert [each["name"] for each in (await office.ask("person_list"))["people"]] == ["ada"]
    await office.tunnel("rename", name="kiosk", new_name="till")
    assert (await used.use())["name"] == "till"
    unused = Visitor(office, secret_in(await ada("reissue", name="till")))
    assert (await office.ask("person_remove", who="ada"))["admitted"] == ["till"]
    with refused("bad_link"):
        await unused.use()


async def test_a_peer_of_the_file_gets_a_new_preshared_key_too(office):
    handout = await (await link_for(office, "printer")).use()
    assert "PresharedKey = <" not in handout["config"]
    assert "PresharedKey = " in handout["config"]
    assert PRINTER not in access(office)


async def test_a_browser_that_has_lost_the_answer_gets_another_key(office):
    await guests_device(office)
    link = await link_for(office, "gina")
    keys = [new_key(), new_key()]
    for key in keys:
        await link("use_invitation", public_key=key, **RETRY)
    assert access(office).keys() & {*keys} == {keys[1]}
    with refused("used"):
        await link("use_invitation", public_key=new_key(), retry_secret="s" * 22)


async def test_no_link_leads_to_a_routed_or_shared_peer(office):
    await office.tunnel("add", name="shared", public_key=ELSEWHERE)
    ada = await office.admin()
    for name, reason in (("branch", "routed"), ("shared", "shared")):
        with refused(reason):
            await ada("reissue", name=name, lost=True)
        with refused(reason):
            await link_for(office, name)
    with pytest.raises(Conflict, match="no other tunnel"):
        await office.tunnel("reissue", name=ELSEWHERE, service="wg1")
    await guests_device(office)
    link = await link_for(office, "gina")
    await office.tunnel("set", name="gina", allowed_ips=["192.168.9.0/24"])
    with refused("routed"):
        await link.use()


async def test_a_refused_link_revokes_no_key(office):
    bob = await office.sign_in("bob")
    phone = await bob.add_device("phone")
    with refused("not_allowed"):
        await bob("reissue", name=phone["name"], lost=True)
    await office.ask("person_suspend", who="bob")
    with pytest.raises(Conflict) as raised:
        await link_for(office, phone["name"], lost=True)
    assert "its key is not revoked" in raised.value.message
    assert "nefia tunnel remove" in raised.value.hint
    assert (await office.peer(phone["name"]))["public_key"] == phone["public_key"]


async def test_the_state_lets_the_link_do_nothing_else(office):
    key = await guests_device(office)
    await link_for(office, "gina")
    [link] = office.tunnels.grants.invitations("wg0", 0)
    state = Visitors(office.tunnels)
    addition = AddTunnelPeerV4("wg0", "other", new_key(), ("10.77.0.20/32",))
    assert isinstance(state.add(AddPeerByGrant(link.hash, addition), 0), Denial)
    enabling = ChangePeerByGrant(link.hash, SetKeyDisabled(key, is_disabled=False), (), False)
    assert state.change(enabling, 0) == Denial("not_allowed")


async def test_a_machines_link_ends_when_it_gets_a_person_with_its_key(office):
    await office.tunnel("add", name="pc", public_key=new_key())
    await link_for(office, "pc")
    await office.tunnel("set", name="pc", owner="Gina", keep_key=True)
    assert not (await office.tunnel("invitations"))["invitations"]
