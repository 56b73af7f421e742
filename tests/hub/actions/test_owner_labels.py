"""An owner label binds nothing, so no command may succeed as if it did."""

from unittest.mock import AsyncMock

import pytest
import trio

from nefia.base.errors import Conflict
from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.people.namesakes import may_abridge, may_be_one
from tests.hub.actions.office import new_key, refused, restrict
from tests.hub.actions.payroll_policy import POLICY
from tests.hub.actions.restoring import access

pytestmark = pytest.mark.slow


async def add(office, name, owner="", **settings):
    await office.tunnel("add", name=name, public_key=(key := new_key()), **settings)
    if owner:
        await office.label(name, owner)
    return key


@pytest.mark.parametrize(
    ("label", "other", "is_one"),
    [
        ("Lang, Fred", "Fred Lang", True),
        ("fred.lang@example.com", "Fred Lang", True),
        ("freds-phone", "Fred Lang", True),
        ("dora-phone-2", "Dora", True),
        ("Jürgen Müller", "juergen.mueller@example.com", True),
        ("muller-laptop", "Jürgen Müller", True),
        ("joes-phone", "Joe Lang", True),
        ("Koch", "Koech", False),
        ("Søren Åberg", "Soeren Aaberg", True),
        ("Łukasz Weiß", "lukasz-weiss-phone", True),
        ("Soren", "Søren Åberg", True),
        ("Fred Roe", "Fred Lang", False),
        ("Visitor 1", "Visitor 2", False),
        ("fred@example.com", "fred@example.org", False),
        ("laptop", "Fred's laptop", False),
        ("7", "Agent 7", False),
    ],
)
def test_which_names_may_be_one_human(label, other, is_one):
    assert may_be_one(label, other) == may_be_one(other, label) == is_one


@pytest.mark.parametrize(
    ("label", "name", "is_one"),
    [
        ("y.nix@example.com", "Yara Nix", True),
        ("Y. Nix", "Yara Nix", True),
        ("ynix", "yara.nix@example.com", True),
        ("yaranix-laptop", "Yara Nix", True),
        ("jmueller", "Jürgen Müller", True),
        ("J. Müller", "Juergen Mueller", True),
        ("aevans", "Ann Evans", True),
        ("dana-laptop", "Ana Diaz", False),
        ("T. Nix", "Yara Nix", False),
        ("Visitor 1", "Visitor 10", False),
    ],
)
def test_which_labels_are_a_login(label, name, is_one):
    assert may_abridge(label, name) == is_one


async def by_command(office, action, **params):
    return await office.tunnel(action, **params)


async def by_portal(office, action, **params):
    return await (await office.admin())(action, **params)


DOORS = pytest.mark.parametrize("door", [by_command, by_portal])


@DOORS
@pytest.mark.parametrize("change", [{"owner": "Carl"}, {"unset": ["owner"]}])
async def test_a_new_label_needs_a_choice_although_the_file_was_never_used(office, door, change):
    key = await add(office, "loaner", owner="Bob")
    await door(office, "set", name="loaner", owner="Bob Roe")

    with pytest.raises(Conflict, match="Bob Roe may have a copy"):
        await door(office, "set", name="loaner", **change)
    assert (await office.peer("loaner"))["owner"] == "Bob Roe"
    await door(office, "set", name="loaner", keep_key=True, **change)

    assert (await office.peer("loaner"))["owner"] == change.get("owner")
    assert key in access(office)


async def test_adding_a_key_again_replaces_no_label(office):
    key = await add(office, "loaner", owner="Bob")
    with refused("other_hands"):
        await office.tunnel("add", name="loaner", public_key=key, owner="Carl")


async def test_the_advised_handover_leaves_nothing_of_the_former_owner(office):
    key = await add(office, "loaner", owner="Bob")
    for name in ("Bob", "Carl"):
        await office.ask("person_add", name=name)

    await office.ask("person_assign", service="wg0", name="loaner", who="Carl", end_key=True)
    await office.tunnel("rotate", name="loaner", public_key=new_key())

    assert key not in access(office)
    assert not (await office.ask("person_remove", who="Bob"))["left_open"]


