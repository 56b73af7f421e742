"""What claims grant. Whoever matches no entry of `groups` gains nothing by that."""

from random import Random

import pytest

from nefia.state.commands import VouchForPerson
from nefia.state.records import Identity
from tests.hub.actions.office import ISSUER, OPENID, refused, restrict

pytestmark = pytest.mark.slow

STAFF = (*OPENID.staff, "intern")
EVERYTHING = ["any"]


async def reach_of(visitor):
    """Return the targets of each own device."""
    names = [each["peer"]["name"] for each in (await visitor("devices"))["devices"]]
    shown = [await visitor("show", name=name) for name in names]
    return [[rule["to"] for rule in each["may_reach"]] for each in shown]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seed", range(3))
async def test_devices_reach_what_the_latest_claims_grant(office, seed):
    office.configure(staff=STAFF)
    await restrict(office)
    random, names = Random(seed), []
    for step in range(16):
        claims = random.sample([*STAFF, "it"], random.choice((1, 1, 2)))
        bob = await office.sign_in("bob", *claims)
        if names and random.random() < 0.3:
            await bob("remove", name=names.pop())
        elif len(names) < OPENID.devices:
            names.append((await bob.add_device(f"d{step}"))["name"])
        granted = ["hub"] if "contractor" in claims else ["10.1.0.0/16"] * ("staff" in claims)
        assert await reach_of(bob) == [granted] * len(names)


async def test_rules_that_come_later_open_nothing_either(office):
    bob = await office.sign_in("bob", "it")
    await bob.add_device("phone")
    await restrict(office)
    assert await reach_of(bob) == [[]]


async def test_a_rollback_leaves_nobody_with_the_default(office):
    await restrict(office)
    office.configure(staff=STAFF)
    bob = await office.sign_in("bob", "intern")
    await bob.add_device("phone")
    for groups, reach in (((), EVERYTHING), (OPENID.groups, [])):
        office.configure(staff=STAFF, groups=groups)
        await office.recheck("bob", "intern")
        assert await reach_of(bob) == [reach]


async def test_a_device_before_the_first_sign_in_frees_nobody(office):
    await restrict(office)
    await office.ask("person_add", name="Bob", subject="bob")
    await (await office.invite_as_0_10("phone", owner="", invitee=Identity(ISSUER, "bob"))).use()
    assert await reach_of(await office.sign_in("bob", "it")) == [[]]


async def ungrouped_person(office):
    """Return somebody whom 0.4.0 has left without a group, although he matches no entry."""
    await restrict(office)
    office.configure(staff=STAFF)
    bob = await office.sign_in("bob", "intern")
    await bob.add_device("phone")
    await office.commit(VouchForPerson(Identity(ISSUER, "bob"), "Bob", "", ("intern",)))
    return bob


async def test_an_ungrouped_person_keeps_the_default_until_the_next_sign_in(office):
    bob = await ungrouped_person(office)
    assert await reach_of(bob) == [EVERYTHING]
    await office.sign_in("bob", "intern")
    assert await reach_of(bob) == [[]]


async def test_a_fallback_applies_to_all_who_match_nothing(office):
    bob = await ungrouped_person(office)
    office.configure(staff=STAFF, fallback_group="contractors")
    await office.sign_in("bob", "intern")
    assert await reach_of(bob) == [["hub"]]
    for claim, group in (("intern", "contractors"), ("staff", "office")):
        assert (await (await office.sign_in("carl", claim))("me"))["group"] == group


async def test_each_claim_counts_only_for_its_own_keys(office):
    async def me(*claims, of_admins):
        found = await (await office.sign_in("bob", *claims, admin_claims=of_admins))("me")
        return found["is_admin"], found["group"]

    assert await me("staff", of_admins=["it"]) == (False, "office")
    office.configure(admins_claim="email")
    assert await me("staff", of_admins=["it"]) == (True, "office")
    assert await me("staff", "it", of_admins=["contractor"]) == (False, "office")
    with refused("not_admitted"):
        await me("it", of_admins=["staff"])
