"""A revoked member's links and passkeys end, and a hub's new key opens what the old one sealed."""

import pytest
from attrs import evolve

from nefia.admin.actions.context import Context
from nefia.base.errors import Conflict
from nefia.hub.actions import lost_machine
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from nefia.node.cluster import revocation
from nefia.state.commands import NewSeal, Reseal
from nefia.state.records import SealedSecret
from nefia.tls.tunnel_keys import public_key_of
from tests.hub.actions.authenticator import Authenticator
from tests.hub.actions.office import (
    HUB_KEY,
    Visitor,
    leader_of,
    new_key,
    refused,
    secret_in,
    vault_of,
)
from tests.hub.actions.restoring import restore
from tests.state.peers import key

NEW_KEY = key("new hub")
PRESHARED = key("secret")


async def made_on(office, node_id, **params):
    page = await office.ask("member_access", id=node_id, **params)
    return {(each["kind"], each["name"], each["origin"]) for each in page["made"]}


async def make_everything(office, node_id):
    """Make each kind of access as root on this member, directly and through the portal."""

    async def ask(action, **params):
        return await office.cluster.ask(node_id, action, forward=True, **params)

    async def link(name, **params):
        return Visitor(office, secret_in(await ask("sign_in_link", name=name, **params)))

    await ask("tunnel_add", service="wg0", name=f"{node_id}-added", public_key=new_key())
    await Visitor(
        office,
        secret_in(await ask("tunnel_invite", name=f"{node_id}-guest", owner=f"{node_id}-guest")),
    ).use()
    await ask("tunnel_invite", name=f"{node_id}-invited", person=f"{node_id}-guest")
    await link(f"{node_id}-unused")
    device = Authenticator(office)
    await device.sign_in((await link(f"{node_id}-key", passkey=True)).secret)
    admin = Visitor(office, (await (await link(f"{node_id}-admin"))("use_link"))["secret"])
    await admin("add", name=f"{node_id}-by-admin", public_key=new_key())
    return admin


async def revoke(office, node_id):
    with pytest.MonkeyPatch.context() as patch:  # The simulated members have no keys.
        patch.setattr(revocation, "require_revocable", lambda *_, **__: None)
        await office.ask("remove_peer", id=node_id, revoke=True, force=True)


async def test_what_a_revoked_member_made_ends_and_its_peers_are_listed(three):
    lost, other = sorted(three.cluster.up.keys() - {await three.cluster.new_leader()})
    thief = await make_everything(three, lost)
    honest = await make_everything(three, other)
    peers = {("peer", f"{lost}-{name}", lost) for name in ("added", "guest", "by-admin")}
    ending = {"invitation": "invited", "link": "unused", "passkey": "key", "sign_in": "admin"}
    grants = {(kind, f"{lost}-{name}", lost) for kind, name in ending.items()}
    await three.tunnel("rename", name=f"{lost}-added", new_name="x")
    await three.tunnel("rename", name="x", new_name=f"{lost}-added")
    assert await made_on(three, lost) == peers | grants | {("sign_in", f"{lost}-key", lost)}
    others = await made_on(three, other)

    await revoke(three, lost)
    assert await made_on(three, lost) == peers
    assert await made_on(three, other) == others
    await honest("me")
    with refused("signed_out"):
        await thief("me")


async def test_a_sign_in_at_the_provider_counts_as_the_leaders(office):
    await (await office.sign_in("anna")).add_device("phone")
    assert {(kind, origin) for kind, _, origin in await made_on(office, "n1")} == {
        ("sign_in", "n1"),
        ("peer", "n1"),
    }


