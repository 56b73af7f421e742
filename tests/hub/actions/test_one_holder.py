"""A key has one holder: a device that leaves a person loses its key, and takes no group along."""

import pytest
import trio

from nefia.admin.actions.context import Context
from nefia.base.errors import Conflict, InvalidArgument, NotFound
from nefia.hub.peers.lost_keys import is_ended_key
from nefia.state.commands import ChangeTogether, GiveDevice
from nefia.state.records import Identity
from nefia.state.tunnels.names import MAX_CLAIMED_NAMES
from tests.hub.actions.office import ISSUER, new_key, refused, restrict, states
from tests.hub.actions.restoring import access, without_kernel  # noqa: F401

pytestmark = pytest.mark.slow


async def add(office, name="laptop", **settings) -> str:
    await office.tunnel("add", name=name, public_key=(key := new_key()), **settings)
    return key


async def group_of(office, name="laptop"):
    return (await office.peer(name))["group"]


async def person(office, who):
    return (await office.ask("person_show", who=who))["person"]


# Each door gives the laptop to Ivy, or to nobody.


async def assign(office, who="Ivy", **options):
    return await office.ask("person_assign", service="wg0", name="laptop", who=who, **options)


async def unassign(office, **options):
    await assign(office, who="", **options)


async def set_owner(office, **options):
    await office.tunnel("set", name="laptop", owner="Ivy", **options)


async def assign_many(office, **options):
    listed = [{"device": "laptop", "person": "Ivy", **options}]
    await office.ask("person_assign_many", service="wg0", assignments=listed)


async def in_portal(office, **options):
    await (await office.admin())("assign", name="laptop", who="Ivy", **options)


async def many_in_portal(office, **options):
    ivy = (await office.ask("person_show", who="Ivy"))["person"]["id"]
    listed = [{"device": "laptop", "person": ivy, **options}]
    await (await office.admin())("assign_many", assignments=listed)


TO_IVY = [assign, assign_many, in_portal, many_in_portal, set_owner]


@pytest.fixture
async def office(office):
    await restrict(office)
    await office.ask("person_add", name="Ivy")
    return office


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("door", [*TO_IVY, unassign])
async def test_a_working_device_leaves_its_person_only_without_its_key(office, door):
    key = await add(office, owner="Lea", group="office")

    for options in ({}, {"keep_key": True}):
        with pytest.raises(Conflict) as raised:
            await door(office, **options)
        assert "--end-key" in f"{raised.value.message} {raised.value.hint}"
    assert key in access(office)
    await door(office, end_key=True)

    assert key not in access(office)
    assert is_ended_key((await office.peer("laptop"))["public_key"])
    assert await group_of(office) == ("(lost)" if door is unassign else None)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("action", "params"),
    [
        ("person_suspend", {"who": "Lea"}),
        ("person_set", {"who": "Lea", "expires": "1s"}),
        ("tunnel_set", {"service": "wg0", "name": "laptop", "expires": "1s"}),
        ("tunnel_disable", {"service": "wg0", "name": "laptop"}),
    ],
)
async def test_a_device_that_is_shut_out_loses_its_key_unasked(office, action, params):
    key = await add(office, owner="Lea")
    await office.ask(action, **params)
    await trio.sleep(3)

    with refused("key_stays"):
        await assign(office, keep_key=True)
    preview = await assign(office, dry_run=True)
    first = await assign(office, request_id="once")
    again = await assign(office, request_id="once")
    await office.tunnel("set", name="laptop", unset=["expires"])
    await office.tunnel("enable", name="laptop")

    assert key not in access(office)
    assert not preview["handover"]["keeps_key"]
    assert first["handover"] == preview["handover"]
    assert again["peer"]["public_key"] == first["peer"]["public_key"]


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("door", TO_IVY)
@pytest.mark.parametrize(("option", "label"), [("keep_key", "Ivy"), ("end_key", "Lars")])
async def test_a_machine_needs_a_choice_whatever_its_label_says(office, door, option, label):
    key = await add(office)
    await office.label("laptop", label)

    with pytest.raises(Conflict, match="may have a copy"):
        await door(office)
    await door(office, **{option: True})

    assert (key in access(office)) == (option == "keep_key")
    assert (await office.peer("laptop"))["owner"] == "Ivy"


