"""What a person's claims give them, as docs/guides/portal-openid.md describes it."""

import pytest
from attrs import evolve
from msgspec.structs import replace

from nefia.hub.peers import claims
from nefia.state.records import Identity, PeerProfile, Person
from tests.hub.actions.office import ISSUER, OPENID

BOB = Identity(ISSUER, "bob")
NEW = Person(ISSUER, "bob")
LEFT_UNGROUPED = replace(NEW, name="Bob", claimed_group="")
DEVICE = PeerProfile("wg0", "key", owner="Bob", identity=BOB)


@pytest.mark.parametrize(
    ("values", "staff", "is_admitted", "is_admin"),
    [
        (["it"], (), True, True),
        (["staff", "other"], ("staff",), True, False),
        (["other"], ("staff",), False, False),
        ([], ("*",), True, False),
    ],
)
def test_admins_and_staff_are_admitted(values, staff, is_admitted, is_admin):
    openid = evolve(OPENID, staff=staff)
    assert claims.admit(values, openid) is is_admitted
    assert claims.administer(values, openid) is is_admin


def test_only_configured_values_are_kept_and_each_from_its_own_claim():
    openid = evolve(OPENID, staff=("staff",), groups=(("sales", "office"),))
    assert claims.named(["staff", "sales", "it", "chess"], [], openid) == ("it", "sales", "staff")
    separate = evolve(openid, admins_claim="email")
    assert claims.named(["it", "sales"], ["staff"], separate) == ("sales",)
    assert claims.named([], ["it"], separate) == ("it",)


@pytest.mark.parametrize(
    ("values", "settings", "group"),
    [
        (["staff", "contractor"], {"fallback_group": "guests"}, "contractors"),
        (["other"], {"fallback_group": "guests"}, "guests"),
        (["other"], {}, "unmatched"),
        (["other"], {"groups": ()}, ""),
    ],
)
def test_the_first_matching_entry_decides_and_then_the_fallback(values, settings, group):
    assert claims.group_of(values, evolve(OPENID, **settings), NEW, []) == group


@pytest.mark.parametrize(
    ("person", "devices", "group"),
    [
        (NEW, [DEVICE], ""),
        (NEW, [DEVICE, replace(DEVICE, group="office")], "unmatched"),
        (LEFT_UNGROUPED, [DEVICE], ""),
        (LEFT_UNGROUPED, [replace(DEVICE, is_group_fixed=True)], "unmatched"),
        (LEFT_UNGROUPED, [DEVICE, replace(DEVICE, has_lost_group=True)], "unmatched"),
        (replace(LEFT_UNGROUPED, is_unmapped=True), [DEVICE], "unmatched"),
        (replace(LEFT_UNGROUPED, claimed_group="office"), [DEVICE], "unmatched"),
        (replace(LEFT_UNGROUPED, claimed_group=None), [DEVICE], "unmatched"),
    ],
)
def test_only_somebody_whom_an_older_version_left_ungrouped_stays_so(person, devices, group):
    assert claims.group_of(["other"], OPENID, person, devices) == group


def test_ungrouped_staff_are_named_once_and_guests_and_chosen_devices_are_not():
    eve, carl = Identity(ISSUER, "eve"), Identity(ISSUER, "carl")
    devices = [DEVICE, DEVICE, None, replace(DEVICE, identity=None)]
    devices.append(replace(DEVICE, identity=Identity.local("anna")))
    devices.append(replace(DEVICE, identity=carl, is_group_fixed=True))
    devices.append(replace(DEVICE, identity=eve, owner=""))
    assert claims.ungrouped(devices) == (f"({eve.id})", f"Bob ({BOB.id})")
