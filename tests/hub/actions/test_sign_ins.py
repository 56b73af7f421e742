"""Who is signed in, for how long, and what an administrator may do."""

import pytest
import trio
from attrs import evolve
from msgspec.structs import fields

from nefia.api.action import Access, declarations
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.actions import portal
from nefia.state.tunnels.grants import MAX_PER_PERSON
from tests.hub.actions.office import (
    BRANCH,
    PORTAL,
    PRINTER,
    WG1,
    Visitor,
    new_key,
    refused,
    secret_in,
)
from tests.state.peers import key

pytestmark = pytest.mark.slow

WITHOUT_SECRET = {
    "portal_recheck",
    "portal_load_acme",
    "portal_save_acme",
    "portal_sign_in",
    "portal_challenge",
    "portal_use_passkey",
}
OF_LINKS = {"invitation", "use_invitation", "link", "use_link"}
OF_STAFF = {"me", "sign_out", "devices", "add_device", "show", "rotate", "remove"}
CHANGES_OF_A_PEER = {
    "set": {"group": "office"},
    "rename": {"new_name": "other"},
    "disable": {},
    "enable": {},
    "remove": {},
    "rotate": {"public_key": key("rotated")},
}


def requests():
    """Yield every action that takes a secret, with plausible parameters."""
    values = {"new_name": "other", "name": "printer", "who": "ada", "public_key": new_key()}
    values |= {"digest": "0", "new_person": "guest", "to": "hub", "edit": {}}
    values["assignments"] = [{"device": "printer", "person": "ada"}]
    values["id"] = "n1"
    values["guests"] = [{"name": "guest"}]
    values |= {"group": "office", "devices": {"pc": "office"}, "people": ["ada"]}
    for name, action in sorted(declarations().items()):
        if action.access is not Access.PORTAL:
            continue
        needed = {each.name for each in fields(action) if each.required}
        assert name in WITHOUT_SECRET or "secret" in needed
        if name == "portal_invite_person":
            needed.add("new_person")
        if "secret" in needed:
            yield name.removeprefix("portal_"), {n: values[n] for n in needed - {"secret"}}


async def test_a_link_signs_in_once_and_the_sign_in_survives_a_failover(three):
    link, chosen = await three.link(), "s" * 22
    assert (await link("link"))["kind"] == "unused_link"
    signed_in = await link("use_link", new_secret=chosen)
    assert (signed_in["secret"], signed_in["me"]["is_admin"]) == (chosen, True)
    await three.fail_over()
    assert (await link("use_link", new_secret=chosen))["me"]["id"] == signed_in["me"]["id"]
    with refused("bad_link"):
        await link("use_link")
    ada = Visitor(three, chosen)
    overview = await ada("overview")
    assert (overview["node_id"], overview["peers"]) == (three.cluster.leader, 2)
    await ada("sign_out")
    with refused("signed_out"):
        await ada("me")


async def test_links_and_sign_ins_expire(office, monkeypatch):
    monkeypatch.setattr(portal, "SIGN_IN_MS", 10_000)
    link, ada, bob = (
        await office.link(valid="5s"),
        await office.admin(),
        await office.sign_in("bob"),
    )
    await trio.sleep(6)
    with refused("bad_link"):
        await link("use_link")
    await ada("me")
    await trio.sleep(4)
    for visitor in (ada, bob):
        with refused("signed_out"):
            await visitor("me")
    await trio.sleep(2)
    assert not office.tunnels.grants.table.records


async def test_each_action_needs_its_kind_of_secret(office):
    invited, link, bob = (
        await office.invite("anna"),
        await office.link(),
        await office.sign_in("bob"),
    )
    ada, stranger = await office.admin(), Visitor(office, "0" * 32)
    before = office.tunnels.digest()
    for action, params in requests():
        holders = {invited} if "invitation" in action else {link}
        holders = holders if action in OF_LINKS else {ada, bob}
        for visitor in {invited, link, bob, ada, stranger} - holders:
            with refused("bad_link" if action in OF_LINKS else "signed_out"):
                await visitor(action, **params)
        if action not in OF_LINKS | OF_STAFF:
            with refused("not_allowed"):
                await bob(action, **params)
    assert office.tunnels.digest() == before