async def test_a_spare_without_a_file_needs_no_choice(office):
    await add(office, owner="Lea")
    await unassign(office, end_key=True)
    assert (await assign(office))["peer"]["group"] is None


async def test_a_key_cannot_be_kept_and_ended(office):
    await add(office)
    with pytest.raises(InvalidArgument):
        await assign(office, keep_key=True, end_key=True)


async def test_a_machine_that_gets_a_person_just_before_the_commit_keeps_no_key(
    office, monkeypatch
):
    key = await add(office)
    commit = Context.commit

    async def after_another(self, command, *more):
        if isinstance(command, ChangeTogether):
            await commit(self, GiveDevice("wg0", key, Identity.local("Lea")), "")
        return await commit(self, command, *more)

    monkeypatch.setattr(Context, "commit", after_another)
    with pytest.raises(Conflict):
        await assign(office, keep_key=True)
    assert (await office.peer("laptop"))["owner"] == "Lea"


async def test_a_key_that_is_anothers_in_a_second_tunnel_is_not_kept(office):
    key = await add(office)
    await office.tunnel("add", service="wg1", name="other", public_key=key, owner="Lea")
    with refused("key_stays"):
        await assign(office, keep_key=True)


async def test_an_owner_is_set_again_beside_other_settings_but_not_changed(office):
    await add(office)
    await office.tunnel("set", name="laptop", owner="Newcomer", keep_key=True)
    assert not (await office.tunnel("set", name="laptop", owner="Newcomer"))["changed"]
    await office.tunnel("set", name="laptop", owner="Newcomer", expires="1h")
    with pytest.raises(InvalidArgument):
        await set_owner(office, expires="1h", end_key=True)
    assert (await states(office))["Newcomer"] == ("active", 1)


# Each way asks for a group for Ivy's laptop.


async def by_invitation(office, group):
    await (await office.invite("laptop", person="Ivy", group=group)).use()


async def by_portals_invitation(office, group):
    await (await office.admin())("invite_person", name="laptop", person="Ivy", group=group)


async def by_assignment(office, group):
    await add(office, group=group)
    await assign(office, keep_key=True)


async def by_setting(office, group):
    await add(office, person="Ivy")
    await office.tunnel("set", name="laptop", group=group)


async def by_portals_setting(office, group):
    await add(office, person="Ivy")
    await (await office.admin())("set", name="laptop", group=group)


WAYS = [by_invitation, by_portals_invitation, by_assignment, by_setting, by_portals_setting]


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("way", WAYS)
async def test_a_group_becomes_the_guests_and_binds_their_later_devices(office, way):
    await way(office, "contractors")
    await add(office, "phone", person="Ivy")

    assert await group_of(office, "phone") == "contractors"
    assert not any(it.group for it in office.tunnels.profiles.table.records.values())
    assert not any(it.group for it in office.tunnels.grants.table.records.values())
    events = (await office.ask("history", limit=1000))["events"]
    of_people = [each["data"] for each in events if each["code"] == "person_changed"]
    assert of_people[-1]["settings"] == ["group: contractors (was none)"]


@pytest.mark.landing(first=3)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("other", ["group", "device", "invitation"])
async def test_no_device_gets_another_group_than_its_persons_others(office, way, other):
    if other == "group":
        await office.ask("person_set", who="Ivy", group="contractors")
    elif other == "device":
        await add(office, "phone", person="Ivy")
    else:
        await office.invite("phone", person="Ivy")
    ivy = await person(office, "Ivy")

    with refused("bound") as raised:
        await way(office, "office")

    assert f"nefia person set {ivy['id']} --group office" in raised.value.hint
    assert (await person(office, "Ivy"))["group"] == ivy["group"]


async def test_a_list_gives_a_guest_one_group(office):
    await add(office, group="contractors")
    await add(office, "phone", group="office")
    rows = [{"device": each, "person": "Una", "keep_key": True} for each in ("laptop", "phone")]

    preview = await office.ask("person_assign_many", service="wg0", assignments=rows, dry_run=True)
    rows[1]["drop_group"] = True
    await office.ask("person_assign_many", service="wg0", assignments=rows)

    assert "--drop-group" in preview["results"][1]["problem"]
    assert await group_of(office, "phone") == "contractors"