async def test_a_guests_device_is_not_handed_on_by_a_label(office):
    await (await office.invite("tim")).use()

    with pytest.raises(Conflict, match="tim may have a copy"):
        await office.tunnel("set", name="tim", owner="Uwe")
    await office.tunnel("set", name="tim", owner="Tim Roe")
    await office.tunnel("set", name="tim", unset=["owner"])


@pytest.mark.parametrize("seconds", [0, 20])
async def test_a_guest_is_extended_in_one_step_but_not_renamed_to_the_next(office, seconds):
    await office.ask("person_add", name="Xaver")
    await office.ask("person_set", who="Xaver", expires="10s")
    await (await office.invite("pc", person="Xaver")).use(key := new_key())
    await trio.sleep(seconds)

    with pytest.raises(Conflict, match="Xaver may have a copy of the file of pc"):
        await office.ask("person_rename", who="Xaver", name="Yvonne")
    with refused("other_hands"):
        await by_portal(office, "rename_person", who="Xaver", name="Yvonne")
    await office.ask("person_set", who="Xaver", expires="7d")
    await office.ask("person_rename", who="Xaver", name="Xaver Roe")
    await office.ask("person_rename", who="Xaver Roe", name="Xavier Roe", keep_key=True)

    assert key in access(office)


async def test_an_open_invitation_counts_as_a_file_but_staff_are_renamed_freely(office):
    await office.invite("xaver")
    with refused("other_hands"):
        await office.ask("person_rename", who="xaver", name="Yvonne")

    await (await office.sign_in("bob")).add_device("phone")
    await office.ask("person_rename", who="Bob", name="Robert")


@DOORS
@pytest.mark.parametrize(
    ("action", "limit"),
    [("person_set", {"expires": "7d"}), ("person_set", {"group": "a"}), ("person_suspend", {})],
)
async def test_a_label_does_not_escape_its_persons_limit(office, door, action, limit):
    await office.ask("person_add", name="Gina Roe")
    await office.ask(action, who="Gina Roe", **limit)

    for owner in ("gina.roe@example.com", "Gina"):
        with refused("only_a_label"):
            await by_portal(office, "add", name="tablet", public_key=new_key(), owner=owner)
    await add(office, "tablet")
    with pytest.raises(Conflict, match="only a label"):
        await door(office, "set", name="tablet", owner="Gina Roe")
    await office.ask("person_assign", service="wg0", name="tablet", who="Gina Roe", keep_key=True)
    await office.tunnel("set", name="tablet", owner="Gina Roe")


async def test_nor_the_group_that_only_the_persons_other_device_has(office, monkeypatch):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())
    await restrict(office)
    await office.ask("person_add", name="Walt")
    await (await office.invite("laptop", person="Walt", group="contractors")).use()
    asked = {"name": "pc", "public_key": new_key(), "owner": "Walt"}

    with refused("only_a_label"):
        await by_portal(office, "add", **asked)
    await by_portal(office, "add", **asked, group="contractors")


@pytest.mark.parametrize(
    "change", [{"expires": "8d"}, {"group": "b"}, {"unset": ["expires"]}, {"unset": ["group"]}]
)
async def test_a_labelled_device_does_not_escape_later(office, change):
    await office.ask("person_add", name="Gina")
    await office.ask("person_set", who="Gina", expires="7d", group="a")
    await add(office, "tablet", owner="Gina", expires="6d", group="a")

    with refused("only_a_label"):
        await office.tunnel("set", name="tablet", **change)


@DOORS
async def test_a_device_with_a_leavers_label_is_not_enabled(office, door):
    await office.ask("person_add", name="Hanna")
    key = await add(office, "pc", owner="Hanna")
    await office.ask("person_suspend", who="Hanna")
    await door(office, "disable", name="pc")

    with refused("only_a_label"):
        await door(office, "enable", name="pc")

    assert (await office.peer(key))["state"] == "disabled"


