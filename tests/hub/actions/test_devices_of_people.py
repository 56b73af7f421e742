"""`tunnel add` gives a device to its person in the entry that adds it."""

from contextlib import suppress
from random import Random

import pytest
import trio

from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound
from nefia.state.commands import AddDeviceOfPerson, AddTunnelPeerV4
from nefia.state.records import Identity, Refusal
from nefia.state.tunnels.holders import add_device, refusing
from tests.hub.actions.office import ISSUER, PRINTER, new_key, refused
from tests.hub.actions.restoring import access, restore_as_0_10, save
from tests.state.peers import key as key_of
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

ANNA = "anna@example.org"
ROUTED = ["10.77.0.20/32", "192.168.9.0/24"]


async def add(office, name, **settings):
    settings = {"public_key": new_key()} | settings
    return (await office.tunnel("add", name=name, **settings))["peer"]


async def person(office, who):
    return (await office.ask("person_show", who=who))["person"]


@pytest.mark.parametrize("leaving", ["person_suspend", "person_remove"])
@pytest.mark.parametrize("owner", [ANNA, "Nicky"])
async def test_an_owners_device_ends_when_the_owner_leaves(office, owner, leaving):
    laptop = await add(office, "pc-17", owner=owner, group="staff")
    phone = await add(office, "pc-18", person=laptop["person"])
    assert (phone["owner"], phone["group"]) == (owner, "staff")
    assert {laptop["public_key"], phone["public_key"]} <= access(office).keys()

    left = await office.ask(leaving, who=owner)

    assert not access(office).keys() & {laptop["public_key"], phone["public_key"]}
    assert not left["left_open"]


async def test_the_device_has_no_label_or_group_of_its_own(office):
    peer = await add(office, "laptop", owner=ANNA, group="staff")
    await office.ask("person_rename", who=ANNA, name="Anna Roe", keep_key=True)
    await office.ask("person_set", who=ANNA, group="guests")

    profile = office.tunnels.profiles.of("wg0", peer["public_key"])
    assert (profile.owner, profile.group) == ("", "")
    [listed] = (await office.tunnel("list", owner="Anna Roe"))["peers"]
    assert (listed["owner"], listed["group"]) == ("Anna Roe", "guests")


async def test_the_history_tells_of_the_guest_and_the_device(office):
    peer = await add(office, "laptop", owner=ANNA, group="staff")
    events = {each["code"]: each["data"] for each in (await office.ask("history"))["events"]}
    assert events["peer_changed"]["change"] == "added"
    assert events["person_changed"]["settings"] == ["group: staff (was none)"]
    assert events["device_assigned"]["person"] == peer["person"]


async def test_an_owner_is_never_somebody_at_the_provider(office):
    await office.sign_in("bob")
    staff = await person(office, "Bob")
    with refused("alike"):
        await add(office, "laptop", owner="Bob")

    laptop = await add(office, "laptop", owner="Bob", is_namesake=True)

    assert laptop["person"] != staff["id"]
    assert laptop["group"] is None
    for option in ("owner", "person"):
        with refused("namesakes"):
            await add(office, "phone", **{option: "Bob"})


async def test_another_spelling_makes_no_second_guest(office):
    await add(office, "laptop", owner="Anna Roe")
    with refused("known_person"):
        await add(office, "phone", owner="anna roe", is_namesake=True)


async def test_a_person_has_to_be_known(office):
    with pytest.raises(NotFound):
        await add(office, "laptop", person="Anna")
    with pytest.raises(InvalidArgument):
        await add(office, "laptop", person="Anna", owner="Anna")
    assert not office.tunnels.table.records


@pytest.mark.parametrize("option", ["owner", "person"])
async def test_a_leaver_gets_no_device(office, option):
    await add(office, "laptop", owner=ANNA)
    await office.ask("person_remove", who=ANNA)
    with refused("suspended"):
        await add(office, "phone", **{option: ANNA})


async def test_the_limit_on_devices_counts(office):
    await add(office, "laptop", owner=ANNA)
    await office.ask("person_set", who=ANNA, device_limit=1)
    with refused("no_room"):
        await add(office, "phone", owner=ANNA)


