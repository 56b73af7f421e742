"""An import of wg-easy's data, as it is planned and as the cluster takes it."""

import msgspec
import pytest
import trio

from nefia.api.hub.access import AccessRules, Rule
from nefia.api.hub.access_policy import Policy
from nefia.api.hub.tunnels import PeerPage
from nefia.base.errors import Conflict, NefiaError
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub import wg_easy
from nefia.hub.wg_easy.plan import plan_import
from tests.hub.wg_easy.data import DAY, HUB_KEY, Client, company, write_14, write_15

pytestmark = pytest.mark.slow

NOW = 1_790_000_000
EVERYTHING = ["0.0.0.0/0", "::/0"]


async def planned(office, file, access=None, key=HUB_KEY, variables=()):
    office.files["wg0"] = parse_tunnel_file(f"[Interface]\nPrivateKey={key}\nAddress=10.8.0.1/24")
    page = msgspec.convert(await office.tunnel("list", removed=True, limit=1000), PeerPage)
    access = access or msgspec.convert(await office.tunnel("access"), AccessRules)
    return plan_import(wg_easy.read(file, variables=variables), page, access, NOW)


async def send(office, plan):
    return await office.tunnel("import", peers=msgspec.to_builtins(plan.peers))


async def admitted(office):
    peers = (await office.tunnel("list", state="active", limit=1000))["peers"]
    return {each["public_key"] for each in peers}


@pytest.mark.parametrize("write", [write_14, write_15])
async def test_restrictions_and_addresses_are_kept(office, tmp_path, write):
    file = write(tmp_path, clients := company(NOW))
    assert (await send(office, await planned(office, file)))["imported"] == 150
    assert await admitted(office) == {it.public_key for it in clients if it.is_admitted(NOW)}
    assert (await office.peer("Laptop-4"))["expires_at"][:19] == clients[2].expiry[:19]
    assert (await office.peer("Jürgens-iPhone-5"))["has_preshared_key"]
    new = await office.tunnel("add", name="new", public_key=Client(0).public_key)
    assert [*new["peer"]["allowed_ips"]] == ["10.8.0.152/32"]
    assert not (
        await planned(office, file, AccessRules("wg0", "none", 0, [], Policy("none")))
    ).peers


async def test_no_state_on_the_way_admits_a_barred_client(three, tmp_path, nursery):
    barred = [Client(2, enabled=False), Client(3, expires=NOW - DAY)]
    plan = await planned(three, write_14(tmp_path, [*barred, Client(4)]))

    async def interrupted():
        with pytest.raises(NefiaError):
            await send(three, plan)

    nursery.start_soon(interrupted)
    while not any(three.tunnels.knows(it.public_key) for it in barred):  # noqa: ASYNC110
        await trio.sleep(0.0001)
    assert {*three.tunnels.disabled.records} == {it.public_key for it in barred}
    await three.fail_over()
    await send(three, plan)
    assert await admitted(three) == {Client(4).public_key}


async def test_a_hub_keeps_its_key(office, tmp_path):
    with pytest.raises(Conflict, match="another key"):
        await planned(office, write_14(tmp_path, []), key=Client(0).private_key)


async def test_what_an_earlier_import_has_lost_is_named(office, tmp_path):
    client = Client(2, expires=NOW + DAY, limits=["10.1.0.1"])
    await office.tunnel("add", name="old", public_key=client.public_key)
    file = write_15(tmp_path, [client])
    with pytest.raises(Conflict, match="would cut off old"):
        await planned(office, file)
    note = (await planned(office, file, AccessRules("wg0", "none", 1, [], Policy("none")))).notes[
        -1
    ]
    assert note.endswith(f"ends it at {client.expiry[:19]}Z, and wg-easy limits it to 10.1.0.1/32.")


async def test_unrestricted_clients_stay_so_and_too_many_rules_disable(office, tmp_path):
    clients = [Client(2, limits=EVERYTHING)]
    clients += [Client(n, limits=[f"10.1.{n}.{i}:1" for i in range(100)]) for n in range(3, 8)]
    file = write_15(tmp_path, clients)
    plan = await planned(office, file, AccessRules("wg0", "any", 0, [], Policy("any")))
    assert not plan.peers[0].group
    assert "added later reaches everything" in plan.notes[-1]
    assert not any(each.disabled for each in plan.peers)

    plan = await planned(office, file, AccessRules("wg0", "none", 0, [], Policy("none")))
    assert plan.groups[plan.peers[0].group] == (Rule("any"),)
    assert [each.disabled for each in plan.peers] == [False] * 5 + [True]
    assert plan.groups[plan.peers[5].group] == ()


async def test_a_first_rule_cuts_off_no_present_group(office, tmp_path):
    await office.tunnel("add", name="old", public_key=Client(0).public_key, group="staff")
    access = msgspec.convert(await office.tunnel("access"), AccessRules)
    with pytest.raises(Conflict, match="would cut off the groups staff"):
        await planned(office, write_15(tmp_path, [Client(2)]), access)


@pytest.mark.parametrize("limits", [EVERYTHING, ["10.1.0.1"]])
async def test_a_firewall_leaves_no_later_device_unrestricted(office, tmp_path, limits):
    plan = await planned(office, write_15(tmp_path, [Client(2, limits=limits)]))
    assert plan.default == "none"
    assert plan.groups[plan.peers[0].group]


async def test_a_new_hub_keeps_the_clients_to_their_routes(office, tmp_path):
    file = write_14(tmp_path, [Client(2)])
    plan = await planned(office, file, variables=["WG_ALLOWED_IPS=10.1.0.0/24"])
    assert plan.default == "group:staff"
    assert plan.groups == {"staff": (Rule("10.1.0.0/24"), Rule("10.8.0.0/24"))}
    assert not plan.peers[0].group


async def test_without_a_firewall_and_routes_no_rule_is_made(office, tmp_path):
    plan = await planned(office, write_14(tmp_path, [Client(2)]))
    assert (plan.default, plan.groups) == ("", {})