async def test_a_label_that_is_an_active_persons_name_stands_for_no_leaver(office):
    for name in ("Fred Lang", "Fred"):
        await office.ask("person_add", name=name)
    await office.ask("person_remove", who="Fred Lang")

    assert await add(office, "pc", owner="Fred") in access(office)


async def test_nobody_is_deleted_while_a_device_with_their_name_works(office):
    await office.ask("person_add", name="Paul")
    await add(office, "pc", owner="Paul")

    with pytest.raises(Conflict, match="would go on working: pc"):
        await office.ask("person_delete", who="Paul")
    await office.tunnel("remove", name="pc")

    assert (await office.ask("person_delete", who="Paul"))["person"]["state"] == "deleted"


async def test_a_group_names_the_devices_that_escape_it(office):
    await office.ask("person_add", name="Gina")
    await add(office, "default", owner="Gina")
    await add(office, "other", owner="Gina", group="staff")
    await add(office, "same", owner="Gina", group="guests")

    limited = await office.ask("person_set", who="Gina", group="guests")

    assert list(limited["left_open"]) == ["default", "other"]


async def test_a_last_day_names_the_devices_that_outlast_it(office):
    await office.ask("person_add", name="Gina")
    await add(office, "endless", owner="Gina")
    await add(office, "longer", owner="Gina", expires="8d")
    await add(office, "shorter", owner="Gina", expires="6d")

    limited = await office.ask("person_set", who="Gina", expires="7d")

    assert list(limited["left_open"]) == ["endless", "longer"]


async def test_a_removal_finds_the_leavers_name_in_other_forms(office):
    await (await office.invite_as_0_10("invited", owner="F. Lang")).use()
    for name in ("Fred Lang", "Fred Roe"):
        await office.ask("person_add", name=name)
    await add(office, "address", owner="fred.lang@example.com")
    await add(office, "first-name", owner="Fred")
    await add(office, "freds-phone")
    await add(office, "fred-pc", owner="Fred Roe")
    await add(office, "fred-mac")
    await office.ask("person_assign", service="wg0", name="fred-mac", who="Fred Roe", keep_key=True)

    removed = await office.ask("person_remove", who="Fred Lang")

    assert list(removed["left_open"]) == ["address", "first-name", "invited"]


async def assign(office, **options):
    await office.ask("person_assign", service="wg0", name="laptop", who="Ivy", **options)


async def assign_many(office, **options):
    listed = [{"device": "laptop", "person": "Ivy", **options}]
    await office.ask("person_assign_many", service="wg0", assignments=listed)


@pytest.mark.parametrize("door", [assign, assign_many])
async def test_an_unused_file_of_another_owner_needs_a_choice(office, door):
    key = await add(office, "laptop", owner="Lars")
    await office.ask("person_add", name="Ivy")

    with pytest.raises(Conflict, match="Lars may have a copy"):
        await door(office)
    await door(office, end_key=True)

    assert key not in access(office)


@pytest.mark.parametrize("door", [assign, assign_many])
async def test_the_refusal_for_a_leaver_does_not_say_that_the_file_would_work(office, door):
    await add(office, "laptop", owner="Lars")
    await office.ask("person_add", name="Ivy")
    await office.ask("person_remove", who="Ivy")

    with pytest.raises(Conflict, match="would work again if Ivy got access again"):
        await door(office)


async def test_one_loaner_says_nothing_about_the_next(office):
    await office.ask("person_add", name="Mia")
    await (await office.invite("loaner-3", person="Mia")).use()

    assert (await office.tunnel("invite", name="loaner-5", owner="loaner-5"))["url"]


@pytest.mark.parametrize("door", [assign, assign_many])
@pytest.mark.parametrize("chosen", ["staff", "finance", None])
async def test_a_leavers_group_opens_no_guarded_address_by_itself(
    office, monkeypatch, door, chosen
):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())
    await office.tunnel("access_apply", policy=POLICY)
    await (await office.invite("laptop", group="finance")).use()
    await office.ask("person_suspend", who="laptop")
    await office.ask("person_add", name="Ivy")

    with pytest.raises(Conflict, match="take its group finance along"):
        await door(office)
    if chosen:
        await office.ask("person_set", who="Ivy", group=chosen)
    await door(office, drop_group=not chosen)

    assert (await office.peer("laptop"))["group"] == (chosen or "(lost)")