@pytest.mark.release
async def test_what_is_of_unknown_origin_stays_and_is_listed_in_pages(three, monkeypatch):
    with monkeypatch.context() as older:
        # Releases before 0.5.0 have not recorded where a grant was made.
        older.setattr(
            "nefia.hub.actions.grants.GrantActions._with_origin", lambda self, grant: grant
        )
        admin = await three.admin()
    await admin("add", name="laptop", public_key=new_key())
    lost = min(three.cluster.up.keys() - {three.cluster.leader})
    await revoke(three, lost)
    first = await three.ask("member_access", id=lost, limit=1)
    assert [(each["name"], each["origin"]) for each in first["made"]] == [("laptop", None)]
    assert await made_on(three, lost, cursor=first["cursor"]) == {("sign_in", "ada", None)}


def use_keys(office, present, *former):
    office.files["wg0"] = evolve(office.files["wg0"], private_key=present, former_keys=former)


def preshared_keys(office):
    registry = office.tunnels_of(leader_of(office))["wg0"].store.registry()
    admitted = admit("wg0", office.files["wg0"], registry, {}, HookOverrides()).peers.values()
    return [each.preshared_key for each in admitted if each.name.startswith("pc")]


@pytest.mark.release
async def test_a_new_key_opens_everything_before_and_after_it_is_sealed_again(three, monkeypatch):
    monkeypatch.setattr(lost_machine, "MAX_RESEALED", 2)
    secrets = {"acme/portal": bytes(64 << 10), "openid/ours": b"1", "openid/other client": b"2"}
    for name, secret in secrets.items():
        await (await vault_of(three)).put(name, secret)
    await (await vault_of(three, "wg1")).put("openid/foreign", b"3")
    for number in range(3):
        await three.tunnel("add", name=f"pc{number}", public_key=new_key(), preshared_key=PRESHARED)
    saved = [*leader_of(three).machine.snapshot_records()]

    async def assert_all_open():
        vault = await vault_of(three)
        assert {name: vault.get(name) for name in secrets} == secrets
        assert preshared_keys(three) == [PRESHARED] * 3

    in_use = await three.tunnel("prepare_key")
    assert (in_use["peers"], in_use["preshared_keys"], in_use["refresh_tokens"]) == (5, 4, 2)
    assert in_use["acme_account"]
    with pytest.raises(Conflict):
        await three.tunnel("reseal", public_key=public_key_of(NEW_KEY))
    use_keys(three, NEW_KEY, HUB_KEY)
    await three.fail_over()
    await assert_all_open()
    assert (await three.peer("pc0"))["outdated"] == ["PublicKey"]

    for count in (3, 0):
        resealed = await three.tunnel("reseal", public_key=public_key_of(NEW_KEY))
        assert resealed == {"preshared_keys": count, "secrets": count}
    use_keys(three, NEW_KEY)
    await assert_all_open()
    assert (await vault_of(three, "wg1")).get("openid/foreign") == b"3"
    use_keys(three, HUB_KEY)
    assert preshared_keys(three) == []
    assert not any(map((await vault_of(three)).get, secrets))

    use_keys(three, NEW_KEY)  # A restore brings back nothing that the former key has sealed.
    await restore(three, saved)
    await assert_all_open()


async def test_a_secret_that_has_changed_meanwhile_stays(office):
    vault = await vault_of(office)
    await vault.put("a", b"1")
    old = office.tunnels.of(SealedSecret).records["a"].sealed
    await vault.put("a", b"2")
    outcome = await Context(leader_of(office)).commit(Reseal("", (NewSeal("a", old, old),)), "")
    assert outcome.matched == 0
    assert vault.get("a") == b"2"


async def test_a_link_gives_a_new_preshared_key(office):
    await office.tunnel("add", name="pc", public_key=new_key(), preshared_key=PRESHARED)
    use_keys(office, NEW_KEY, HUB_KEY)
    handout = await Visitor(office, secret_in(await office.tunnel("reissue", name="pc"))).use()
    [preshared] = preshared_keys(office)
    assert preshared != PRESHARED
    assert preshared in handout["config"]
    assert public_key_of(NEW_KEY) in handout["config"]
