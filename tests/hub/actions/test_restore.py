"""A restore leaves the VPN alone, unless it fills a cluster that has never had a peer."""

from contextlib import suppress
from random import Random

import pytest
import trio
from attrs import evolve
from msgspec.structs import replace

from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound
from nefia.state.limits import DAY_MS
from nefia.state.records import (
    KINDS,
    AccessRule,
    Counters,
    Identity,
    PeerProfile,
    Person,
    TunnelAccess,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.restore import encode_step, steps
from nefia.state.tunnels.restores import INSTANTS
from tests.hub.actions.office import PRINTER, Office, new_key
from tests.hub.actions.restoring import (
    GROUPS,
    TARGETS,
    access,
    begin_restore,
    restore,
    save,
    without_kernel,  # noqa: F401
)
from tests.state.peers import key as key_of
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


async def change_something(office: Office, random: Random) -> None:
    name, group = random.choice(("ann", "bob", "printer")), random.choice(GROUPS)
    rule = {"group": group, "to": [random.choice(TARGETS)]}
    setting = random.choice(({"group": group}, {"expires": random.choice(("1h", "9h"))}))
    weights, commands, params = zip(
        (4, "add", {"name": name, "public_key": new_key()} | setting),
        (8, "set", {"name": name} | setting),
        (2, "set", {"name": name, "unset": [random.choice(("group", "expires"))]}),
        (2, random.choice(("disable", "enable", "enable", "remove")), {"name": name}),
        (0.5, "rotate", {"name": name, "public_key": new_key()}),
        (5, "access_allow", rule | {"default": random.choice(("any", "none", "group:guests"))}),
        (3, "access_revoke", {"group": group}),
        (0.5, "access_off", {}),
        (1, "defaults", {"client": {"mtu": random.choice((1300, 1400))}}),
        (1, "invite", {"name": f"{group}-tablet", "owner": group}),
        strict=True,
    )
    [number] = random.choices(range(len(weights)), weights)
    with suppress(Conflict, InvalidArgument, NotFound):
        await office.tunnel(commands[number], **params[number])


async def change_somebody(office: Office, random: Random) -> None:
    who = random.choice(("eve", "max"))
    with suppress(NefiaError):
        match random.choice(("sign in", "sign in", "suspend", "resume", "set")):
            case "sign in":
                await (await office.sign_in(who)).add_device(f"pc{random.randrange(9)}")
            case "set":
                await office.ask("person_set", who=who, group=random.choice(GROUPS))
            case verb:
                await office.ask(f"person_{verb}", who=who)


async def import_printer(office: Office) -> None:
    printer = {"name": "printer", "public_key": PRINTER, "allowed_ips": ["10.77.0.2/32"]}
    await office.tunnel("import", peers=[printer | {"preshared_key": key_of("preshared")}])


def digests(office: Office) -> set[int]:
    return {each.machine.tunnels.digest() for each in office.cluster.up.values()}


def of_another_cluster(office: Office, *records: TunnelRecord, ahead_ms: int = 0) -> list:
    _, counters = save(office)[0]
    assert isinstance(counters, Counters)
    counters = evolve(counters, time_ms=counters.time_ms + ahead_ms)
    return [(each.stored.kind, each) for each in (counters, *records)]


@pytest.mark.parametrize("seed", mostly_for_release(range(12), landing=2))
async def test_a_restore_changes_no_record_of_the_vpn(three: Office, seed: int) -> None:
    random = Random(seed)
    snapshots = [save(three)]
    await import_printer(three)
    for fails_over in (False, True, False):
        for _ in range(12):
            await change_something(three, random)
            await change_somebody(three, random)
            snapshots.append(save(three))
        finish = await begin_restore(three, random.choice(snapshots[:-3]))
        await change_something(three, random)
        if fails_over:
            await three.fail_over()
        await trio.sleep(10)  # Each leader adds some records of its own.
        before = digests(three)
        restores = three.cluster.up[three.cluster.leader].machine.replaced

        await finish()
        await finish()  # Its answer may have been lost.

        assert digests(three) == before
        assert len(before) == 1
        assert three.cluster.up[three.cluster.leader].machine.replaced == restores + 1


async def test_invitations_and_sign_ins_outlast_it(office: Office) -> None:
    saved = save(office)
    invited = await office.invite("gina")
    eve = await office.sign_in("eve")

    await restore(office, saved)

    await invited.use()
    await eve.add_device("laptop")
    assert (await office.peer("gina"))["state"] == "active"


async def test_the_snapshot_of_an_older_cluster_ends_nobodys_access(office: Office) -> None:
    """It raises the cluster time by a year."""
    await office.tunnel("add", name="till", public_key=(till := new_key()), expires="30s")
    await office.tunnel("add", name="server", public_key=(server := new_key()))
    await office.ask("person_add", name="Gina")
    await office.ask("person_set", who="Gina", expires="30s")
    invited = await office.invite("tablet", person="Gina")

    await restore(office, of_another_cluster(office, ahead_ms=365 * DAY_MS))

    assert office.cluster.up[office.cluster.leader].machine.time_ms > 365 * DAY_MS
    await invited.use()
    assert (await office.peer("tablet"))["state"] == "active"
    assert {till, server} <= access(office).keys()
    await trio.sleep(30)
    assert (await office.peer("tablet"))["state"] == "expired"
    assert access(office).keys() & {till, server} == {server}


def test_each_time_in_a_record_is_a_duration_or_moves_with_the_cluster_time() -> None:
    durations = {"lifetime_ms", "retention_ms", "reuse_after_ms"}
    for kind in KINDS.values():
        if issubclass(kind, TunnelRecord):
            times = {name for name in kind.__struct_fields__ if name.endswith("_ms")}
            assert times - durations - {"utc_ms"} == set(INSTANTS.get(kind, ())), kind


async def test_a_person_who_is_suspended_here_stays_so_after_a_fill(office: Office) -> None:
    laptops = {"Eve": new_key(), "Max": new_key()}
    records = []
    for number, (name, key) in enumerate(laptops.items()):
        person = Person("local", name, name)
        peer = TunnelPeer("wg0", name.lower(), key, (f"10.77.0.{10 + number}/32",))
        records += [peer, PeerProfile("wg0", key, identity=person.identity), person]
    await office.ask("person_add", name="Eve")
    await office.ask("person_suspend", who="Eve")

    await restore(office, of_another_cluster(office, *records), "fill")

    assert laptops["Max"] in access(office)
    assert laptops["Eve"] not in access(office)
    assert (await office.peer("eve"))["state"] == "disabled"


async def test_a_fill_keeps_the_names_that_a_person_has_had_in_either_cluster(office: Office):
    saved = Person("local", "Eve", "Eve Roe", former_names=("Evi",))
    peer = TunnelPeer("wg0", "eve", new_key(), ("10.77.0.10/32",))
    await office.ask("person_add", name="Eve")

    await restore(office, of_another_cluster(office, peer, saved), "fill")

    eve = (await office.ask("person_show", who="Eve"))["person"]
    assert (eve["name"], eve["former_names"]) == ("Eve", ["Evi", "Eve Roe"])


async def test_a_fill_gives_no_device_more_than_it_had(office: Office) -> None:
    """The new hub has the wide rule of nefia setup, and knows Eve and Max without their limits."""
    laptops = {"Eve": new_key(), "Max": new_key()}
    eve = Person("local", "Eve", "Eve", is_suspended=True)
    records = [eve, Person("local", "Max", "Max", group="guests")]
    for number, (name, key) in enumerate(laptops.items()):
        records.append(TunnelPeer("wg0", name.lower(), key, (f"10.77.0.{10 + number}/32",)))
        records.append(PeerProfile("wg0", key, identity=Identity.local(name)))
        await office.ask("person_add", name=name)
    records.append(TunnelAccess("wg0", rules=(AccessRule("guests", "hub"),)))
    await office.tunnel("access_allow", group="guests", to=["10.1.0.0/16"], default="any")

    await restore(office, of_another_cluster(office, *records), "fill")

    assert laptops["Eve"] not in access(office)
    assert access(office)[laptops["Max"]][0] == {"hub"}


@pytest.mark.release
async def test_a_fill_from_a_younger_cluster_leaves_each_guest_their_time(office: Office) -> None:
    saved = of_another_cluster(office)
    expires_ms = saved[0][1].time_ms + 20_000
    till = TunnelPeer("wg0", "till", new_key(), ("10.77.0.4/32",), expires_ms=expires_ms)
    saved = of_another_cluster(office, till)
    await trio.sleep(30)
    await office.ask("person_add", name="Gina")

    await restore(office, saved, "fill")

    assert till.public_key in access(office)
    await trio.sleep(30)
    assert (await office.peer("till"))["state"] == "expired"


async def test_a_peer_that_is_added_during_a_fill_ends_it(office: Office) -> None:
    foreign = TunnelPeer("wg0", "foreign", new_key(), ("10.77.0.4/32",))
    finish = await begin_restore(office, of_another_cluster(office, foreign), "fill")
    await office.tunnel("add", name="ann", public_key=(key := new_key()))

    with pytest.raises(Conflict):
        await finish()

    assert [*office.tunnels.table.records] == [("wg0", key)]
    assert (await office.ask("snapshot_records"))["has_peers"]


async def test_nothing_can_ask_for_the_restore_that_replaces_the_vpn(office: Office) -> None:
    *parts, end = steps("r", save(office), 1)
    with pytest.raises(InvalidArgument) as refusal:
        await office.ask("snapshot_restore", step=encode_step(parts[0]), old_rights=True)
    assert "nefia snapshot inspect FILE --policy" in refusal.value.hint
    for part in parts:
        await office.ask("snapshot_restore", step=encode_step(part))
    with pytest.raises(InvalidArgument):
        await office.ask("snapshot_restore", step=encode_step(replace(end, vpn=None)))
    assert office.cluster.up[office.cluster.leader].machine.replaced == 0


async def test_the_history_has_what_is_needed_to_make_the_opposite_change(office: Office) -> None:
    await office.ask("person_add", name="Gina")
    await office.ask("person_set", who="Gina", group="guests", device_limit=2)
    await office.ask("person_set", who="Gina", group="office", unset=["device_limit"])
    await office.tunnel("defaults", client={"routes": ["10.1.0.0/16"]}, lifetime="720h")
    await office.tunnel("defaults", client={"routes": ["10.2.0.0/16"]}, unset=["lifetime"])
    await office.tunnel("add", name="till", public_key=new_key(), group="office")
    await office.tunnel("set", name="till", group="guests")

    events = (await office.ask("history", limit=1000))["events"]

    assert {it for each in events for it in each["data"].get("settings", ())} >= {
        "group: office (was guests)",
        "device_limit: none (was 2)",
        "routes: 10.2.0.0/16 (was 10.1.0.0/16)",
        "lifetime: none (was 720h)",
        "group: guests (was office)",
    }
