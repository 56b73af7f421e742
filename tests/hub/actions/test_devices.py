"""Staff manage their own devices, and cannot get around what an administrator has decided."""

import pytest
import trio

from nefia.state.tunnels.visitors import MAX_RETIRED_PER_DAY
from tests.hub.actions.office import HOUR, new_key, refused

pytestmark = pytest.mark.slow


async def states_of(visitor):
    devices = (await visitor("devices"))["devices"]
    return {each["label"]: (each["peer"]["state"], each["peer"]["group"]) for each in devices}


async def test_people_see_and_change_only_their_own_devices(office):
    bob, namesake = await office.sign_in("bob"), await office.sign_in("other bob", name="Bob")
    phone = await bob.add_device("my phone")
    assert phone["name"] == f"my-phone@{(await bob('me'))['person']}"
    assert (await office.peer(phone["name"]))["owner"] == "Bob"
    assert await states_of(namesake) == {}
    for name in (phone["name"], phone["public_key"], "printer", "nothing"):
        for action in ("show", "remove"):
            with refused("no_such_peer"):
                await namesake(action, name=name)
        for public_key in (new_key(), phone["public_key"]):
            with refused("no_such_peer"):
                await namesake("rotate", name=name, public_key=public_key)
    with refused("key_known"):
        await namesake("add_device", name="my phone", public_key=phone["public_key"])
    await namesake.add_device("my phone")
    with refused("name_taken"):
        await bob.add_device("my phone")
    assert await bob("add_device", name="my phone", public_key=phone["public_key"]) == phone
    rotated = await bob("rotate", name=phone["name"], public_key=new_key())
    assert (rotated["addresses"], rotated["expires_at"]) == (
        phone["addresses"],
        phone["expires_at"],
    )
    await bob("remove", name=rotated["public_key"])
    assert (await states_of(bob), len(await states_of(namesake))) == ({}, 1)


async def test_only_a_person_of_the_provider_has_own_devices(office):
    ada = await office.admin()
    assert await ada("devices") == {
        "devices": [],
        "cannot_add": "not_allowed",
        "is_unmatched": False,
    }
    with refused("not_allowed"):
        await ada.add_device("phone")


async def test_the_limit_holds_for_simultaneous_requests(office):
    bobs = [await office.sign_in("bob") for _ in range(5)]
    calls = [
        office.cluster.begin(
            "n1", "portal_add_device", secret=each.secret, name=f"d{n}", public_key=new_key()
        )
        for n, each in enumerate(bobs)
    ]
    await office.cluster.until(lambda: all(each.over for each in calls))
    assert [each.error.details["reason"] for each in calls if each.error] == ["limit"] * 3
    assert (await bobs[0]("devices"))["cannot_add"] == "limit"


async def test_nobody_can_use_up_the_keys_or_addresses(office):
    bob = await office.sign_in("bob")
    name = (await bob.add_device("phone"))["name"]
    for _ in range(MAX_RETIRED_PER_DAY):
        await bob("rotate", name=name, public_key=new_key())
    with refused("too_often"):
        await bob("rotate", name=name, public_key=new_key())
    await bob("remove", name=name)
    with refused("too_often"):
        await bob.add_device("phone")


async def test_a_sign_in_renews_devices_and_updates_their_group(office):
    office.configure(lifetime=10.0)
    bob, carl = await office.sign_in("bob"), await office.sign_in("carl")
    name = (await bob.add_device("phone"))["name"]
    await carl.add_device("phone")
    await bob("rotate", name=name, public_key=new_key())
    await trio.sleep(12)
    assert await states_of(bob) == {"phone": ("expired", "office")}
    await office.sign_in("bob", "staff", "contractor")
    assert await states_of(bob) == {"phone": ("active", "contractors")}
    assert await states_of(carl) == {"phone": ("expired", "office")}
    assert "is changed" in (await office.history())[-1][0]
    await office.sign_in("bob", "it")
    assert await states_of(bob) == {"phone": ("active", "unmatched")}


async def test_a_renewal_takes_no_name_or_address_back(office):
    office.configure(lifetime=10.0)
    bob = await office.sign_in("bob")
    phone = await bob.add_device("phone")
    await trio.sleep(12)
    await office.tunnel("add", name="heir", public_key=new_key(), allowed_ips=phone["addresses"])
    await office.sign_in("bob")
    assert await states_of(bob) == {"phone": ("expired", "office")}


async def test_a_sign_in_undoes_nothing_that_an_administrator_has_set(office):
    office.configure(devices=4)
    ada, bob = await office.admin(), await office.sign_in("bob")
    names = {label: (await bob.add_device(label))["name"] for label in "abcd"}
    await ada("set", name=names["a"], expires="1s", group="office")
    await office.set_as_0_10(names["b"], group="guests")
    await office.set_as_0_10(names["c"], allowed_ips=("192.168.9.0/24",))
    for label in "ab":
        await bob("rotate", name=names[label], public_key=new_key())
    await ada("disable", name=names["d"])
    before = {label: (await office.peer(name))["expires_at"] for label, name in names.items()}
    await trio.sleep(3)
    office.configure(lifetime=float(48 * HOUR))
    await office.sign_in("bob", "contractor")
    assert await states_of(bob) == {
        "a": ("expired", "contractors"),
        "b": ("active", "guests"),
        "c": ("active", "(lost)"),
        "d": ("disabled", "contractors"),
    }
    devices = (await bob("devices"))["devices"]
    days = [each["peer"]["expires_at"][:10] != before[each["label"]][:10] for each in devices]
    assert days == [each["renews"] for each in devices] == [False, True, False, True]


async def test_staff_cannot_escape_a_disable(office):
    ada, bob = await office.admin(), await office.sign_in("bob")
    name = (await bob.add_device("phone"))["name"]
    await office.tunnel("disable", name=name)
    with refused("disabled"):
        await bob("rotate", name=name, public_key=new_key())
    with refused("disabled"):
        await bob("remove", name=name)
    with refused("disabled"):
        await bob.add_device("another")
    await ada("remove", name=name)
    await bob.add_device("phone")


async def test_a_request_for_own_devices_looks_at_no_other_peer(office):
    class Heard(dict):
        def items(self):
            pytest.fail("This would take the event loop through all peers.")

    office.heard, bob = Heard(), await office.sign_in("bob")
    office.connect((await bob.add_device("phone"))["public_key"])
    assert [each["connected"] for each in (await bob("devices"))["devices"]] == [True]