async def test_an_administrator_manages_a_peer_and_the_history_names_the_person(office):
    ada, first, second = await office.admin("Ada L."), new_key(), new_key()
    added = await ada("add", name="anna", public_key=first, expires="1h")
    assert await ada("add", name="anna", public_key=first, expires="2h") == added
    changed = await ada("set", name="anna", group="guests", unset=["expires"])
    assert (changed["device"]["peer"]["group"], changed["in_effect"]) == ("guests", True)
    assert (await ada("groups"))["groups"] == ["contractors", "guests", "office"]
    rotated = await ada("rotate", name=first, public_key=second)
    assert (rotated["addresses"], rotated["expires_at"]) == (added["addresses"], None)
    for name in (first, "anna"):
        assert await ada("rotate", name=name, public_key=second) == rotated
    assert (await ada("show", name="anna"))["config"] == rotated["config"]
    assert (await ada("disable", name="anna"))["device"]["peer"]["state"] == "disabled"
    assert (await ada("overview"))["disabled"] == 1
    await ada("enable", name="anna")
    await ada("remove", name="anna")
    for_bob = {"name": "bob", "new_person": "bob", "new_secret": "i" * 22}
    made = await ada("invite_person", **for_bob)
    assert await ada("invite_person", **for_bob) == made
    assert (await ada("invitations"))["invitations"] == [made["invitation"]]
    assert await ada("uninvite", name="bob") == {"revoked": 1}
    with refused("bad_link"):
        await Visitor(office, secret_in(made)).use()
    _, *events = await office.history()
    assert len(events) == 10
    assert {by for _, by in events} == {f"Ada L. (portal {(await ada('me'))['id']}) on n1"}


async def test_the_list_has_connected_peers_first(office):
    ada = await office.admin()
    office.connect(PRINTER)
    first = await ada("list", limit=1)
    devices = first["devices"] + (await ada("list", cursor=first["cursor"]))["devices"]
    shown = [(each["label"], each["connected"], each["locked"]) for each in devices]
    assert shown == [("printer", True, None), ("branch", False, "routed")]
    assert [each["label"] for each in (await ada("list", search="bra"))["devices"]] == ["branch"]


@pytest.mark.parametrize(
    ("reason", "params"),
    [
        ("bad_name", {"name": "a b"}),
        ("bad_group", {"group": "a b"}),
        ("name_taken", {"name": "printer"}),
    ],
)
async def test_what_an_administrator_types_is_checked(office, reason, params):
    ada, asked = await office.admin(), {"name": "anna"} | params
    with refused(reason):
        await ada("add", public_key=new_key(), **asked)
    with refused("bad_device_group" if "group" in params else reason):
        await ada("invite_person", new_person="Anna", **asked)
    with refused("bad_owner"):
        await ada("invite_person", name="anna", new_person="a\nb")


async def test_people_cannot_be_moved_to_a_group_without_a_name(office):
    ada = await office.admin()
    await office.ask("person_add", name="Ann")
    with refused("bad_group"):
        await ada("move_people", people=["Ann"], group="")


async def test_the_portal_leaves_routed_networks_and_other_tunnels_alone(office):
    ada, site, host, both, theirs = await office.admin(), *(new_key() for _ in range(4))
    await office.tunnel("add", name="site", public_key=site, allowed_ips=["10.77.0.8/30"])
    await office.tunnel("add", name="host", public_key=host, allowed_ips=["192.168.9.9"])
    await office.tunnel("add", name="both", public_key=both)
    await office.tunnel("add", name="both", public_key=both, service="wg1")
    await office.tunnel("add", name="theirs", public_key=theirs, service="wg1")
    office.files["wg1"] = parse_tunnel_file(f"{WG1}[Peer]\nPublicKey = {PRINTER}\n")
    before = office.tunnels.digest()
    reasons = dict.fromkeys((site, host, BRANCH), "routed")
    reasons |= {both: "shared", PRINTER: "shared", theirs: "no_such_peer"}
    for public_key, reason in reasons.items():
        for action, params in CHANGES_OF_A_PEER.items():
            if (action, reason) != ("disable", "routed"):
                with refused(reason):
                    await ada(action, name=public_key, **params)
    with refused("key_known"):
        await ada("add", name="other", public_key=site)
    await ada("add", name="site", public_key=site, group="office")
    assert office.tunnels.digest() == before


async def test_an_administrator_disables_a_router_and_can_do_no_more(office):
    ada = await office.admin()
    await office.tunnel("add", name="site", public_key=new_key(), allowed_ips=["192.168.9.0/24"])
    for name in ("site", "branch"):
        await ada("disable", name=name)
        for action in CHANGES_OF_A_PEER.keys() - {"disable"}:
            with refused("routed"):
                await ada(action, name=name, **CHANGES_OF_A_PEER[action])
        assert (await office.peer(name))["state"] == "disabled"


async def test_a_router_that_another_tunnel_has_too_is_not_disabled(office):
    office.files["wg1"] = parse_tunnel_file(f"{WG1}[Peer]\nPublicKey = {BRANCH}\n")
    with refused("shared"):
        await (await office.admin())("disable", name="branch")


async def test_staff_do_not_disable_a_router_of_their_own(office):
    bob = await office.sign_in("bob")
    name = (await bob.add_device("router"))["name"]
    await office.set_as_0_10(name, allowed_ips=("10.77.0.20/32", "192.168.9.0/24"))
    with refused("not_allowed"):
        await bob("disable", name=name)


async def test_a_broken_file_of_another_tunnel_does_not_prevent_a_disable(office):
    office.files["wg1"] = None
    assert (await (await office.admin())("disable", name="printer"))["in_effect"]


