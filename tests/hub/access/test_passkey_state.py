"""The state's own rules for passkeys, which hold whatever the leader has checked before."""

import pytest
from msgspec.structs import replace

from nefia.state import commands as c
from nefia.state.records import Denial, GrantKind, Identity, Passkey, SweepOutcome
from nefia.state.tunnels import passkeys, people
from tests.hub.access.portal_state import ADA, DONE, UNKNOWN, PortalState, grant
from tests.state.state_driver import HOUR_MS

MAX = Identity.local("max")


@pytest.fixture
def state():
    return PortalState()


def enrol(state, key_id, holder=ADA, sign_count=5, may_enrol=True):
    secret = f"{key_id} {state.machine.applied_index}"
    link = state.store(grant(GrantKind.LINK, holder.subject, secret, may_enrol=may_enrol))
    sign_in = grant(GrantKind.SIGN_IN, holder.subject, secret, passkey=key_id)
    passkey = Passkey(key_id, holder, "vpn.example.com", b"credential", sign_count)
    return state.do(c.AddPasskey(passkey, c.AddGrant(sign_in, HOUR_MS, link)))


def use(state, key_id, challenged_ms, sign_count):
    sign_in = grant(GrantKind.SIGN_IN, "ada", f"{challenged_ms}", passkey=key_id)
    return state.do(c.UsePasskey(c.AddGrant(sign_in, HOUR_MS), challenged_ms, sign_count))


def stored(state):
    return dict(state.tunnels.of(Passkey).records)


def test_an_enrolment_dates_the_passkey_and_records_its_holder(state):
    assert enrol(state, "k1") == DONE
    passkey = stored(state)["k1"]
    assert (passkey.created_ms, passkey.used_ms) == (state.now_ms, state.now_ms)
    assert state.tunnels.person(ADA).name == "ada"


def test_an_enrolment_needs_a_link_for_that_and_a_new_id(state):
    assert enrol(state, "k1", may_enrol=False) == Denial("bad_link")
    enrol(state, "k1")
    assert enrol(state, "k1", MAX) == Denial("bad_passkey")
    assert stored(state)["k1"].holder == ADA


def test_passkeys_are_limited_for_each_person_and_for_all(state, monkeypatch):
    assert [enrol(state, f"k{n}") for n in range(11)] == [DONE] * 10 + [Denial("passkeys_full")]
    monkeypatch.setattr(passkeys, "MAX_PASSKEYS", 11)
    assert [enrol(state, each, MAX) for each in "xy"] == [DONE, Denial("passkeys_full")]


def test_nobody_enrols_who_could_not_be_suspended_later(state, monkeypatch):
    monkeypatch.setattr(people, "MAX_PEOPLE", 0)
    assert enrol(state, "k1").code == "too_large"
    assert stored(state) == {}


@pytest.mark.parametrize(("challenged", "used"), [(1, 10), (25, 25)])
def test_the_answer_to_a_challenge_works_once(state, challenged, used):
    """The leader's clock, which dates the challenge, may be ahead of the entry's time."""
    enrol(state, "k1")
    start = state.now_ms
    state.wait(10)
    assert use(state, "k1", start, 6) == Denial("old_challenge")
    assert use(state, "k1", start + challenged, 6) == DONE
    assert stored(state)["k1"].used_ms == start + used
    assert use(state, "k1", start + challenged, 7) == Denial("old_challenge")
    assert use(state, "k2", start + 99, 7) == Denial("no_passkey")


@pytest.mark.parametrize(
    ("before", "now", "outcome"),
    [
        (5, 6, DONE),
        (5, 5, Denial("copied_passkey")),
        (5, 0, Denial("copied_passkey")),
        (0, 0, DONE),
    ],
)
def test_a_counter_must_grow_unless_the_authenticator_has_none(state, before, now, outcome):
    enrol(state, "k1", sign_count=before)
    assert use(state, "k1", state.now_ms + 1, now) == outcome
    assert stored(state)["k1"].sign_count == (now if outcome == DONE else before)


def test_a_refused_sign_in_does_not_count_as_a_use(state):
    enrol(state, "k1")
    before = stored(state)
    state.do(c.ChangePerson(ADA, "ada", lifetime_ms=1))
    state.wait(1)
    assert use(state, "k1", state.now_ms, 6) == Denial("suspended")
    assert stored(state) == before


@pytest.mark.parametrize(("who", "left"), [("k1", {"k2", "k3"}), ("ada", {"k3"}), (ADA.id, {"k3"})])
def test_a_revocation_ends_the_passkeys_and_their_sign_ins(state, who, left):
    for key_id, holder in [("k1", ADA), ("k2", ADA), ("k3", MAX)]:
        enrol(state, key_id, holder)
    revocation = c.RevokePasskeys(who, by=state.sign_in(ADA))
    assert state.do(replace(revocation, by=UNKNOWN)) == Denial("signed_out")
    assert state.do(revocation) == SweepOutcome(3 - len(left), 3 - len(left), None)
    assert stored(state).keys() == left
    assert {it.passkey for it in state.tunnels.grants.sign_ins(state.now_ms)} == {*left, ""}
