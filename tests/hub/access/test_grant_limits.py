"""How many secrets the state keeps, which one makes room, and when each expires."""

import pytest
from msgspec.structs import replace

from nefia.state import commands as c
from nefia.state.records import Denial, GrantKind, SweepOutcome
from nefia.state.tunnels import grants
from nefia.state.tunnels.grants import EXPIRED_AT_ONCE, Grants
from tests.hub.access.portal_state import ADA, BOB, DONE, EVE, PortalState, grant
from tests.state.state_driver import HOUR_MS


@pytest.fixture
def state():
    return PortalState()


def one_by_one(state, *made):
    hashes = []
    for each in made:
        state.wait(1)
        hashes.append(state.store(each))
    return hashes


@pytest.mark.parametrize(
    "fields", [{"kind": GrantKind.LINK}, {}, {"identity": BOB}], ids=["link", "local", "OpenID"]
)
def test_an_eleventh_secret_displaces_only_that_persons_oldest(state, fields):
    others = {state.sign_in(EVE), state.store(grant(GrantKind.LINK, "max"))}
    made = [replace(grant(GrantKind.SIGN_IN, "ada", f"{n}"), **fields) for n in range(11)]
    assert {*one_by_one(state, *made)[1:], *others} == state.hashes


@pytest.mark.parametrize("limit", ["MAX_LINKS", "MAX_SIGN_INS"])
def test_sign_ins_by_link_and_by_the_provider_never_displace_each_other(state, monkeypatch, limit):
    monkeypatch.setattr(grants, limit, 1)
    local = [grant(GrantKind.SIGN_IN, name) for name in ("ada", "max")]
    openid = [grant(GrantKind.SIGN_IN, who.subject, identity=who) for who in (BOB, EVE)]
    hashes = one_by_one(state, *local, *openid)
    displaced = local[0] if limit == "MAX_LINKS" else openid[0]
    assert state.hashes == set(hashes) - {displaced.hash}


def test_when_invitations_are_full_one_may_still_replace_its_namesake(state, monkeypatch):
    monkeypatch.setattr(grants, "MAX_INVITATIONS", 2)
    _, other = state.invite("anna"), state.invite("anna", service="wg1", hash="1" * 64)
    assert state.do(c.AddGrant(grant(GrantKind.INVITATION, "carl"), HOUR_MS)) == Denial("full")
    newer = state.invite("anna", hash="2" * 64)
    assert state.hashes == {newer, other}


def test_a_secret_is_stored_again_only_as_a_retry_that_prolongs_nothing(state):
    command = c.AddGrant(grant(GrantKind.INVITATION, "anna"), HOUR_MS)
    state.do(command)
    [first] = state.tunnels.grants.invitations("wg0", state.now_ms)
    assert (first.created_ms, first.expires_ms) == (state.now_ms, state.now_ms + HOUR_MS)
    state.wait(5)
    assert state.do(command) == DONE
    assert state.do(replace(command, grant=replace(command.grant, group="x"))) == Denial("used")
    assert state.tunnels.grants.invitations("wg0", state.now_ms) == [first]
    assert state.tunnels.grants.invitations("wg1", state.now_ms) == []


def test_the_newest_sign_in_gives_its_claims_to_the_persons_others(state):
    state.sign_in(BOB, "first", claims=("it",))
    state.sign_in(EVE, claims=("it",))
    state.sign_in(BOB, "second", claims=("staff",))
    found = sorted((it.name, it.claims) for it in state.tunnels.grants.sign_ins(state.now_ms))
    assert found == [("bob", ("staff",)), ("bob", ("staff",)), ("eve", ("it",))]


@pytest.mark.parametrize(("who", "count"), [("", 3), ("ada", 2), (BOB.id, 1), ("anna", 0)])
def test_revoking_sign_ins_counts_links_too_and_leaves_invitations(state, who, count):
    invitation = state.invite("anna")
    state.store(grant(GrantKind.LINK, "ada"))
    state.sign_in(ADA)
    state.sign_in(BOB)
    assert state.do(c.RevokeGrants(who)) == SweepOutcome(count, count, None)
    assert (len(state.hashes), invitation in state.hashes) == (4 - count, True)


@pytest.mark.parametrize(("now", "is_valid"), [(99, True), (100, False)])
def test_a_secret_ends_at_its_expiry(now, is_valid):
    table, link = Grants(), grant(GrantKind.LINK, "ada", expires_ms=100)
    table.put(link)
    assert table.next_expiry_ms == 100
    assert table.get(link.hash, now, GrantKind.LINK) == (link if is_valid else None)
    assert table.sign_ins(now) == ([link] if is_valid else [])
    assert table.expire(now)
    assert bool(table.table.records) == bool(table.footprint_bytes) == is_valid


@pytest.mark.parametrize("more", [0, 1])
def test_expired_secrets_are_deleted_in_bounded_steps(more):
    table = Grants()
    for number in range(EXPIRED_AT_ONCE + more):
        table.put(grant(GrantKind.LINK, f"{number}", expires_ms=1 + number))
    assert table.expire(HOUR_MS) is not bool(more)
    assert table.next_expiry_ms == (1 + EXPIRED_AT_ONCE if more else None)