async def invited_with(office, group):
    await office.invite_as_0_10("tablet", owner="", invitee=Identity.local("Gina"), group=group)


async def has_one_with(office, group):
    await add(office, "tablet", group=group)
    await office.assign_as_0_10("tablet", Identity.local("Gina"))


async def had_one_with(office, group):
    await has_one_with(office, group)
    await office.tunnel("remove", name="tablet")


async def is_in(office, group):
    await office.ask("person_set", who="Gina", group=group)


@pytest.mark.parametrize(
    ("gina", "her_group", "asked", "gets"),
    [
        (is_in, "guests", "", "guests"),
        (is_in, "guests", "guests", "guests"),
        (is_in, "guests", "staff", Conflict),
        (has_one_with, "guests", "guests", "guests"),
        (has_one_with, "guests", "staff", Conflict),
        (has_one_with, "guests", "", Conflict),
        (has_one_with, "", "staff", Conflict),
        (has_one_with, "", "", None),
        (invited_with, "guests", "guests", "guests"),
        (invited_with, "guests", "staff", Conflict),
        (invited_with, "guests", "", Conflict),
        (invited_with, "", "staff", Conflict),
        (had_one_with, "guests", "", Conflict),
        (had_one_with, "guests", "staff", "staff"),
    ],
)
async def test_a_guests_devices_share_one_group(office, gina, her_group, asked, gets):
    who = (await office.ask("person_add", name="Gina"))["person"]["id"]
    await gina(office, her_group)
    if gets is Conflict:
        with pytest.raises(Conflict) as refusal:
            await add(office, "phone", person=who, group=asked)
        group = asked or her_group
        assert f"nefia person set {who} --group {group}" in refusal.value.hint
        await office.ask("person_set", who=who, group=group)
        gets = group

    phone = await add(office, "phone", person=who, group=asked)

    assert phone["group"] == gets
    assert (await person(office, who))["group"] == gets


@pytest.mark.release
async def test_staff_follow_their_claims_and_their_sign_ins(office):
    office.configure(lifetime=24.0)
    await office.sign_in("bob")
    with refused("bound"):
        await add(office, "laptop", person="Bob", group="contractors")
    laptop = await add(office, "laptop", person="Bob", group="office")
    kiosk = await add(office, "kiosk", person="Bob", expires="30s")

    await trio.sleep(20)
    await office.sign_in("bob", "contractor")
    await trio.sleep(20)

    assert (await office.peer("laptop"))["group"] == "contractors"
    assert laptop["public_key"] in access(office)
    assert kiosk["public_key"] not in access(office)
    await trio.sleep(5)
    assert laptop["public_key"] not in access(office)


async def test_only_a_guest_gets_a_device_with_routed_networks(office):
    await office.sign_in("bob")
    with refused("routed"):
        await add(office, "router", person="Bob", allowed_ips=ROUTED)
    assert (await add(office, "router", owner=ANNA, allowed_ips=ROUTED))["person"]


async def test_staff_need_a_group_while_claims_give_groups(office):
    await office.ask("person_add", name="Bob", subject="bob")
    with refused("needs_group"):
        await add(office, "laptop", person="Bob")
    office.configure(groups=())
    with refused("bound"):
        await add(office, "laptop", person="Bob", group="office")
    assert (await add(office, "laptop", person="Bob"))["group"] is None
    office.configure()
    await office.ask("person_set", who="Bob", group="office")
    assert (await add(office, "phone", person="Bob"))["group"] == "office"


async def test_a_second_device_outlasts_the_first_only_if_that_is_asked(office):
    await add(office, "laptop", owner=ANNA, expires="9h")
    with refused("needs_expiry"):
        await add(office, "phone", owner=ANNA)
    assert (await add(office, "phone", owner=ANNA, unset=["expires"]))["expires_at"] is None