async def test_staff_get_no_device_before_a_group_and_no_router(office):
    await office.ask("person_add", name="Bob", subject="bob")
    await add(office)
    await add(office, "router", allowed_ips=["192.168.9.0/24"])
    with refused("needs_group"):
        await assign(office, "Bob", keep_key=True)
    with refused("needs_group"):
        await office.invite("phone", person="Bob")
    with refused("needs_group"):
        await (await office.admin())("invite_person", name="phone", person="Bob")

    await office.sign_in("bob", "contractor")
    await assign(office, "Bob", keep_key=True)

    assert await group_of(office) == "contractors"
    with refused("routed"):
        await office.tunnel("set", name="laptop", allowed_ips=["192.168.8.0/24"])
    with refused("routed"):
        await office.ask("person_assign", service="wg0", name="router", who="Bob", keep_key=True)


# Names


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("seconds", [0, 20])
async def test_a_guest_is_extended_in_one_step_but_not_renamed_to_the_next(office, seconds):
    await office.ask("person_set", who="Ivy", expires="10s")
    key = await add(office, person="Ivy")
    await trio.sleep(seconds)

    for name in ("Yvonne", "Ivy Roe"):
        with refused("other_hands"):
            await office.ask("person_rename", who="Ivy", name=name)
    await office.ask("person_set", who="Ivy", expires="7d")
    await office.ask("person_rename", who="Ivy", name="Ivy Roe", keep_key=True)

    assert key in access(office)


async def test_an_open_invitation_counts_as_a_file_but_staff_are_renamed_freely(office):
    await office.invite("xaver")
    with refused("other_hands"):
        await office.ask("person_rename", who="xaver", name="Yvonne")

    await (await office.sign_in("bob")).add_device("phone")
    await office.ask("person_rename", who="Bob", name="Robert")


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("fate", [(), ("remove",), ("remove", "delete")])
async def test_a_namesake_gets_nothing_of_the_other_and_the_name_gets_no_device(office, fate):
    await add(office, "first", person="Ivy", group="office")
    first = await person(office, "Ivy")
    for verb in fate:
        await office.ask(f"person_{verb}", who="Ivy")

    added = await office.ask("person_add", name="Ivy", is_namesake=True, request_id="once")
    again = await office.ask("person_add", name="Ivy", is_namesake=True, request_id="once")
    second = added["person"]

    assert again["person"] == second
    assert (second["name"], second["state"], second["group"]) == ("Ivy", "active", None)
    await add(office)
    for whose in ({"owner": "Ivy"}, {"person": "Ivy"}):
        with refused("namesakes"):
            await add(office, "phone", **whose)
        with refused("namesakes"):
            await office.invite("phone", **whose)
    with refused("namesakes"):
        await assign(office, keep_key=True)
    key = await add(office, "phone", person=second["id"])
    await office.ask("person_remove", who=first["id"])
    assert key in access(office)


async def test_the_portals_invitation_adds_one_namesake_however_often_it_is_sent(office):
    await add(office, person="Ivy", group="office")
    ada = await office.admin()
    asked = {"name": "phone", "new_person": "Ivy", "new_secret": "a" * 32}
    with refused("known_person"):
        await ada("invite_person", **asked)

    for _ in range(2):
        invited = await ada("invite_person", **asked, is_namesake=True, request_id="once")

    assert invited["invitation"]["group_in_force"] is None
    assert len((await office.ask("person_list", search="Ivy"))["people"]) == 2


# Merges