async def test_a_removal_finds_the_leavers_login(office):
    await office.ask("person_add", name="Yara Nix")
    await add(office, "pc", owner="ynix@example.com")
    assert list((await office.ask("person_remove", who="Yara Nix"))["left_open"]) == ["pc"]


async def test_an_invitation_sets_no_group_that_a_labelled_device_escapes(office):
    cleo = (await office.ask("person_add", name="Cleo"))["person"]["id"]
    await add(office, "pc", owner="Cleo")
    ada = await office.admin()

    with refused("bears_name"):
        await ada("invite_person", name="phone", person=cleo, person_group="guests")
    assert not (await office.ask("person_show", who=cleo))["person"]["group"]

    await office.ask("person_assign", service="wg0", name="pc", who=cleo)
    await ada("invite_person", name="phone", person=cleo, person_group="guests")


@pytest.mark.parametrize("limit", [{"person_group": "guests"}, {"person_expires": "7d"}])
async def test_nor_does_the_invitation_of_a_new_guest(office, limit):
    await add(office, "pc", owner="Jürgen Müller")
    ada = await office.admin()

    with refused("bears_name"):
        await ada("invite_person", name="phone", new_person="Juergen Mueller", **limit)
    await ada("invite_person", name="phone", new_person="Juergen Mueller")


async def test_a_list_leaves_out_the_guest_whose_labelled_device_would_escape(office):
    await add(office, "pc", owner="Cleo Fox")
    ada = await office.admin()
    guests = [
        {"name": "cleo.fox@example.com", "person_name": "Cleo Fox", "group": "guests"},
        {"name": "dan.roe@example.com", "person_name": "Dan Roe", "group": "guests"},
    ]

    preview = await ada("invite_many", guests=guests)
    cleo, dan = (await ada("invite_many", guests=guests, confirmed=preview["digest"]))["results"]

    assert "would escape that group or last day: pc; first remove" in cleo["problem"]
    assert not cleo["url"]
    assert dan["url"]


async def test_another_spelling_of_a_leaver_is_in_doubt(office):
    await office.ask("person_add", name="Jürgen Müller")
    await add(office, "pc", owner="J. Mueller")

    suspended = await office.ask("person_suspend", who="Jürgen Müller")

    assert suspended["left_open"] == ["pc"]
    with refused("alike"):
        await office.ask("person_add", name="Juergen Mueller")


async def test_a_label_does_not_outlast_the_expiry_of_the_persons_devices(office):
    await office.ask("person_add", name="Zoe")
    await add(office, "laptop", expires="7d")
    await office.ask("person_assign", service="wg0", name="laptop", who="Zoe", keep_key=True)

    asked = {"name": "pc", "public_key": new_key(), "owner": "Zoe"}
    with refused("only_a_label"):
        await by_portal(office, "add", **asked)
    await by_portal(office, "add", **asked, expires="7d")


async def test_no_link_is_made_that_would_not_work(office):
    await office.ask("person_add", name="Yara Nix")
    await office.ask("person_suspend", who="Yara Nix")
    with refused("suspended"):
        await office.invite("pc-7", owner="Yara Nix")
    with refused("alike"):
        await office.invite("pc-7", owner="yara.nix@example.com")


async def test_a_link_with_a_leavers_label_stops_working(office):
    link = await office.invite_as_0_10("pc-7", owner="Bob Hart")
    await office.ask("person_add", name="Bob Hart")
    await office.ask("person_suspend", who="Bob Hart")

    with refused("bad_link"):
        await link.use()

    await office.ask("person_resume", who="Bob Hart")
    await link.use(key := new_key())
    assert key in access(office)
