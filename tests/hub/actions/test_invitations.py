"""An invitation makes one peer, whatever happens to the cluster."""

from types import SimpleNamespace

import msgspec
import pytest
import trio
from attrs import evolve

from nefia.base.errors import Conflict, InvalidArgument, InvalidConfiguration, NefiaError, TooLarge
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.state.tunnels import grants
from nefia.tls.tunnel_keys import public_key_of
from tests.hub.actions.office import (
    ELSEWHERE,
    HUB_KEY,
    PORTAL,
    PRINTER,
    WG0,
    Visitor,
    new_key,
    refused,
    secret_in,
)
from tests.state.peers import key
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


async def test_a_link_adds_its_peer_once_and_then_tells_only_whether_it_has_connected(three):
    settings = {"owner": "Anna", "group": "guests", "expires": "8h", "client": {"mtu": 1300}}
    made = await three.cluster.ask("n2", "tunnel_invite", name="anna", forward=True, **settings)
    assert made["url"].startswith("https://vpn.example.com/invite/")
    anna, public_key = Visitor(three, secret_in(made)), new_key()
    assert len(bytes.fromhex(anna.secret)) == 16
    status = await anna("invitation")
    assert (status["state"], status["name"]) == ("open", "anna")

    handout = await anna.use(public_key)
    assert "Address = 10.77.0.4/32\nMTU = 1300\n" in handout["config"]
    peer = await three.peer("anna")
    assert (peer["owner"], peer["group"], peer["public_key"]) == ("Anna", "guests", public_key)
    assert peer["expires_at"] == handout["expires_at"] is not None
    assert await anna("invitation") == {
        "state": "used",
        "name": None,
        "expires_at": None,
        "replaces": False,
        "is_lost": False,
        "obstacle": None,
    }
    three.connect(public_key)
    assert (await anna("invitation"))["state"] == "connected"
    with refused("used"):
        await anna.use()
    with refused("signed_out"):
        await anna("show", name="anna")
    assert await anna.use(public_key) == handout
    assert (await three.history())[2:] == [
        ("anna of wg0 is added: 10.77.0.4/32", "anna (invited) on n1")
    ]
    await three.tunnel("remove", name="anna")
    with refused("used"):
        await anna.use(public_key)


async def test_no_secret_is_replicated(office):
    holders = await office.invite("anna"), await office.link(), await office.sign_in("bob")
    stored = msgspec.msgpack.encode([*office.tunnels.records()])
    assert b"anna" in stored
    assert not any(each.secret.encode() in stored for each in holders)


@pytest.mark.parametrize(
    "crash_after", mostly_for_release([0.0, 0.003, 0.001, 0.005, 0.02], landing=2)
)
async def test_20_uses_across_a_failover_make_one_peer(three, crash_after):
    anna, winners = await three.invite("anna"), []

    async def use_until_answered(public_key):
        while True:
            try:
                winners.append((await anna.use(public_key))["public_key"])
            except NefiaError as error:
                if error.details.get("reason") != "used":
                    await trio.sleep(0.1)
                    continue
            return

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(use_until_answered, new_key())
            await trio.sleep(crash_after)
            await three.fail_over()
    assert winners == [public_key for _, public_key in three.tunnels.table.records]
    assert len(winners) == 1
    await three.cluster.until(three.cluster.is_calm)
    assert len(three.cluster.digests()) == 1


async def test_a_known_or_bad_key_is_refused_and_leaves_the_link_open(office):
    removed, in_wg1 = new_key(), new_key()
    await office.tunnel("add", name="gone", public_key=removed)
    await office.tunnel("remove", name="gone")
    await office.tunnel("add", name="other", public_key=in_wg1, service="wg1")
    anna = await office.invite("anna")
    hubs = public_key_of(HUB_KEY), HUB_KEY, public_key_of(key("other hub"))
    for known in (removed, in_wg1, PRINTER, ELSEWHERE, *hubs):
        with refused("key_known"):
            await anna.use(known)
    with refused("bad_key"):
        await anna.use("-----")
    await anna.use()


async def test_nobody_is_invited_without_a_free_address(office):
    office.files["wg0"] = parse_tunnel_file(WG0.replace("/27", "/30"))
    with pytest.raises(Conflict, match="no free address"):
        await office.tunnel("invite", name="anna", owner="anna")
    admin = await office.admin()
    with refused("no_address"):
        await admin("invite_person", name="anna", new_person="Anna")
    assert not (await office.tunnel("invitations"))["invitations"]


async def test_more_invitations_than_free_addresses_come_with_a_warning(office):
    office.files["wg0"] = parse_tunnel_file(WG0.replace("/27", "/29"))
    for name in ("a", "b", "c", "c"):
        assert "free addresses" not in str(await office.tunnel("invite", name=name, owner=name))
    warnings = (await office.tunnel("invite", name="d", owner="d"))["warnings"]
    assert "more open invitations (4) than free addresses (3)" in warnings[-1]


