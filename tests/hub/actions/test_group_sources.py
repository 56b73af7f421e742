"""A person's device stores no group, and follows its person whatever it had before."""

import pytest

from nefia.base.errors import Conflict
from nefia.hub.hubs import Hubs
from tests.hub.actions.office import new_key, restrict
from tests.hub.actions.restoring import access, restore, save

pytestmark = pytest.mark.slow

ROUTED = ("192.168.9.0/24",)


async def group_of(office, name):
    return (await office.peer(name))["group"]


async def assign(office, name, who, **options):
    await office.ask("person_assign", service="wg0", name=name, who=who, **options)


async def contractors_device(office, name="laptop", who="bob"):
    return (await (await office.sign_in(who, "contractor")).add_device(name))["public_key"]


async def test_the_end_of_a_quarantine_brings_back_the_claims(office):
    await restrict(office)
    ada, laptop = await office.admin(), await contractors_device(office)
    await office.set_as_0_10(laptop, group="quarantine")
    await ada("set", name=laptop, unset=["group"])
    assert access(office)[laptop][0] == {"hub"}
    await office.recheck("bob", "staff")
    assert await group_of(office, laptop) == "office"


async def test_a_group_that_is_deleted_during_an_assignment_pins_nothing(office, monkeypatch):
    await contractors_device(office)
    await office.tunnel("add", name="tablet", public_key=new_key(), group="quarantine")

    async def assign_meanwhile(*_, **__):
        await assign(office, "tablet", "bob", keep_key=True, drop_group=True)

    # The leader records the files after it has built the command, and before it commits it.
    monkeypatch.setattr(Hubs, "record_files", assign_meanwhile)
    await office.tunnel("set", name="tablet", unset=["group"])
    assert await group_of(office, "tablet") == "contractors"


async def test_a_machine_that_gets_a_person_meanwhile_gets_no_group_of_its_own(office, monkeypatch):
    await contractors_device(office)
    await office.tunnel("add", name="tablet", public_key=new_key())

    async def assign_meanwhile(*_, **__):
        await assign(office, "tablet", "bob", keep_key=True)

    monkeypatch.setattr(Hubs, "record_files", assign_meanwhile)
    with pytest.raises(Conflict):
        await office.tunnel("set", name="tablet", group="office")
    assert await group_of(office, "tablet") == "contractors"


async def test_a_restore_brings_back_no_route_that_would_cost_the_group(office):
    office.configure(groups=())
    laptop = await contractors_device(office)
    addresses = (await office.peer(laptop))["allowed_ips"]
    await office.set_as_0_10(laptop, allowed_ips=ROUTED)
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
    await office.set_as_0_10(laptop, allowed_ips=ROUTED)
    with pytest.raises(Conflict, match="no sign-in would renew it"):
        await office.tunnel("set", name=laptop, renews=True)
