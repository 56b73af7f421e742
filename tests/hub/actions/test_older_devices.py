"""The labels and own groups of older releases stay in force, are named, and can be ended."""

import pytest

from nefia.api.hub.people import LOST
from nefia.base.feature_levels import NEWEST_LEVEL, SAFE_DEFAULTS_LEVEL
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from nefia.state.commands import AddTunnelPeerV4, RecordClaimMapping
from nefia.state.records import ClaimMapping, Identity
from tests.hub.actions.office import ISSUER, leader_of, new_key, refused, restrict
from tests.hub.actions.restoring import access, without_kernel  # noqa: F401
from tests.node.old_data import at_level

pytestmark = pytest.mark.slow

GINA = Identity.local("Gina")


async def add(office, name, who=None, owner="", **settings) -> str:
    await office.tunnel("add", name=name, public_key=(key := new_key()), **settings)
    if owner:
        await office.label(name, owner)
    if who:
        await office.assign_as_0_10(name, who)
    return key


async def group_of(office, name):
    return (await office.peer(name))["group"]


def named_by_status(office):
    registry = office.tunnels_of(leader_of(office))["wg0"].store.registry()
    review = admit("wg0", office.files["wg0"], registry, {}, HookOverrides()).review
    return {it.code(): sorted(it.first) for it in review.warnings("wg0", maps_claims=True)}


async def left_open(office, verb="suspend"):
    return list((await office.ask(f"person_{verb}", who="Fred Lang"))["left_open"])


async def test_a_removal_names_each_working_device_with_only_a_label(office):
    for name in ("Fred Lang", "Ivy"):
        await office.ask("person_add", name=name)
    for name in ("nickname", "server", "disabled"):
        await add(office, name, owner="Freddy" if name == "nickname" else "IT")
    await add(office, "ivys", Identity.local("Ivy"), owner="Fred Lang")
    await add(office, "freds-phone")
    await (await office.invite_as_0_10("invited", owner="F. L.")).use()
    await office.tunnel("disable", name="disabled")

    assert not (await office.ask("person_set", who="Fred Lang", expires="9h"))["left_open"]
    assert await left_open(office, "remove") == ["invited", "nickname", "server"]

    await office.ask(
        "person_assign", service="wg0", name="nickname", who="Fred Lang", keep_key=True
    )
    await office.tunnel("set", name="server", unset=["owner"])
    await office.ask("person_merge", who="invited", into="Ivy")
    assert await left_open(office) == []
    assert (await office.peer("nickname"))["state"] == "disabled"


async def test_a_label_binds_nothing_and_blocks_nothing(office):
    await office.ask("person_add", name="Fred Lang")
    key = await add(office, "pc", owner="Fred Lang")
    await office.ask("person_remove", who="Fred Lang")
    await office.ask("person_delete", who="Fred Lang")
    await office.tunnel("disable", name="pc")
    await office.tunnel("enable", name="pc")
    assert key in access(office)


async def by_invitation(office, **settings):
    await (await office.invite("phone", person="Gina", **settings)).use()


async def by_assignment(office, **settings):
    await add(office, "phone", **settings)
    try:
        await office.ask("person_assign", service="wg0", name="phone", who="Gina", keep_key=True)
    finally:
        if not (await office.peer("phone"))["person"]:
            await office.tunnel("remove", name="phone")


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("way", [by_invitation, by_assignment])
@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_contractors_next_device_does_not_get_the_default(office, way, is_removed):
    await restrict(office)
    await office.ask("person_add", name="Gina")
    await add(office, "laptop", GINA, group="contractors")
    if is_removed:
        await office.tunnel("remove", name="laptop")

    with refused("bound"):
        await way(office)
    await way(office, group="contractors")

    assert await group_of(office, "phone") == "contractors"