async def test_a_merge_keeps_the_keys_and_the_stricter_limits(office):
    laptop = await add(office, owner="Bobby", group="office")
    await office.ask("person_set", who="Bobby", expires="9h", device_limit=4)
    link = await office.invite("tablet", person="Bobby")
    await office.ask("sign_in_link", name="Bobby")
    await (await office.sign_in("bob")).add_device("phone")
    await office.ask("person_set", who="Bob", device_limit=9)
    before = access(office), office.tunnels.digest()

    preview = await office.ask("person_merge", who="Bobby", into="Bob", dry_run=True)
    assert office.tunnels.digest() == before[1]
    for _ in range(2):
        merged = await office.ask("person_merge", who="Bobby", into="Bob", request_id="once")

    assert preview["person"] == merged["person"]
    assert access(office) == before[0]
    assert merged["person"]["device_limit"] == 4
    assert merged["person"]["expires_at"]
    assert merged["sign_ins"] == 1
    assert await states(office) == {"Bob": ("active", 2), "Ivy": ("active", 0)}
    await link.use()
    await office.recheck("bob", "contractor")
    assert await group_of(office, laptop) == await group_of(office, "tablet") == "contractors"
    await office.ask("person_remove", who="Bob")
    assert laptop not in access(office)
    with refused("known_person"):
        await add(office, "again", owner="Bobby")


async def test_a_merge_lifts_no_suspension(office):
    key = await add(office, owner="Lea")
    await office.ask("person_suspend", who="Lea")
    await office.ask("person_merge", who="Lea", into="Ivy")
    assert key not in access(office)
    assert await states(office) == {"Ivy": ("suspended", 1)}


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("settings", "into"),
    [
        ({"group": "contractors"}, "Bob"),
        ({}, "Bob"),
        ({"group": "office", "allowed_ips": ["192.168.9.0/24"]}, "Bob"),
        ({"group": "office"}, "Ivy"),
    ],
)
async def test_a_merge_changes_no_devices_group(office, settings, into):
    await office.sign_in("bob")
    await add(office, "phone", person="Ivy")
    await add(office, owner="Lea", **settings)
    before = office.tunnels.digest()

    with pytest.raises(Conflict):
        await office.ask("person_merge", who="Lea", into=into)

    assert office.tunnels.digest() == before


async def test_only_a_guest_is_merged(office):
    await office.sign_in("bob")
    for who, error in (("Bob", InvalidArgument), ("Ivy", InvalidArgument), ("Una", NotFound)):
        with pytest.raises(error):
            await office.ask("person_merge", who=who, into="Ivy")


async def test_an_owner_that_is_an_id_means_that_person(office):
    ivy = (await person(office, "Ivy"))["id"]
    keys = {await add(office, "phone", owner=ivy), await add(office)}
    await office.tunnel("set", name="laptop", owner=ivy, keep_key=True)
    await (await office.invite("tablet", owner=ivy)).use()

    suspended = await office.ask("person_suspend", who=ivy)

    assert len(suspended["devices"]) == 3
    assert not any(key in access(office) for key in keys)


async def test_no_guest_is_named_after_an_id(office):
    ivy = (await person(office, "Ivy"))["id"]
    await office.ask("person_add", name="Lea")
    admin = await office.admin()

    with refused("known_person"):
        await office.ask("person_add", name=ivy)
    with refused("known_person"):
        await office.ask("person_rename", who="Lea", name=ivy)
    with refused("known_person"):
        await admin("invite_person", name="phone", new_person=ivy)
    with pytest.raises(Conflict) as raised:
        await add(office, owner=ivy.upper())
    assert f"--person {ivy}" in raised.value.hint


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("verb", ["suspend", "remove", "delete", "resume", "show"])
async def test_a_repeated_script_for_a_deleted_leaver_spares_the_namesake(office, verb):
    leaver = (await office.ask("person_remove", who="Ivy"))["person"]["id"]
    await office.ask("person_delete", who="Ivy")
    hire = (await office.ask("person_add", name="Ivy", is_namesake=True))["person"]["id"]

    with pytest.raises(Conflict) as raised:
        await office.ask(f"person_{verb}", who="Ivy")

    assert f"{leaver}, deleted" in raised.value.hint
    assert (await person(office, hire))["state"] == "active"


# Each way makes somebody who was called Tom, has another name now, and is not identified by Tom.


async def renamed_at_provider(office):
    await office.sign_in("t-1", name="Tom")
    return await office.ask("person_rename", who="Tom", name="Thomas")


async def renamed_twice(office):
    await office.ask("person_add", name="Intern")
    await office.ask("person_rename", who="Intern", name="Tom")
    return await office.ask("person_rename", who="Tom", name="Thomas")


