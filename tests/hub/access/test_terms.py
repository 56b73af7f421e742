"""The rule of docs/guides/people.md, case by case: a device's state, expiry and group."""

import pytest
from msgspec.structs import replace

from nefia.state.migrations import assignments
from nefia.state.records import PeerProfile, PeerState, Person
from nefia.state.tunnels import group_sources, rule
from tests.hub.access.portal_state import BOB, EVE, PHONE, ROUTER
from tests.state.peers import key

NOW = 100
OWN_GROUP = {"group": "own", "is_group_fixed": True}


def bob(**decided):
    return {(BOB.issuer, BOB.subject): Person(BOB.issuer, BOB.subject, **decided)}


def profile(**fields):
    return PeerProfile("wg0", key("phone"), **{"identity": BOB} | fields)


@pytest.mark.parametrize(
    ("decided", "standing", "state"),
    [
        ({"expires_ms": NOW + 1}, "active", PeerState.ACTIVE),
        ({"is_refused": True}, "refused", PeerState.DISABLED),
        ({"is_refused": True, "expires_ms": NOW}, "expired", PeerState.EXPIRED),
        ({"expires_ms": 1}, "expired", PeerState.EXPIRED),
        ({"is_suspended": True, "expires_ms": NOW}, "suspended", PeerState.DISABLED),
    ],
)
def test_a_device_connects_only_while_its_person_is_active(decided, standing, state):
    assert rule.standing(rule.person_of(BOB, bob(**decided)), NOW) == standing
    assert rule.terms(PHONE, profile(), bob(**decided), NOW).state is state
    assert rule.terms(PHONE, profile(identity=EVE), bob(**decided), NOW).state is PeerState.ACTIVE


@pytest.mark.parametrize(
    ("own", "persons", "first"), [(0, 0, 0), (300, 0, 300), (0, 200, 200), (300, 200, 200)]
)
def test_the_earlier_expiry_applies(own, persons, first):
    peer = replace(PHONE, expires_ms=own)
    assert rule.terms(peer, profile(), bob(expires_ms=persons), NOW).expires_ms == first


@pytest.mark.parametrize(
    ("peer", "stored", "decided", "group", "source"),
    [
        (PHONE, OWN_GROUP, {"group": "set", "claimed_group": "claimed"}, "set", "person"),
        (PHONE, OWN_GROUP, {"claimed_group": "claimed"}, "own", "device"),
        (PHONE, {"has_lost_group": True}, {"claimed_group": "claimed"}, "claimed", "provider"),
        (ROUTER, {}, {"claimed_group": "claimed"}, "", "device"),
        (PHONE, {}, {"claimed_group": ""}, "", "provider"),
        (PHONE, {"has_lost_group": True}, {"claimed_group": ""}, "(lost)", "device"),
        (PHONE, {"has_lost_group": True}, {}, "(lost)", "device"),
        (PHONE, {"has_lost_group": True, "identity": None}, {"group": "set"}, "(lost)", "device"),
    ],
)
def test_the_group_is_the_persons_the_devices_or_the_claimed_one(
    peer, stored, decided, group, source
):
    terms = rule.terms(replace(peer, expires_ms=300), profile(**stored), bob(**decided), NOW)
    assert terms == (PeerState.ACTIVE, 300, group, source)


def test_a_removed_device_no_longer_follows_its_person():
    removed, people = replace(PHONE, is_removed=True), bob(group="set", expires_ms=NOW)
    terms = rule.terms(removed, profile(group="own"), people, NOW)
    assert terms == (PeerState.REMOVED, 0, "own", "device")


@pytest.mark.parametrize("to", [EVE, None])
@pytest.mark.parametrize(
    ("stored", "decided", "group"),
    [
        ({}, {}, ""),
        ({}, {"claimed_group": ""}, ""),
        ({}, {"group": "set"}, "(lost)"),
        ({}, {"claimed_group": "claimed"}, "(lost)"),
        ({"group": "copied"}, {}, "(lost)"),
        ({"group": "copied"}, {"claimed_group": ""}, ""),
        ({"has_lost_group": True}, {}, "(lost)"),
        (OWN_GROUP, {"group": "set"}, "own"),
    ],
)
def test_no_older_entry_lets_a_device_fall_to_the_default_by_changing_hands(
    stored, decided, group, to
):
    new = assignments._handed_over(PHONE, profile(**stored), to, bob(**decided))
    assert rule.terms(PHONE, new, bob(**decided), NOW).group == group
    assert (new.identity, new.is_group_fixed) == (to, to is not None and group == "own")


@pytest.mark.parametrize(
    ("stored", "expires_ms", "is_fixed"),
    [
        ({"identity": None}, 300, True),
        ({"identity": None}, 0, False),
        ({}, 300, False),
        ({"is_expiry_fixed": True}, 0, True),
    ],
)
def test_an_expiry_stays_renewable_only_if_a_sign_in_gave_it(stored, expires_ms, is_fixed):
    peer = replace(PHONE, expires_ms=expires_ms)
    assert assignments._handed_over(peer, profile(**stored), EVE, {}).is_expiry_fixed is is_fixed
    assert not assignments._handed_over(peer, profile(**stored), None, {}).is_expiry_fixed


@pytest.mark.parametrize(
    ("old", "new", "claimed", "is_lost"),
    [
        (PHONE, ROUTER, "claimed", True),
        (PHONE, ROUTER, "", False),
        (PHONE, PHONE, "claimed", False),
        (ROUTER, ROUTER, "claimed", False),
    ],
)
def test_a_device_loses_a_claimed_group_with_its_first_network(old, new, claimed, is_lost):
    after = group_sources.rerouted(old, new, profile(), bob(claimed_group=claimed))
    assert after == profile(has_lost_group=is_lost)
