"""What a person's claims give them, as docs/guides/portal-openid.md describes it."""

import pytest
from attrs import evolve

from nefia.hub.peers import claims
from tests.hub.actions.office import OPENID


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
    assert claims.group_of(values, evolve(OPENID, **settings)) == group
