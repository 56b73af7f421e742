"""Only root's link enrols a passkey, and only a fresh answer of a living one signs in."""

import json
import subprocess
import sys
from base64 import urlsafe_b64decode, urlsafe_b64encode
from random import Random

import pytest
import trio
from attrs import evolve

from nefia.api.hub.passkeys import MAX_PASSKEYS_PER_PERSON
from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.node.cluster.from_backup import _carried_over
from nefia.state.machine import Machine
from nefia.state.records import Passkey
from tests.hub.actions.authenticator import PRESENT, VERIFIED, Authenticator
from tests.hub.actions.office import PORTAL, refused
from tests.hub.actions.restoring import restore, save

pytestmark = pytest.mark.slow

WRONG = [
    {"origin": "https://vpn.example.com:8443"},
    {"origin": "https://other.vpn.example.com"},
    {"crossOrigin": True},
    {"type": "payment.get"},
    {"host": "example.com"},
    {"flags": PRESENT},
    {"flags": VERIFIED},
]


async def enrol(office, name="ada", count=0):
    device = Authenticator(office, count)
    await device.sign_in((await office.link(name, passkey=True)).secret)
    await trio.sleep(0.01)
    return device


async def listed(office):
    return (await office.ask("passkey_list"))["passkeys"]


async def test_a_passkey_signs_in_after_a_failover(three):
    device = await enrol(three, "Jürgen K")
    interrupted = await device.prepare()
    await three.fail_over()
    with refused("old_challenge"):
        await device.send(interrupted)
    me, [passkey] = await (await device.sign_in())("me"), await listed(three)
    assert (me["name"], me["kind"], me["is_admin"]) == ("Jürgen K", "passkey", True)
    assert passkey["used_at"] > passkey["created_at"]
    assert passkey["person"] == (await three.ask("person_show", who="Jürgen K"))["person"]["id"]
    assert (await three.history())[-1][0] == f"Jürgen K signs in with the passkey {passkey['id']}"


@pytest.mark.release
async def test_a_name_revokes_the_passkey_of_a_deleted_administrators_successor(office):
    await enrol(office)
    [first] = await listed(office)
    await office.ask("person_delete", who="ada")
    await enrol(office)
    [second] = await listed(office)
    assert second["person"] != first["person"]
    assert (await office.ask("passkey_revoke", who="ada"))["revoked"] == 1


async def test_a_user_handle_cannot_be_derived_from_the_name(office):
    handles = set()
    for _ in range(2):
        challenge = await (await office.link("ada", passkey=True))("challenge")
        handles.add(urlsafe_b64decode(json.loads(challenge["options"])["user"]["id"] + "=="))
    assert [len(each) for each in handles] == [64, 64]


async def test_only_a_link_made_for_it_enrols_and_only_once(office):
    device, link = Authenticator(office), await office.link(passkey=True)
    answer = await device.prepare(link.secret)
    skipped = await office.link(passkey=True)
    cookie = (await skipped("use_link"))["secret"]
    others = await office.link(), await office.invite("phone"), await office.admin(), skipped
    for secret in (cookie, *(each.secret for each in others)):
        with refused("bad_link"):
            await device.prepare(secret)
        with refused("bad_link"):
            await device.send(answer, secret)
    with refused("old_challenge"):
        await device.send(answer, (await office.link("bob", passkey=True)).secret)
    await device.send(answer, link.secret)
    with refused("bad_link"):
        await Authenticator(office).sign_in(link.secret)
    with refused("bad_passkey"):
        await device.sign_in((await office.link("bob", passkey=True)).secret)
    assert [each["name"] for each in await listed(office)] == ["ada"]


async def test_a_wrong_answer_is_refused_and_uses_nothing_up(office):
    device, link = Authenticator(office), await office.link(passkey=True)
    for secret in (link.secret, ""):
        for wrong in WRONG:
            with refused("bad_passkey"):
                await device.sign_in(secret, **wrong)
        for text in ("", "null", "[" * 9000, '{"response": 1}'):
            with refused("bad_passkey"):
                await device.send(text, secret)
        await device.sign_in(secret)
        await trio.sleep(0.01)
    device.key = Authenticator().key
    with refused("bad_passkey"):
        await device.sign_in()


