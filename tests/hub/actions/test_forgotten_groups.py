"""Somebody forgets a device's group. It must not get a default that opens more than was meant."""

import pytest

from nefia.hub.people import claim_mapping
from tests.hub.actions.office import leader_of, new_key, restrict, store_as_0_9
from tests.hub.actions.restoring import access, without_kernel  # noqa: F401

pytestmark = pytest.mark.slow

LOST = "(lost)"


async def add(office, name, who="", **settings) -> str:
    await office.tunnel("add", name=name, public_key=(key := new_key()), **settings)
    if who:
        await assign(office, name, who)
    return key


async def assign(office, name, who, **options):
    return await office.ask(
        "person_assign", service="wg0", name=name, who=who, **{"keep_key": True} | options
    )


async def group_of(office, name):
    return (await office.peer(name))["group"]


async def with_contractor(office) -> None:
    """Gina's laptop is in `contractors`, and the default is `any`."""
    await restrict(office)
    await office.ask("person_add", name="Gina")
    await add(office, "laptop", "Gina", group="contractors")


async def by_invitation(office):
    await (await office.invite("phone", person="Gina")).use()


async def by_assignment(office):
    await add(office, "phone", "Gina")


async def by_deleting_its_group(office):
    await add(office, "phone", "Gina", group="office")
    await office.tunnel("set", name="phone", unset=["group"])


async def by_deleting_her_group(office):
    await office.ask("person_set", who="Gina", group="contractors")
    await add(office, "phone", "Gina")
    await office.ask("person_set", who="Gina", unset=["group"])


@pytest.mark.parametrize(
    "way", [by_invitation, by_assignment, by_deleting_its_group, by_deleting_her_group]
)
async def test_a_contractors_second_device_reaches_nothing_without_a_group(office, way):
    await with_contractor(office)
    await way(office)
    phone = await office.peer("phone")
    assert phone["group"] == LOST
    assert access(office)[phone["public_key"]][0] == set()


@pytest.mark.parametrize("way", [by_invitation, by_assignment])
@pytest.mark.parametrize("has_lost_device", [False, True])
async def test_a_contractors_replacement_reaches_nothing_without_a_group(
    office, way, has_lost_device
):
    await with_contractor(office)
    if has_lost_device:
        await add(office, "tablet", "Gina")
    await office.tunnel("remove", name="laptop")

    await way(office)

    phone = await office.peer("phone")
    assert phone["group"] == LOST
    assert access(office)[phone["public_key"]][0] == set()


async def test_a_guest_who_is_invited_again_needs_a_group_again(office):
    await restrict(office)
    await (await office.invite("hugo", group="contractors")).use()
    await office.tunnel("remove", name="hugo")

    invited = await office.tunnel("invite", name="hugo", owner="hugo")
    await (await office.invite("hugo")).use(key := new_key())

    assert invited["invitation"]["group_in_force"] == LOST
    assert await group_of(office, key) == LOST


async def test_a_removed_device_does_not_bind_somebody_who_has_the_default_since(office):
    await with_contractor(office)
    await office.tunnel("rotate", name="laptop", public_key=new_key())
    await office.tunnel("set", name="laptop", unset=["group"])
    await by_invitation(office)
    assert await group_of(office, "laptop") is None
    assert await group_of(office, "phone") is None


async def test_a_replacement_gets_the_default_below_level_11(office, monkeypatch):
    store_as_0_9(monkeypatch)
    await with_contractor(office)
    await office.tunnel("remove", name="laptop")
    await by_invitation(office)
    assert await group_of(office, "phone") is None


async def test_a_group_for_one_device_tells_what_the_other_loses(office):
    await restrict(office)
    await office.ask("person_add", name="Gina")
    for name in ("laptop", "phone"):
        await add(office, name, "Gina")

    for dry_run in (True, False):
        answer = await office.tunnel("set", name="laptop", group="contractors", dry_run=dry_run)
        moved = {each["whom"]: each["group"] for each in answer["regroupings"]}
        assert moved == {"laptop of Gina": "contractors", "phone of Gina": LOST}


async def test_a_preview_shows_the_loss(office):
    await with_contractor(office)
    await add(office, "phone")
    listed = [{"device": "phone", "person": "Gina", "keep_key": True}]

    one = await assign(office, "phone", "Gina", dry_run=True)
    many = await office.ask("person_assign_many", service="wg0", assignments=listed, dry_run=True)
    invited = await office.tunnel("invite", name="tablet", person="Gina")

    assert one["peer"]["group"] == LOST
    assert many["results"][0]["after"]["group"] == LOST
    assert invited["invitation"]["group_in_force"] == LOST


async def test_a_default_that_opens_no_more_stays(office):
    await office.tunnel("access_allow", group="staff", to=["10.1.0.0/24"], default="group:staff")
    await office.tunnel("access_include", group="finance", included=["staff"])
    await office.ask("person_add", name="Fay")
    await add(office, "laptop", "Fay", group="finance")
    await add(office, "phone", "Fay")
    assert await group_of(office, "phone") is None


async def test_a_device_of_staff_waits_for_the_claims_that_give_its_group(office):
    await restrict(office)
    await office.ask("person_add", name="Bob", subject="bob")

    await add(office, "laptop", "Bob")
    assert await group_of(office, "laptop") == LOST

    await office.sign_in("bob", "contractor")
    assert await group_of(office, "laptop") == "contractors"


async def test_a_device_that_had_the_default_at_the_upgrade_keeps_it(office):
    with pytest.MonkeyPatch.context() as patch:
        store_as_0_9(patch)
        await with_contractor(office)
        await add(office, "phone", "Gina")
    node = leader_of(office)
    await claim_mapping.record(node, office.tunnels_of(node))

    await office.tunnel("rotate", name="phone", public_key=new_key())
    await office.tunnel("set", name="phone", expires="30d")
    await add(office, "tablet", "Gina")

    assert await group_of(office, "phone") is None
    assert await group_of(office, "tablet") == LOST