async def merged(office):
    await office.ask("person_add", name="Tom")
    await office.ask("person_add", name="Thomas")
    return await office.ask("person_merge", who="Tom", into="Thomas")


async def renamed_by_provider(office):
    await office.sign_in("t-1", name="Tom")
    await office.sign_in("t-1", name="Thomas")
    return await office.ask("person_show", who="Thomas")


async def moved(office):
    await office.sign_in("t-1", name="Tom")
    await office.sign_in("t-2", name="Thomas")
    move = {"issuer": ISSUER, "subject": "t-1", "new_issuer": ISSUER, "new_subject": "t-2"}
    await office.ask("person_move", **move, accept=["separate_person"])
    return await office.ask("person_show", who="Thomas")


@pytest.mark.parametrize(
    "way", [renamed_at_provider, renamed_twice, merged, renamed_by_provider, moved]
)
@pytest.mark.parametrize("fate", [(), ("remove",), ("remove", "delete")])
async def test_a_former_name_never_means_the_namesake(office, way, fate):
    former = (await way(office))["person"]["id"]
    for verb in fate:
        await office.ask(f"person_{verb}", who=former)
    with refused("no_such_person"):
        await office.ask("person_remove", who="Tom")
    hire = (await office.ask("person_add", name="Tom", is_namesake=True))["person"]["id"]
    await add(office)
    ada = await office.admin()
    before = office.tunnels.digest()

    for verb in ("suspend", "remove", "delete", "resume", "show"):
        with refused("namesakes") as raised:
            await office.ask(f"person_{verb}", who="Tom")
        assert former in raised.value.hint
        assert hire in raised.value.hint
    for whose in ({"owner": "Tom"}, {"person": "Tom"}):
        with refused("namesakes"):
            await add(office, "phone", **whose)
        with refused("namesakes"):
            await office.invite("phone", **whose)
    with refused("namesakes"):
        await assign(office, "Tom", keep_key=True)
    with refused("namesakes"):
        await office.ask("person_merge", who="Ivy", into="Tom")
    with refused("known_person"):
        await ada("invite_person", name="phone", new_person="Tom")

    assert office.tunnels.digest() == before
    assert (await office.ask("person_suspend", who=hire))["person"]["state"] == "suspended"


async def test_the_provider_changes_a_name_until_an_administrator_has_chosen_one(office):
    await office.sign_in("t-1", name="Tom")
    await office.ask("person_merge", who="Ivy", into="Tom")
    for name in ("Thomas", "Tom", "Tommy"):
        await office.sign_in("t-1", name=name)
    assert (await person(office, "Tommy"))["former_names"] == ["Ivy", "Thomas", "Tom"]

    await office.ask("person_rename", who="Tommy", name="Tom Roe")
    await office.sign_in("t-1", name="T.")
    assert (await person(office, "t-1"))["name"] == "Tom Roe"


async def test_staff_cannot_push_a_former_name_out_nor_prevent_their_renaming(office):
    for number in range(3 * MAX_CLAIMED_NAMES):
        await office.sign_in("t-1", name=f"Tom {number}")

    renamed = await office.ask("person_rename", who="t-1", name="Thomas")

    kept = [f"Tom {number}" for number in range(MAX_CLAIMED_NAMES + 1)]
    assert renamed["person"]["former_names"] == kept


async def test_a_link_for_one_of_two_guests_of_a_name_needs_the_id(office):
    first = (await person(office, "Ivy"))["id"]
    second = (await office.ask("person_add", name="Ivy", is_namesake=True))["person"]["id"]

    with refused("namesakes"):
        await office.link("Ivy")
    admins = {each: await office.admin(each) for each in (first, second)}
    await office.ask("person_suspend", who=second)

    assert (await admins[first]("me"))["name"] == "Ivy"
    with refused("signed_out"):
        await admins[second]("me")


@pytest.mark.parametrize("action", ["add", "invite"])
async def test_a_new_hire_with_a_leavers_name_is_led_to_a_namesake(office, action):
    await office.ask("person_suspend", who="Ivy")
    give = add(office, owner="Ivy") if action == "add" else office.invite("pc", owner="Ivy")

    with pytest.raises(Conflict) as raised:
        await give

    assert "nefia person add NAME --namesake" in raised.value.hint