async def test_a_rotation_makes_a_new_preshared_key_that_nobody_else_reads(office):
    ada, other, public_key = await office.admin(), await office.admin("eve"), new_key()
    with refused("in_file"):
        await ada("set", name="printer", group="office")
    rotated = await ada("rotate", name="printer", public_key=public_key)
    assert "<as before>" not in rotated["config"]
    assert key("preshared") not in rotated["config"]
    assert await ada("rotate", name="printer", public_key=public_key) == rotated
    repeated = await other("rotate", name="printer", public_key=public_key)
    for answer in (repeated, await ada("show", name="printer")):
        assert "PresharedKey = <as before>" in answer["config"]


async def test_sign_ins_are_ended_by_id_person_or_name_or_all(office):
    ada, eve, link = await office.admin(), await office.admin("eve"), await office.link("eve")
    bobs, carl = [await office.sign_in("bob") for _ in range(2)], await office.sign_in("carl")
    listed = (await office.ask("sign_in_list"))["sign_ins"]
    assert listed == (await ada("sign_ins"))["sign_ins"]
    assert [each["name"] for each in listed] == ["Bob", "Bob", "Carl", "ada", "eve", "eve"]
    assert await ada("end_sign_ins", who=listed[0]["person"]) == {"revoked": 2}
    assert await office.ask("sign_in_revoke", who=listed[2]["id"]) == {"revoked": 1}
    assert await office.ask("sign_in_revoke", who="eve") == {"revoked": 2}
    assert await office.ask("sign_in_revoke", who="*") == {"revoked": 1}
    for visitor in (ada, eve, carl, *bobs):
        with refused("signed_out"):
            await visitor("me")
    with refused("bad_link"):
        await link("use_link")


async def test_the_history_has_only_the_revocations_that_ended_something(office):
    await office.sign_in("bob")
    before = len(await office.history())
    assert await office.ask("sign_in_revoke", who="*") == {"revoked": 1}
    assert await office.ask("sign_in_revoke", who="*") == {"revoked": 0}
    assert len(await office.history()) == before + 1


async def test_one_person_displaces_only_their_own_sign_ins(office, monkeypatch):
    monkeypatch.setattr("nefia.state.tunnels.grants.MAX_SIGN_INS", MAX_PER_PERSON + 1)
    ada, carl = await office.admin(), await office.sign_in("carl")
    bobs = [await office.sign_in("bob") for _ in range(MAX_PER_PERSON + 2)]
    for visitor in (ada, carl, *bobs[2:]):
        await visitor("me")
    with refused("signed_out"):
        await bobs[1]("me")
    for number in range(MAX_PER_PERSON + 2):
        await office.sign_in(f"person {number}")
    await ada("me")
    assert len(office.tunnels.grants.table.records) == MAX_PER_PERSON + 2


async def test_the_configuration_decides_who_enters_and_who_administers(office):
    for asserted in ({"issuer": "https://other.example.com"}, {"subject": "a\nb"}):
        with refused("not_admitted"):
            await office.ask(
                "portal_sign_in",
                **{"issuer": PORTAL.openid.issuer, "subject": "eve", "claims": ["it"]} | asserted,
            )
    with refused("not_admitted"):
        await office.sign_in("eve", "guests")
    ida, bob = await office.sign_in("ida", "it", "other"), await office.sign_in("bob")
    assert [(await each("me"))["is_admin"] for each in (ida, bob)] == [True, False]
    office.configure(admins=(), staff=("*",))
    assert not (await ida("me"))["is_admin"]
    await office.sign_in("eve", "guests")
    office.portal = evolve(PORTAL, openid=None)
    with refused("signed_out"):
        await bob("me")
    assert (await office.ask("sign_in_list"))["sign_ins"] == []
    with refused("not_admitted"):
        await office.sign_in("ida", "it")


async def test_a_sign_in_ends_with_its_issuer(office):
    ida = await office.sign_in("ida", "it")
    office.configure(issuer="https://other.example.com")
    with refused("signed_out"):
        await ida("me")


async def test_the_newest_token_counts_for_all_sign_ins_of_a_person(office):
    ida = await office.sign_in("ida", "it")
    await office.sign_in("ida", "staff")
    with refused("not_allowed"):
        await ida("list")
    with refused("not_admitted"):
        await office.sign_in("ida", "former staff")
    with refused("signed_out"):
        await ida("me")


@pytest.mark.parametrize("name", ["\N{GRINNING FACE}" * 300, "root\n\x1b[2J\u202e", " "])
async def test_no_name_keeps_a_change_out_of_the_history(office, name):
    eve = await office.sign_in("eve", name=name)
    await eve.add_device("phone")
    [(_, by)] = await office.history()
    assert by.isprintable()
    assert by.endswith(f" (portal {(await eve('me'))['person']}) on n1")


async def test_a_client_that_leaves_does_not_keep_its_change_out_of_the_history(office):
    ada, public_key = await office.admin(), new_key()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: ada("add", name="anna", public_key=public_key))
        applier = office.cluster.up["n1"].node.replica.applier
        while not office.tunnels.knows(public_key):
            await applier.applied.wait()
        nursery.cancel_scope.cancel()
    assert "anna of wg0 is added" in (await office.history())[-1][0]
