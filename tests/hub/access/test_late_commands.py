"""A visitor's command is judged again when it is applied, since other entries may precede it."""

from itertools import pairwise

import pytest
from msgspec.structs import replace

from nefia.state import commands as c
from nefia.state.records import Denial, GrantKind, Identity, TunnelOutcome
from nefia.state.tunnels import people
from nefia.state.tunnels.visitors import MAX_RETIRED_PER_DAY
from tests.hub.access.portal_state import ADA, BOB, DONE, EVE, UNKNOWN, PortalState, grant, peer
from tests.state.peers import key, rotation
from tests.state.state_driver import DAY_MS, HOUR_MS

ANNA = Identity.local("anna")
REMOVAL = c.RemoveTunnelPeerV4("wg0", "phone", key("phone"))


@pytest.fixture
def state():
    """Bob has added a phone."""
    state = PortalState()
    assert isinstance(state.add_device(state.sign_in(BOB, "first"), "phone"), TunnelOutcome)
    return state


def assignment(to, of="phone", **fields):
    return c.AssignDevice("wg0", key(of), to, copies_nothing=True, **fields)


def new_file_for_phone(state, **fields):
    return state.invite("phone", replaces=key("phone"), invitee=BOB, **fields)


def test_a_secret_adds_a_peer_only_if_it_was_made_for_that(state):
    link = state.store(grant(GrantKind.LINK, "ada"))
    for by in (link, state.invite("anna", service="wg1"), new_file_for_phone(state)):
        assert state.add_device(by, "laptop", limit=0) == Denial("signed_out")


def test_an_addition_is_a_retry_only_for_the_same_name_and_person(state):
    again = c.AddPeerByGrant(state.sign_in(BOB), peer("phone"), 5)
    assert state.do(again) == TunnelOutcome(state.record("phone"), changed=False)
    assert state.do(replace(again, by=state.sign_in(EVE))) == Denial("key_known")
    assert state.do(replace(again, addition=peer("phone", name="other"))) == Denial("key_known")
    state.do(REMOVAL)
    assert state.do(again) == Denial("key_known")


def test_an_addition_tells_nothing_of_the_peers_in_its_way(state):
    by = state.sign_in(EVE)
    assert state.do(c.AddPeerByGrant(by, peer("new", name="phone"), 5)) == Denial("name_taken")
    no_address = peer("new", networks=("10.0.0.0/30",))
    assert state.do(c.AddPeerByGrant(by, no_address, 5)) == Denial("no_address")


def test_no_device_is_added_beside_a_disabled_one(state):
    state.do(c.SetKeyDisabled(key("phone"), is_disabled=True))
    assert state.add_device(state.sign_in(BOB), "laptop") == Denial("disabled")


def test_a_persons_own_limit_replaces_the_portals(state):
    state.do(c.ChangePerson(BOB, "Bob", device_limit=2))
    by = state.sign_in(BOB)
    assert isinstance(state.add_device(by, "laptop", limit=1), TunnelOutcome)
    assert state.add_device(by, "tablet", limit=9) == Denial("limit")
    assert state.add_device(state.invite("tablet", invitee=BOB), "tablet", 0) == Denial("no_room")
    state.do(peer("printer"))
    assert state.do(assignment(BOB, "printer")) == Denial("no_room")
    assert state.do(assignment(BOB)) == DONE, "the phone is his already"


def test_after_ten_retired_keys_a_person_waits_until_the_first_is_a_day_old(state):
    by = state.store(grant(GrantKind.SIGN_IN, "bob", identity=BOB), 2 * DAY_MS)
    names = ["phone", *(f"key {n}" for n in range(MAX_RETIRED_PER_DAY + 1))]
    *allowed, one_more = pairwise(names)
    for old, new in allowed:
        assert state.change(by, rotation(old, new), is_staff=True, of=old).changed
    state.wait(DAY_MS - 1)
    assert state.change(by, rotation(*one_more), is_staff=True, of=one_more[0]) == Denial(
        "too_often"
    )
    assert state.add_device(by, "laptop") == Denial("too_often")
    state.wait(1)
    assert state.add_device(by, "laptop").changed


@pytest.mark.parametrize(
    ("settings", "is_group_fixed", "is_expiry_fixed"),
    [
        ({}, False, False),
        ({"group": "guests"}, True, False),
        ({"lifetime_ms": HOUR_MS}, False, True),
        ({"never_expires": True}, False, True),
    ],
)
def test_an_invited_device_knows_its_person_its_sponsor_and_what_was_set(
    state, settings, is_group_fixed, is_expiry_fixed
):
    state.add_device(state.invite("anna", sponsor=ADA, **settings), "anna", limit=0)
    profile = state.profile("anna")
    assert (profile.identity, profile.admitted_by) == (ANNA, ADA)
    assert (profile.is_group_fixed, profile.is_expiry_fixed) == (is_group_fixed, is_expiry_fixed)


def test_a_used_invitation_keeps_its_people_and_origin_for_a_day(state):
    kept = {"invitee": BOB, "sponsor": ADA, "origin": "n2"}
    hashed = state.invite("anna", group="guests", **kept)
    state.wait(5)
    state.add_device(hashed, "anna", limit=0)
    times = {"created_ms": state.now_ms, "expires_ms": state.now_ms + DAY_MS}
    assert state.tunnels.grants.table.records[hashed] == grant(
        GrantKind.USED_INVITATION, "anna", hash=hashed, public_key=key("anna"), **kept, **times
    )


