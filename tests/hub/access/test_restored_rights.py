"""The table of rights in docs/design/backup-contents.md, on the records that a restore sends."""

import pytest
from msgspec.structs import replace

from nefia.state.records import DisabledKey, PeerProfile, PeerState, Person, TunnelAccess
from nefia.state.tunnels.rights import (
    EnabledKey,
    PeerRights,
    PersonRights,
    TunnelRights,
    decode_rights,
    encode_rights,
    with_rights,
)
from tests.hub.access.portal_state import ADA, BOB, EVE, PHONE, ROUTER
from tests.state.peers import key

SAVED_MS = 100
BARE = PeerProfile("wg0", key("phone"))


def restored(saved, *present):
    """Merge the rights as they arrive from the leader. A second merge must change nothing."""
    present = decode_rights(map(encode_rights, present))
    merged = with_rights(saved, present, SAVED_MS)
    assert with_rights(merged, present, SAVED_MS) == merged
    return merged


def now(peer=PHONE, *, is_in_file=False, **profile):
    return PeerRights(peer, replace(BARE, **profile), is_in_file, copies_nothing=True)


def test_rules_people_and_disabled_keys_are_sent_only_where_nothing_else_is_known():
    rules, bob = TunnelAccess("wg0", "any"), Person(BOB.issuer, BOB.subject)
    others = [TunnelAccess("wg1"), Person(EVE.issuer, EVE.subject), DisabledKey(key("other"))]
    saved = [rules, bob, DisabledKey(key("phone")), *others]
    assert restored(saved, TunnelRights(rules), PersonRights(bob)) == saved
    changed = TunnelRights(TunnelAccess("wg0")), PersonRights(replace(bob, is_suspended=True))
    assert restored(saved, *changed, EnabledKey(key("phone"))) == others


@pytest.mark.parametrize(
    ("then", "present", "kept"), [(0, 300, 300), (200, 300, 200), (200, 0, 200)]
)
def test_a_peer_gets_the_earlier_expiry(then, present, kept):
    saved, rights = replace(PHONE, expires_ms=then), now(replace(PHONE, expires_ms=present))
    assert restored([saved], rights) == [replace(PHONE, expires_ms=kept)]


def test_a_peer_has_its_saved_settings_and_its_present_rights():
    rights = {"group": "guests", "identity": EVE, "admitted_by": ADA, "has_lost_group": True}
    rights |= {"is_group_fixed": True, "is_expiry_fixed": True}
    saved = [PHONE, replace(BARE, owner="then", group="office", identity=BOB)]
    merged = restored(saved, now(owner="now", **rights))
    assert merged == [PHONE, replace(BARE, owner="then", **rights)]


@pytest.mark.parametrize(
    ("copies_nothing", "result"), [(True, {"has_lost_group": True}), (False, {"group": "office"})]
)
def test_a_restored_network_never_gives_a_device_the_default(copies_nothing, result):
    bob = PersonRights(Person(BOB.issuer, BOB.subject, claimed_group="office"))
    phone = replace(now(identity=BOB), copies_nothing=copies_nothing)
    assert restored([ROUTER], phone, bob) == [ROUTER, replace(BARE, identity=BOB, **result)]


@pytest.mark.parametrize("profile", [{"group": "x"}, {"has_lost_group": True}, {"identity": BOB}])
def test_an_imported_peer_stays_if_its_file_would_admit_it_without_limits(profile):
    assert restored([], now(is_in_file=True, **profile)) == [PHONE, replace(BARE, **profile)]
    assert restored([], now(is_in_file=False, **profile)) == []
    assert restored([], now(replace(PHONE, is_removed=True), is_in_file=True, **profile)) == []
    assert restored([], now(is_in_file=True, owner="only a label")) == []


def test_an_imported_peer_expires_if_the_snapshot_gives_its_address_to_another():
    rights = now(replace(PHONE, expires_ms=300), is_in_file=True)
    assert restored([], rights) == [rights.peer]
    other = replace(PHONE, name="other", public_key=key("other"))
    states = {peer.name: peer.state(SAVED_MS) for peer in restored([other], rights)}
    assert states == {"other": PeerState.ACTIVE, "phone": PeerState.EXPIRED}