async def test_no_key_comes_to_a_second_holder(office):
    before = save(office)
    key = (await add(office, "laptop", owner=ANNA))["public_key"]
    machine = (await add(office, "server"))["public_key"]
    with refused("other_hands"):
        await add(office, "laptop", public_key=key, owner="Carl")
    with refused("other_hands"):
        await add(office, "server", public_key=machine, owner="Carl")
    with refused("key_known"):
        await add(office, "laptop", public_key=key, owner="Carl", service="wg1")
    await restore_as_0_10(office, before)
    with refused("key_known"):
        await add(office, "laptop", public_key=key, owner="Carl")

    await add(office, "laptop", public_key=key, person=ANNA)

    assert key in access(office)
    assert [each["name"] for each in (await office.ask("person_list"))["people"]] == [ANNA]


async def test_a_peer_of_the_file_can_be_added_for_its_person(office):
    settings = {"allowed_ips": ["10.77.0.2/32"], "preshared_key": key_of("preshared")}
    await add(office, "printer", public_key=PRINTER, owner=ANNA, **settings)
    await office.ask("person_suspend", who=ANNA)
    assert PRINTER not in access(office)


@pytest.mark.release
async def test_a_retry_gets_the_first_answer_and_a_second_run_changes_nothing(three):
    asked = {"name": "laptop", "public_key": new_key(), "owner": ANNA, "group": "staff"}
    first = await three.tunnel("add", request_id="r-1", **asked)
    await three.fail_over()
    await three.ask("person_list")
    history = await three.history()

    retry = await three.tunnel("add", request_id="r-1", **asked)
    again = await three.tunnel("add", **asked)

    assert (retry["changed"], again["changed"]) == (True, False)
    assert retry["peer"] == again["peer"] == first["peer"]
    assert await three.history() == history


async def test_if_needed_compares_the_person(office):
    await add(office, "laptop", owner=ANNA)
    await office.ask("person_rename", who=ANNA, name="Anna Roe", keep_key=True)
    await office.sign_in("bob")
    await add(office, "phone", person="Bob")

    async def differences(name, **whose):
        key = (await office.peer(name))["public_key"]
        found = await office.tunnel("add", name=name, public_key=key, if_needed=True, **whose)
        return [each["setting"] for each in found["differences"]]

    assert await differences("laptop", owner=ANNA) == []
    assert await differences("laptop", person="Anna Roe") == []
    assert await differences("laptop", person="Bob") == ["person"]
    assert await differences("phone", owner="Bob") == ["owner"]


async def test_a_refused_device_adds_no_guest(office):
    await add(office, "laptop")
    with pytest.raises(Conflict):
        await add(office, "laptop", owner=ANNA)
    assert not office.tunnels.people.records


async def test_the_state_refuses_what_was_checked_before_a_suspension(office):
    await office.sign_in("bob")
    await office.ask("person_suspend", who="Bob")
    addition = AddTunnelPeerV4("wg0", "laptop", new_key(), ("10.77.0.9/32",))

    late = refusing(
        add_device, office.tunnels, AddDeviceOfPerson(addition, Identity(ISSUER, "bob"), "Bob"), 0
    )

    assert isinstance(late, Refusal)
    assert not office.tunnels.table.records


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(10), landing=2))
async def test_a_key_has_one_holder_and_a_person_one_group(office, seed):
    random = Random(seed)
    people = ("Ann", "Bob", "Cleo")
    groups = ("", "", "staff", "guests")
    keys = [new_key() for _ in range(12)]
    holders = {}
    for _ in range(60):
        who = random.choice(people)
        number = random.randrange(len(keys))
        device = {"name": f"pc{number}", "service": random.choice(("wg0", "wg1"))}
        with suppress(NefiaError):
            match random.choice(("add",) * 6 + ("remove", "set", "suspend", "resume", "resume")):
                case "add":
                    whose = {random.choice(("owner", "person")): who}
                    group = random.choice(groups)
                    await add(office, public_key=keys[number], group=group, **device, **whose)
                case "remove":
                    await office.tunnel("remove", **device)
                case "set":
                    await office.ask("person_set", who=who, group=random.choice(groups[2:]))
                case verb:
                    await office.ask(f"person_{verb}", who=who)
        for profile in office.tunnels.profiles.table.records.values():
            assert profile.identity is not None
            assert holders.setdefault(profile.public_key, profile.identity) == profile.identity
            assert not profile.group
        for key in access(office).keys() & holders.keys():
            assert not office.tunnels.person(holders[key]).is_suspended
    assert len(set(holders.values())) > 1
