"""A new hub keeps its devices to what their files route to. An existing hub keeps its rules."""

import pytest

from nefia.config.tunnel.wg_quick import parse_tunnel_file
from tests.hub.actions.office import WG0, new_key
from tests.hub.actions.restoring import without_kernel  # noqa: F401

pytestmark = pytest.mark.slow

OFFICE = "10.99.0.0/24"
TUNNEL = "10.77.0.0/27"


@pytest.fixture
def hub(office):
    """A tunnel whose file has no peer, as `nefia tunnel init` writes it."""
    office.files["wg0"] = parse_tunnel_file(WG0.partition("[Peer]")[0])
    return office


async def add(hub, name="laptop", **client):
    settings = {"client": client} if client else {}
    return await hub.tunnel("add", name=name, public_key=new_key(), **settings)


async def rules_of(hub) -> set[tuple[str, str]] | None:
    """Return what the devices without a group may reach, or None without rules."""
    shown = await hub.tunnel("access")
    if shown["default"] is None:
        return None
    assert shown["default"] == "group:staff"
    return {(each["to"], each.get("ports", "")) for each in shown["policy"]["rules"]}


async def test_setup_and_the_import_learn_from_the_leader_whether_a_hub_is_new(hub):
    assert (await hub.tunnel("access"))["is_new_hub"]
    await hub.tunnel("access_off")
    assert not (await hub.tunnel("access"))["is_new_hub"]


async def by_invitation(hub):
    await (await hub.invite("laptop")).use()


async def by_sign_in(hub):
    await (await hub.sign_in("bob")).add_device("laptop")


@pytest.mark.parametrize("door", [add, by_invitation, by_sign_in])
async def test_the_first_device_brings_the_rule(hub, door):
    await hub.tunnel("defaults", client={"routes": [OFFICE]})
    await door(hub)
    assert await rules_of(hub) == {(TUNNEL, ""), (OFFICE, "")}


async def test_without_usual_routes_those_of_the_first_file_count(hub):
    added = await add(hub, routes=[OFFICE], dns=["10.5.0.53", "example.com"])
    name_server = {("10.5.0.53/32", "53/udp"), ("10.5.0.53/32", "53/tcp")}
    assert await rules_of(hub) == {(TUNNEL, ""), (OFFICE, ""), *name_server}
    assert OFFICE in [each["to"] for each in added["may_reach"]]


async def test_a_first_device_with_a_full_tunnel_does_not_widen_the_usual_routes(hub):
    await hub.tunnel("defaults", client={"routes": [OFFICE]})
    await add(hub, routes=["0.0.0.0/0", "::/0"])
    assert await rules_of(hub) == {(TUNNEL, ""), (OFFICE, "")}


async def test_a_hub_for_full_tunnels_needs_no_rule(hub):
    await add(hub, routes=["0.0.0.0/0", "::/0"])
    await add(hub, "phone", routes=[OFFICE])
    assert await rules_of(hub) is None


async def test_a_hub_with_peers_keeps_its_rules(office):
    await add(office, routes=[OFFICE])
    assert await rules_of(office) is None


async def test_rules_that_were_switched_off_stay_off(hub):
    await hub.tunnel("access_off")
    await add(hub, routes=[OFFICE])
    assert await rules_of(hub) is None


async def test_a_policy_file_replaces_the_first_rule_without_a_flag(hub):
    await add(hub, routes=[OFFICE])
    applied = await hub.tunnel("access_apply", policy={"default": "none"})
    assert applied["changed"]


async def test_an_exception_for_a_named_network_is_not_undone_by_the_first_rule(hub):
    await add(hub, routes=[OFFICE])
    await hub.tunnel("access_name", name="office", networks=[OFFICE])
    await hub.tunnel("access_allow", group="staff", to=["office"], excluded=["10.99.0.20"])
    assert (await hub.tunnel("access_who", to="10.99.0.20"))["devices"] == []


@pytest.mark.parametrize(
    ("is_gateway", "usual", "own", "is_named"),
    [
        (True, {}, {}, True),
        (True, {}, {"dns": ["10.5.0.53"]}, True),
        (True, {}, {"routes": [OFFICE]}, False),
        (True, {}, {"routes": ["0.0.0.0/0", "::/0"]}, False),
        (True, {"routes": []}, {}, False),
        (False, {}, {}, False),
    ],
)
async def test_a_peer_of_a_gateway_that_opens_nothing_is_told_of_the_missing_rule(
    hub, is_gateway, usual, own, is_named
):
    hub.is_gateway = is_gateway
    if usual:
        await hub.tunnel("defaults", client=usual)

    warnings = " ".join((await add(hub, **own)).get("warnings", ()))
    assert ("nefia tunnel access allow staff NETWORK" in warnings) == is_named

    await hub.tunnel("access_allow", group="staff", to=[OFFICE], default="group:staff")
    assert "warnings" not in await add(hub, "phone")


@pytest.mark.parametrize(
    ("routes", "target"), [(["10.5.0.0/24"], "10.5.0.0/24"), (["0.0.0.0/0", "::/0"], "internet")]
)
async def test_a_route_that_no_rule_opens_is_named(hub, routes, target):
    await add(hub, routes=[OFFICE])

    invited = await hub.tunnel("invite", name="tablet", owner="tablet", client={"routes": routes})
    await add(hub, "phone", routes=routes)
    own = await hub.tunnel("name_server_check")
    await hub.tunnel("defaults", client={"routes": routes})
    usual = await hub.tunnel("name_server_check")

    closed = f"No rule opens {target} to devices without a group, but it is a route of"
    assert f"{closed} tablet." in invited["warnings"]
    assert own["routes"] == [f"{closed} phone."]
    assert usual["routes"] == [f"The devices' files have a route to {target}, which no rule opens."]
