"""All that an operator is told about an invitation or a link, and about why none was made."""

from datetime import datetime, timedelta

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, InvalidArgument, InvalidConfiguration, TooLarge
from nefia.state.records import Identity
from nefia.state.tunnels import grants
from tests.hub.actions.office import ISSUER, PORTAL, new_key
from tests.storage.refusals import fails_with

pytestmark = pytest.mark.slow


def lasts(sign_in):
    begin, end = (datetime.fromisoformat(sign_in[key]) for key in ("created_at", "expires_at"))
    return end - begin


async def test_a_refused_invitation_says_what_to_do_instead(office, monkeypatch):
    with fails_with(Conflict, "a peer printer already", hint="nefia tunnel reissue printer"):
        await office.invite("printer")
    with fails_with(Conflict, "the portal serves wg0", hint="use nefia tunnel add"):
        await office.invite("anna", service="wg1")
    await office.invite("anna")
    with fails_with(InvalidArgument, "whose device", hint="--person WHO"):
        await office.ask("tunnel_invite", name="anna")
    monkeypatch.setattr(grants, "MAX_INVITATIONS", 1)
    with fails_with(TooLarge, "1000 invitations are open", hint="nefia tunnel uninvite"):
        await office.invite("bob")


async def test_a_refused_link_names_what_the_portal_lacks(office):
    office.portal = evolve(PORTAL, url="https://192.0.2.1")
    with fails_with(InvalidConfiguration, "at https://192.0.2.1", hint="put a name into its url"):
        await office.link(passkey=True)
    assert (await office.ask("sign_in_link"))["url"].startswith("https://192.0.2.1/login/")
    office.portal = None
    with fails_with(InvalidConfiguration, "n1 has no portal", hint="nefia portal init"):
        await office.link()


async def test_an_invitation_is_shown_as_it_was_asked_for(office):
    asked = {"owner": "Anna", "group": "guests", "expires": "8h", "client": {"mtu": 1300}}
    full = await office.ask("tunnel_invite", name="anna", **asked)
    bare = await office.ask("tunnel_invite", name="bob", owner="bob")
    endless = await office.ask("tunnel_invite", name="carl", owner="carl", unset=["expires"])
    keys = "name", "owner", "group", "group_in_force", "lifetime_ms", "person_name", "replaces"
    shown = [each["invitation"] for each in (full, bare, endless)]
    assert [tuple(map(each.get, keys)) for each in shown] == [
        ("anna", "Anna", "guests", "guests", 8 * 3_600_000, "Anna", None),
        ("bob", "bob", None, None, None, "bob", None),
        ("carl", "carl", None, None, 0, "carl", None),
    ]
    assert (shown[0]["client"]["mtu"], shown[0]["person"]) == (1300, Identity.local("Anna").id)
    assert (full["replaced"], full["may_reach"], full["excesses"]) == (False, None, [])
    assert (await office.ask("tunnel_invitations"))["invitations"] == shown


async def test_a_link_for_a_new_file_shows_the_peers_group_and_no_person_for_nobodys(office):
    await office.tunnel("add", name="kiosk", public_key=(old := new_key()), group="lobby")
    shown = (await office.tunnel("reissue", name="kiosk"))["invitation"]
    keys = "replaces", "group_in_force", "person", "person_name"
    assert tuple(map(shown.get, keys)) == (old, "lobby", None, None)
    assert (await office.tunnel("reissue", name="kiosk"))["replaced"]


async def test_sign_ins_are_listed_by_name_with_their_kind_and_rights(office):
    usual = (await office.ask("sign_in_link", name="dora"))["sign_in"]
    short = (await office.ask("sign_in_link", name="carl", valid="1m", passkey=True))["sign_in"]
    assert (lasts(usual), lasts(short)) == (timedelta(minutes=15), timedelta(minutes=1))
    await office.admin("ada")
    await office.sign_in("bob")
    first = await office.ask("sign_in_list", limit=3)
    rest = await office.ask("sign_in_list", cursor=first["cursor"])
    keys = "name", "kind", "person", "is_admin", "may_enrol", "passkey"
    assert [tuple(map(each.get, keys)) for each in first["sign_ins"]] == [
        ("Bob", "openid", Identity(ISSUER, "bob").id, False, False, None),
        ("ada", "link", None, True, False, None),
        ("carl", "unused_link", None, True, True, None),
    ]
    assert (rest["sign_ins"], rest["cursor"]) == ([usual], None)