async def test_an_own_group_is_kept_or_deleted_but_gives_no_default(office):
    await restrict(office)
    for name in ("laptop", "phone"):
        await add(office, name, GINA, group="contractors")

    assert not (await office.tunnel("set", name="laptop", group="contractors"))["changed"]
    with refused("bound"):
        await office.tunnel("set", name="laptop", group="office")
    await office.tunnel("set", name="laptop", unset=["group"])

    assert await group_of(office, "laptop") == LOST


async def test_a_persons_group_deletes_the_own_groups_except_a_routers(office):
    await restrict(office)
    await add(office, "laptop", GINA, group="office")
    await add(office, "router", GINA, group="office", allowed_ips=["192.168.9.0/24"])
    await office.invite_as_0_10("phone", owner="", invitee=GINA, group="office")

    preview = await office.ask("person_set", who="Gina", group="contractors", dry_run=True)
    done = await office.ask("person_set", who="Gina", group="contractors")
    await office.ask("person_set", who="Gina", unset=["group"])

    assert [each["own_group"] for each in preview["devices"]] == [None, "office"]
    assert "laptop" in preview["warnings"][0]
    assert done["warnings"] == preview["warnings"]
    assert await group_of(office, "laptop") == LOST
    assert await group_of(office, "router") == "office"
    assert not (await office.tunnel("invitations"))["invitations"][0]["group"]


@pytest.mark.release
async def test_the_upgrade_changes_no_device_and_ends_the_invitations_that_would_gain(unformed):
    office, cluster = unformed, unformed.cluster
    bob = Identity(ISSUER, "bob")
    with at_level(cluster, SAFE_DEFAULTS_LEVEL):
        await cluster.form("n1")
        await restrict(office)
        await add(office, "laptop", GINA, group="contractors")
        await add(office, "from-0.9", GINA)
        await add(office, "bobs", bob)
        await office.commit(RecordClaimMapping(ClaimMapping(("wg0",))))
        await add(office, "tablet", GINA)
        await add(office, "machine")
        await office.invite_as_0_10("lost", owner="", invitee=GINA)
        await office.invite_as_0_10("of-staff", owner="", invitee=bob)
        await office.invite_as_0_10("labelled", owner="Gina")
        await office.invite_as_0_10("grouped", owner="", invitee=GINA, group="contractors")
        await office.invite_as_0_10("plain", owner="")
        before = access(office), dict(office.tunnels.profiles.table.records)

    await cluster.restart("n1")
    await cluster.until(lambda: cluster.up["n1"].node.replica.feature_level == NEWEST_LEVEL)
    invitations = (await office.tunnel("invitations"))["invitations"]

    assert (access(office), dict(office.tunnels.profiles.table.records)) == before
    assert not office.tunnels.of(ClaimMapping).records
    assert [each["name"] for each in invitations] == ["grouped", "plain"]
    assert named_by_status(office) == {
        "access_group_lost": ["tablet"],
        "access_group_missing": ["bobs", "from-0.9"],
    }

    await office.ask("person_set", who="Gina", group="contractors")
    office.configure(staff=("*",))
    await office.sign_in("bob", "intern")
    assert await group_of(office, "bobs") == "unmatched"
    assert named_by_status(office) == {}


async def test_a_group_that_0_4_has_copied_or_pinned_is_ended_like_any_other(office):
    await restrict(office)
    bob = await office.sign_in("bob", "contractor")
    pinned, routed = [await bob.add_device(name) for name in ("pinned", "routed")]
    for device, change in (
        (pinned, {"unset": ("group",)}),
        (routed, {"allowed_ips": ("192.168.9.0/24",)}),
    ):
        await office.commit(AddTunnelPeerV4("wg0", device["name"], device["public_key"], **change))
    assert await group_of(office, routed["name"]) == "contractors"
    assert named_by_status(office) == {"access_group_missing": [pinned["name"]]}

    for device in (pinned, routed):
        await office.tunnel("set", name=device["name"], unset=["group"])

    assert await group_of(office, pinned["name"]) == "contractors"
    assert named_by_status(office) == {"access_group_lost": [routed["name"]]}
