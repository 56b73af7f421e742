"""A device stores only what an administrator gave it, and 0.4.0's copies are named and kept."""

import pytest
from msgspec.structs import replace

from nefia.api.hub.people import LOST
from nefia.base.errors import Conflict
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.hub.hubs import Hubs
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from tests.hub.actions.office import new_key, restrict, store_as_0_9
from tests.hub.actions.restoring import access, restore, save
from tests.node.old_data import at_level, rewriting_commands

pytestmark = pytest.mark.slow

ROUTED = ["192.168.9.0/24"]


async def group_of(office, name):
    return (await office.peer(name))["group"]


async def assign(office, name, who):
    await office.ask("person_assign", service="wg0", name=name, who=who, keep_key=True)


async def contractors_device(office, name="laptop", who="bob"):
    return (await (await office.sign_in(who, "contractor")).add_device(name))["public_key"]


def named_by_status(office):
    node = office.cluster.up[office.cluster.leader].node
    registry = office.tunnels_of(node)["wg0"].store.registry()
    review = admit("wg0", office.files["wg0"], registry, {}, HookOverrides()).review
    warnings = review.warnings("wg0")
    return {it.code(): [name.partition("@")[0] for name in it.first] for it in warnings}


async def test_the_end_of_a_quarantine_brings_back_the_claims(office):
    await restrict(office)
    ada, laptop = await office.admin(), await contractors_device(office)
    await ada("set", name=laptop, group="quarantine")
    await ada("set", name=laptop, unset=["group"])
    assert access(office)[laptop][0] == {"hub"}
    await office.recheck("bob", "staff")
    assert await group_of(office, laptop) == "office"


async def test_a_group_that_is_deleted_during_an_assignment_pins_nothing(office, monkeypatch):
    await contractors_device(office)
    await office.tunnel("add", name="tablet", public_key=new_key(), group="quarantine")

    async def assign_meanwhile(*_, **__):
        await assign(office, "tablet", "bob")

    # The leader records the files after it has built the command, and before it commits it.
    monkeypatch.setattr(Hubs, "record_files", assign_meanwhile)
    await office.tunnel("set", name="tablet", unset=["group"])
    assert await group_of(office, "tablet") == "contractors"


async def test_a_group_that_equals_the_claims_is_stored_too(office):
    ada, laptop = await office.admin(), await contractors_device(office)
    await ada("set", name=laptop, group="contractors", is_own_group=True)
    await office.recheck("bob", "staff")
    assert await group_of(office, laptop) == "contractors"


async def test_a_device_takes_no_group_along(office):
    await restrict(office)
    laptop = await contractors_device(office)
    await office.ask("person_add", name="gina")
    for who in ("", "gina"):
        await assign(office, laptop, who)
        assert (await group_of(office, laptop), access(office)[laptop][0]) == (LOST, set())
    assert named_by_status(office) == {"access_group_lost": ["laptop"]}
    await office.ask("person_set", who="gina", group="office")
    assert (await group_of(office, laptop), named_by_status(office)) == ("office", {})
    await office.ask("person_set", who="gina", unset=["group"])
    assert await group_of(office, laptop) == LOST


async def test_a_restore_brings_back_no_route_that_would_cost_the_group(office):
    office.configure(groups=())
    laptop = await contractors_device(office)
    addresses = (await office.peer(laptop))["allowed_ips"]
    await office.tunnel("set", name=laptop, allowed_ips=ROUTED)
    saved = save(office)
    await office.tunnel("set", name=laptop, allowed_ips=addresses)
    office.configure()
    await office.recheck("bob", "contractor")
    await restore(office, saved)
    assert await group_of(office, laptop) == "contractors"


async def test_a_deleted_expiry_brings_back_the_lifetime(office):
    laptop = await contractors_device(office)
    await office.tunnel("set", name=laptop, unset=["expires"])
    assert (await office.peer(laptop))["expires_at"] is None
    assert (await office.tunnel("set", name=laptop, renews=True))["peer"]["expires_at"]
    assert not (await office.tunnel("set", name=laptop, renews=True))["changed"]
    await office.tunnel("add", name="kiosk", public_key=new_key())
    with pytest.raises(Conflict, match="does not belong to somebody who signs in"):
        await office.tunnel("set", name="kiosk", renews=True)
    await office.tunnel("set", name=laptop, allowed_ips=ROUTED)
    with pytest.raises(Conflict, match="no sign-in would renew it"):
        await office.tunnel("set", name=laptop, renews=True)


async def test_the_upgrade_changes_no_access_and_names_what_deserves_a_look(unformed, monkeypatch):
    office, cluster = unformed, unformed.cluster
    # 0.4.0 made an invitation without a group for anybody.
    monkeypatch.setattr("nefia.hub.people.comparison.require_stated_terms", lambda *_: None)

    def as_in_0_4_0(command):
        for name in {"steps", "changes"}.intersection(command.__struct_fields__):
            command = replace(command, **{name: tuple(map(as_in_0_4_0, getattr(command, name)))})
        later = {"copies_nothing", "is_unmapped"}.intersection(command.__struct_fields__)
        return replace(command, **dict.fromkeys(later, False))

    with (
        pytest.MonkeyPatch.context() as patch,
        at_level(cluster, OLDEST_LEVEL),
        rewriting_commands(as_in_0_4_0),
    ):
        store_as_0_9(patch)
        await cluster.form("n1")
        await restrict(office)
        office.configure(groups=())
        pinned = await contractors_device(office, "pinned")
        await office.tunnel("set", name=pinned, unset=["group"])
        office.configure()
        routed = await contractors_device(office, "routed")
        await office.tunnel("set", name=routed, allowed_ips=ROUTED)
        handed = await contractors_device(office, "handed", "carl")
        await (await office.invite("gina", group="contractors")).use()
        await (await office.invite("second", person="gina")).use()
        await assign(office, handed, "gina")
        before = access(office)

    await cluster.restart("n1")
    await cluster.until(lambda: cluster.up["n1"].node.replica.feature_level > OLDEST_LEVEL)
    assert access(office) == before
    assert named_by_status(office) == {
        "access_group_pinned": ["pinned"],
        "access_group_copied": ["handed", "routed"],
        "access_group_missing": ["second"],
    }

    await office.tunnel("set", name=pinned, unset=["group"])
    await office.tunnel("set", name=routed, group="contractors")
    await office.tunnel("set", name="second", group="contractors")
    await office.tunnel("set", name=handed, unset=["group"])
    assert await group_of(office, pinned) == "contractors"
    assert named_by_status(office) == {"access_group_lost": ["handed"]}
