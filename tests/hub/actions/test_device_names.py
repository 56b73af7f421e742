"""nefia reads no meaning from a device's name."""

from random import Random

import pytest
import trio

from nefia.base.errors import NefiaError
from tests.hub.actions.office import Office, new_key
from tests.hub.actions.restoring import access
from tests.node.cluster import Cluster
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

PEOPLE = ("Ann York", "Tim", "Fred Lang")
TELLING = ("york-router", "Tim", "tims-phone", "flang", "ann-york-laptop", "freds-tablet")


async def test_a_router_that_shares_a_word_with_a_leaver_is_enabled_and_renewed(office):
    await office.ask("person_add", name="Ann York")
    await office.tunnel("add", name="york-router", public_key=(key := new_key()), expires="1s")
    assert not (await office.ask("person_remove", who="Ann York"))["left_open"]
    await office.tunnel("disable", name="york-router")
    await trio.sleep(2)

    await office.tunnel("rename", name="york-router", new_name="york-gateway")
    await office.tunnel("set", name="york-gateway", expires="7d")
    await office.tunnel("enable", name="york-gateway")

    assert key in access(office)


async def test_a_tablet_blocks_the_deletion_of_nobody_with_that_first_name(office):
    await (await office.invite("anns-tablet", owner="A visitor")).use()
    await office.tunnel("add", name="ann", public_key=new_key())
    await office.ask("person_add", name="Ann Roe")

    assert not (await office.ask("person_remove", who="Ann Roe"))["left_open"]
    assert (await office.ask("person_delete", who="Ann Roe"))["person"]["state"] == "deleted"


async def step(office: Office, random: Random, names: list[str], key: str) -> None:
    who = random.choice(PEOPLE)
    name = random.choice(names)
    verbs = ("add", "add", "invite", "assign", "assign_many", "disable", "enable", "expire")
    match random.choice((*verbs, "renew", "suspend", "resume", "remove", "delete", "limit")):
        case "add":
            whose = random.choice(({}, {}, {"owner": who}))
            await office.tunnel("add", name=name, public_key=key, **whose)
        case "invite":
            await (await office.invite(name, owner=who)).use(key)
        case "assign":
            choice = random.choice(({}, {"keep_key": True}))
            await office.ask("person_assign", service="wg0", name=name, who=who, **choice)
        case "assign_many":
            rows = [{"device": name, "person": who}]
            await office.ask("person_assign_many", service="wg0", assignments=rows)
        case "disable" | "enable" as verb:
            await office.tunnel(verb, name=name)
        case "expire":
            await office.tunnel("set", name=name, expires="1s")
            await trio.sleep(2)
        case "renew":
            await office.tunnel("set", name=name, expires="9h")
        case "limit":
            assert not (await office.ask("person_set", who=who, group="guests"))["left_open"]
        case verb:
            assert not (await office.ask(f"person_{verb}", who=who))["left_open"]


async def outcomes(office: Office, seed: int, names: list[str]) -> list:
    """Return each step's refusal, and the steps whose keys work after it."""
    random = Random(seed)
    keys = [new_key() for _ in range(70)]
    found = []
    for key in keys:
        refusal = None
        try:
            await step(office, random, names, key)
        except NefiaError as error:
            refusal = error.code, error.details.get("reason")
        found.append((refusal, [at for at, each in enumerate(keys) if each in access(office)]))
    return found


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(8), landing=1))
async def test_other_names_for_all_devices_change_no_outcome(office, nursery, seed):
    telling = Random(seed).sample(TELLING, len(TELLING))
    plain = [f"pc-{number}" for number in range(len(TELLING))]

    with_telling_names = await outcomes(office, seed, telling)
    office.cluster.crash("n1")
    office.cluster = Cluster(nursery)
    await office.cluster.form("n1")

    assert with_telling_names == await outcomes(office, seed, plain)
    assert any(working for _, working in with_telling_names)