def test_an_administrator_who_makes_a_key_is_recorded_as_having_admitted_it(state):
    by = state.sign_in(ADA)
    state.add_device(by, "printer", limit=0)
    state.change(by, rotation("phone", "new"))
    assert (state.profile("printer").identity, state.profile("printer").admitted_by) == (None, ADA)
    assert (state.profile("new").identity, state.profile("new").admitted_by) == (BOB, ADA)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (REMOVAL, "not_allowed"),
        (rotation("printer", "new"), "not_allowed"),
        (replace(rotation("phone", "new"), service="wg1"), "not_allowed"),
        (rotation("phone", "printer"), "key_known"),
    ],
    ids=["a removal", "another peer", "another tunnel", "a known key"],
)
def test_a_link_for_a_new_file_allows_only_a_new_key_for_its_peer(state, change, reason):
    state.do(peer("printer"))
    assert state.change(new_file_for_phone(state), change) == Denial(reason)


def test_a_link_for_a_new_file_works_once_and_names_who_has_seen_it(state):
    link = new_file_for_phone(state, sponsor=ADA)
    assert state.change(link, rotation("phone", "new")).peer.public_key == key("new")
    assert state.profile("new").admitted_by == ADA
    assert state.tunnels.grants.table.records[link].replaces == key("phone")
    assert state.change(link, rotation("phone", "newer")) == Denial("signed_out")


@pytest.mark.parametrize("earlier", [REMOVAL, assignment(EVE)], ids=["removed", "assigned"])
def test_no_link_is_made_for_a_device_that_its_person_has_lost(state, earlier):
    state.do(earlier)
    link = grant(GrantKind.INVITATION, "phone", replaces=key("phone"), invitee=BOB)
    assert state.do(c.AddGrant(link, HOUR_MS)) == Denial("no_such_peer")


def test_a_sign_in_renews_only_the_named_devices_and_nothing_that_was_set(state):
    by = state.sign_in(BOB)
    state.add_device(by, "laptop")
    state.add_device(state.invite("set", invitee=BOB, group="x", never_expires=True), "set", 0)
    before = [(state.record(name), state.profile(name)) for name in ("laptop", "set")]
    assert state.do(c.RenewDevices(by, (key("phone"), key("set")), DAY_MS, "office")) == DONE
    assert state.record("phone").expires_ms == state.now_ms + DAY_MS
    assert state.profile("phone").group == "office"
    assert [(state.record(name), state.profile(name)) for name in ("laptop", "set")] == before


def test_a_person_is_changed_only_by_a_valid_sign_in(state):
    for command in (c.ChangePerson(BOB, "Bob", group="guests"), assignment(EVE)):
        assert state.do(replace(command, by=UNKNOWN)) == Denial("signed_out")
        assert state.do(replace(command, by=state.sign_in(ADA))) == DONE


def test_only_a_present_peer_is_assigned(state):
    state.do(REMOVAL)
    for name in ("phone", "unknown"):
        assert state.do(assignment(EVE, name)) == Denial("no_such_peer")


@pytest.mark.parametrize(
    ("of", "is_same_human", "admitted_by"),
    [("phone", False, BOB), ("printer", False, ADA), ("phone", True, None)],
)
def test_the_first_who_had_or_assigned_a_device_may_have_kept_its_key(
    state, of, is_same_human, admitted_by
):
    state.do(peer("printer"))
    by = state.sign_in(ADA)
    for to in (EVE, ANNA):
        state.do(assignment(to, of, by=by, is_same_human=is_same_human))
        assert (state.profile(of).identity, state.profile(of).admitted_by) == (to, admitted_by)


def test_beyond_the_limit_only_owners_of_devices_get_a_record(state, monkeypatch):
    monkeypatch.setattr(people, "MAX_PEOPLE", 1)
    assert state.do(c.ChangePerson(ADA, "ada")) == DONE
    refusal = state.do(c.VouchForPerson(EVE, "Eve", "office"))
    assert (refusal.code, refusal.message) == ("too_large", "The cluster knows 1 people already.")
    assert state.do(c.ChangePerson(EVE, "Eve")) == refusal
    assert state.do(c.ChangePerson(ADA, "ada", group="guests")) == DONE
    assert state.do(c.ChangePerson(BOB, "Bob", is_suspended=True)) == DONE


@pytest.mark.parametrize(
    ("who", "label"), [(ADA, "ada (portal 1234) on n1"), (BOB, f"Bob (portal {BOB.id}) on n1")]
)
def test_a_suspension_ends_the_invitations_that_an_earlier_release_only_labelled(state, who, label):
    own = state.invite("anna", invited_by=label), state.invite("anne", sponsor=who)
    others = {
        state.invite("carl", invited_by="adam (portal 1234) on n1"),
        state.invite("dora", invited_by=label, sponsor=EVE),
    }
    state.do(c.ChangePerson(who, who.subject, is_suspended=True))
    assert state.hashes & {*own, *others} == others