async def test_a_use_that_cannot_succeed_leaves_the_link_open(office):
    anna, readable = await office.invite("anna"), office.files["wg1"]
    office.files["wg0"] = parse_tunnel_file(WG0.replace("/27", "/30"))
    with refused("no_address"):
        await anna.use()
    office.files = {"wg0": parse_tunnel_file(WG0), "wg1": None}
    with pytest.raises(NefiaError, match="wg1 cannot use its file"):
        await anna.use()
    office.files["wg1"] = readable
    await office.tunnel("add", name="anna", public_key=new_key())
    assert (await anna.use())["name"] == "anna-2"


async def test_a_link_ends_when_it_expires_or_is_replaced_or_revoked(office):
    late, replaced = await office.invite("late", valid="5s"), await office.invite("anna")
    again = await office.ask("tunnel_invite", name="anna", owner="anna", expires="1h")
    assert again["replaced"]
    revoked = await office.invite("bob")
    first = await office.ask("tunnel_invitations", limit=2)
    rest = await office.ask("tunnel_invitations", cursor=first["cursor"])
    names = [each["name"] for page in (first, rest) for each in page["invitations"]]
    assert (names, rest["cursor"]) == (["anna", "bob", "late"], None)
    for _ in range(2):
        assert await office.ask("tunnel_uninvite", name="bob", request_id="r") == {"revoked": 1}
    await trio.sleep(7)
    assert [each.name for each in office.tunnels.grants.table.records.values()] == ["anna"]
    for holder in (late, replaced, revoked):
        with refused("bad_link"):
            await holder.use()
    await Visitor(office, secret_in(again)).use()


async def test_the_history_says_that_an_invitation_is_made_and_revoked(office):
    await office.invite("bob")
    await office.ask("tunnel_uninvite", name="bob")
    said = {detail for detail, _ in await office.history()}
    assert {f"the invitation of bob to wg0 is {change}" for change in ("made", "revoked")} <= said


async def test_an_invitation_can_override_the_tunnels_lifetime(office):
    await office.tunnel("defaults", lifetime="1h")
    guest, boss = await office.invite("guest"), await office.invite("boss", unset=["expires"])
    assert (await guest.use())["expires_at"]
    assert not (await boss.use())["expires_at"]


async def test_an_invitation_that_could_not_be_used_is_not_made(office, monkeypatch):
    with pytest.raises(Conflict, match="there is a peer printer already"):
        await office.invite("printer")
    with pytest.raises(InvalidArgument, match="name is 1 to 40"):
        await office.invite("two words")
    with pytest.raises(InvalidArgument, match="at most 720h"):
        await office.invite("anna", valid="721h")
    with pytest.raises(Conflict, match="serves wg0"):
        await office.invite("anna", service="wg1")
    monkeypatch.setattr(grants, "MAX_INVITATIONS", 1)
    await office.invite("anna")
    with pytest.raises(TooLarge, match="open already"):
        await office.invite("bob")
    anna = await office.invite("anna")
    office.portal = evolve(PORTAL, tunnel="wg1")
    with refused("bad_link"):
        await anna.use()
    office.portal = None
    with pytest.raises(InvalidConfiguration) as raised:
        await office.invite("anna")
    assert "nefia portal init" in raised.value.hint


@pytest.mark.parametrize("state", ["running", "waiting"])
async def test_a_new_link_tells_whether_the_portal_runs(office, monkeypatch, state):
    services = [SimpleNamespace(name="wg0", state="running")]
    services.append(SimpleNamespace(name=PORTAL.name, state=state))
    monkeypatch.setattr(office.cluster.up["n1"].node.services, "status", lambda: services)
    for action, more in {"tunnel_invite": {"owner": "anna"}, "sign_in_link": {}}.items():
        assert (await office.ask(action, name="anna", **more))["portal_runs"] == (
            state == "running"
        )


@pytest.mark.parametrize(
    ("alices", "bobs"),
    [
        ({"person": "Alice"}, {"person": "Bob"}),
        ({"person": "Alice"}, {}),
        ({"owner": "Cy"}, {"person": "Bob"}),
        ({"owner": "Cy"}, {"owner": "Di"}),
    ],
)
async def test_an_invitation_does_not_end_another_persons_link(office, alices, bobs):
    for name in ("Alice", "Bob"):
        await office.ask("person_add", name=name)
    await office.invite("laptop", **alices)
    link = await office.invite("laptop", **alices)  # Her own may be made again.

    with refused("name_invited"):
        await office.invite("laptop", **bobs)

    await link.use()