@pytest.mark.release
async def test_no_damaged_answer_signs_in(office):
    device, random = await enrol(office), Random(1)
    sound = await device.prepare()
    for _ in range(100):
        answer = json.loads(sound)
        part = random.choice(sorted(answer["response"]))
        data = bytearray(urlsafe_b64decode(answer["response"][part] + "=="))
        data[random.randrange(len(data))] ^= 1 << random.randrange(8)
        answer["response"][part] = urlsafe_b64encode(data).decode().rstrip("=")
        with pytest.raises(NefiaError) as raised:
            await device.send(json.dumps(answer))
        assert raised.value.details["reason"] in ("bad_passkey", "old_challenge")
    await device.send(sound)


async def test_an_answer_works_once_and_not_for_long(office, monkeypatch):
    monkeypatch.setattr("nefia.hub.people.webauthn.CHALLENGE_MS", 2_000)
    device = await enrol(office)
    late = await device.prepare()
    await trio.sleep(3)
    with refused("old_challenge"):
        await device.send(late)
    await device.send(answer := await device.prepare())
    with refused("old_challenge"):
        await device.send(answer)


async def test_a_counter_must_grow(office):
    device = await enrol(office, count=7)
    await device.sign_in()
    await trio.sleep(0.01)
    device.count -= 1
    with refused("copied_passkey"):
        await device.sign_in()


async def test_revoking_ends_its_sign_ins_and_no_restore_revives_it(office):
    lost, kept = await enrol(office), await enrol(office)
    finder, owner, saved = await lost.sign_in(), await kept.sign_in(), save(office)
    assert await owner("revoke_passkey", who=(await finder("me"))["passkey"]) == {"revoked": 1}
    with refused("signed_out"):
        await finder("me")
    await owner("me")
    await restore(office, saved)
    with refused("no_passkey"):
        await lost.sign_in()
    await kept.sign_in()
    assert await office.ask("passkey_revoke", who="ada") == {"revoked": 1}

    recovered, from_backup = map(Machine.from_records, (saved, _carried_over(saved, 1 << 40)))
    assert len(recovered.tunnels.of(Passkey).records) == 2
    recovered.tunnels.void_after_recovery()
    assert not any(each.tunnels.of(Passkey).records for each in (recovered, from_backup))


@pytest.mark.parametrize("action", ["person_suspend", "person_remove"])
async def test_passkeys_end_with_their_person(office, action):
    ada, bob = await enrol(office), await enrol(office, "bob")
    await office.ask("sign_in_revoke", who="*")  # The passkey is now all that there is of her.
    answer = await ada.prepare()
    await office.ask(action, who="ada")
    with refused("no_passkey"):
        await ada.send(answer)
    await office.ask("person_resume", who="ada")
    with refused("no_passkey"):
        await ada.sign_in()
    await bob.sign_in()


async def test_an_expired_person_cannot_sign_in(office):
    device = await enrol(office)
    await office.ask("person_set", who="ada", expires="1s")
    await trio.sleep(2)
    with refused("suspended"):
        await device.sign_in()


async def test_a_person_has_a_limited_number(office):
    last, link = Authenticator(office), await office.link(passkey=True)
    answer = await last.prepare(link.secret)
    for _ in range(MAX_PASSKEYS_PER_PERSON):
        await enrol(office)
    with refused("passkeys_full"):
        await last.prepare(link.secret)
    with refused("passkeys_full"):
        await last.send(answer, link.secret)


@pytest.mark.parametrize("url", ["https://192.0.2.1", "https://[2001:db8::1]:8443"])
async def test_a_portal_without_a_host_name_makes_no_such_link(office, url):
    office.portal = evolve(PORTAL, url=url)
    with pytest.raises(InvalidConfiguration, match="host name"):
        await office.link(passkey=True)


async def test_no_visitor_loads_the_library_while_nobody_has_a_passkey(office, monkeypatch):
    monkeypatch.setitem(sys.modules, "nefia.hub.people.webauthn", None)
    await (await office.link(passkey=True))("use_link")
    assert await listed(office) == []
    with refused("no_passkey"):
        await office.ask("portal_challenge")
    with refused("no_passkey"):
        await office.ask("portal_use_passkey", answer="{}")


@pytest.mark.release
def test_neither_the_daemon_nor_the_portal_imports_the_library():
    code = "import sys, nefia.daemon.main, nefia.hub.feature, nefia.portal.app; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "nefia.hub.actions.passkeys" in loaded
    assert not {"fido2", "acme", "josepy", "requests"} & {*loaded}
