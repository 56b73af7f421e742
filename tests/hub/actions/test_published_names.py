"""A name in the hub's DNS follows the access policy, or is compared with it."""

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, InvalidArgument, NotFound, Permission
from nefia.hub.access.published_names import namesakes
from nefia.state.records import AccessPolicy, NamedAddresses, NamedNetworks, TunnelDns
from tests.hub.actions.dns_stubs import OLD, without_dnsmasq  # noqa: F401
from tests.hub.actions.office import PORTAL, Office, new_key
from tests.hub.actions.payroll_policy import POLICY
from tests.hub.actions.restoring import restore, save, without_kernel  # noqa: F401

NAME = "payroll.vpn.internal"


async def publish(office: Office, policy: dict = POLICY) -> None:
    await office.tunnel("access_apply", policy=policy)
    await office.tunnel("dns_on", upstreams=[OLD])
    await office.tunnel("dns_name", name="payroll", follows="payroll")


async def in_dns(office: Office) -> dict:
    return (await office.tunnel("dns"))["dns"]["names"]


def about_names(warnings: list[str]) -> list[str]:
    return [each for each in warnings if NAME in each]


@pytest.mark.parametrize("policy", [POLICY, {"default": "unrestricted", "names": POLICY["names"]}])
async def test_a_published_name_follows_the_policy(office, policy):
    await publish(office, policy)
    await office.tunnel("dns_name", name="pay.example.com", follows="payroll")
    moved = await office.tunnel("access_name", name="payroll", networks=["10.99.0.21", "fd01::21"])

    addresses = ["10.99.0.21", "fd01::21"]
    assert await in_dns(office) == {NAME: addresses, "pay.example.com": addresses}
    assert f"in DNS, {NAME} follows to 10.99.0.21, fd01::21" in moved["effect"]["edits"]
    with pytest.raises(Conflict, match="taken"):
        await office.tunnel("add", name="Payroll", public_key=new_key())


async def test_what_dns_could_not_follow_is_refused(office):
    await publish(office, {"default": "none", "names": POLICY["names"]})
    five = [f"10.99.0.{number}" for number in range(20, 25)]
    for command, asked, error, cause in (
        ("access_unname", {"name": "payroll"}, Conflict, "no name payroll"),
        ("access_off", {}, Conflict, "no name payroll"),
        ("access_apply", {"policy": {"default": "none"}}, Conflict, "no name payroll"),
        ("access_name", {"name": "payroll", "networks": five}, Conflict, "may have 4"),
        ("access_name", {"name": "payroll", "networks": ["10.9.0.0/31"]}, Conflict, "one server"),
        ("access_name", {"name": "payroll", "networks": ["fe80::1"]}, Conflict, "one server"),
        ("dns_name", {"name": "office", "follows": "office"}, Conflict, "one server"),
        ("dns_name", {"name": "payroll", "follows": "payrol"}, NotFound, "no name payrol"),
        ("dns_name", {"name": "printer", "follows": "payroll"}, Conflict, "name of a device"),
        ("dns_name", {"name": "a", "follows": "a", "addresses": [OLD]}, InvalidArgument, "both"),
    ):
        with pytest.raises(error, match=cause):
            await office.tunnel(command, **asked)
    assert await in_dns(office) == {NAME: ["10.99.0.20"]}
    await office.tunnel("dns_name", name="payroll")
    assert (await office.tunnel("access_unname", name="payroll"))["changed"]


async def test_the_portal_cannot_change_a_published_name(office):
    office.portal = evolve(PORTAL, edit_access=True)
    await publish(office, {"default": "none", "names": POLICY["names"]})
    thief = await office.admin()
    for networks in (["10.6.6.6"], ["10.99.0.20", "10.6.6.6"], []):
        with pytest.raises(Permission, match="cannot change DNS"):
            await thief("change_access", edit={"names": {"payroll": networks}})


async def test_two_meanings_of_one_name_are_told_until_one_follows_the_other(office):
    await publish(office)
    same = await office.tunnel("dns_name", name="payroll", addresses=["10.99.0.20"])
    assert not about_names(same["hub"]["warnings"])

    moved = await office.tunnel("dns_name", name="payroll", addresses=["10.99.0.21"])
    [warning] = about_names(moved["hub"]["warnings"])
    assert f"{NAME} is 10.99.0.21, but in the access rules payroll is 10.99.0.20" in warning
    assert warning in (await office.tunnel("access"))["warnings"]
    by_policy = await office.tunnel("access_who", to="payroll")
    assert by_policy["kept_out"] == ["staff", None]
    assert about_names(by_policy["warnings"])
    by_dns = await office.tunnel("access_who", to="Payroll.vpn.internal.")
    assert by_dns["target"] == f"{NAME} at 10.99.0.21"
    assert by_dns["kept_out"] == [None]

    further = await office.tunnel("access_name", name="payroll", networks=["10.99.0.22"])
    assert about_names(further["effect"]["warnings"])
    published = await office.tunnel("dns_name", name="payroll", follows="payroll")
    assert not about_names(published["hub"]["warnings"])


async def test_who_knows_the_names_of_the_hub_and_its_devices(office):
    await publish(office)
    for name, address in (("printer", "10.77.0.2"), ("hub.vpn.internal", "10.77.0.1")):
        assert (await office.tunnel("access_who", to=name))["target"].endswith(f" at {address}")
    with pytest.raises(NotFound, match="neither"):
        await office.tunnel("access_who", to="www.example.com")
    with pytest.raises(InvalidArgument):
        await office.tunnel("access_who", to="10.99.0.300")


@pytest.mark.slow
async def test_a_fill_that_leaves_nothing_to_follow_warns_and_blocks_no_change(three):
    office = three
    await publish(office, {"default": "none", "names": POLICY["names"]})
    saved = save(office)
    await office.tunnel("dns_off")
    await office.tunnel("access_unname", name="payroll")

    await restore(office, saved, "fill")

    assert await in_dns(office) == {NAME: []}
    allowed = await office.tunnel("access_allow", group="staff", to=["office"])
    assert "has no address" in about_names(allowed["effect"]["warnings"])[0]
    await office.tunnel("access_name", name="payroll", networks=["10.99.0.21"])
    assert await in_dns(office) == {NAME: ["10.99.0.21"]}


@pytest.mark.parametrize("in_rules", ["payroll", "Payroll"])
def test_a_namesake_is_compared_in_lower_case(in_rules):
    policy = AccessPolicy(names=(NamedNetworks(in_rules, ("10.99.0.20/32",)),))

    def differing(address: str) -> list[tuple[str, str]]:
        servers = (NamedAddresses("payroll", (address,)),)
        dns = TunnelDns("wg0", "10.77.0.1", "vpn.internal", (OLD,), servers=servers)
        return [(each.name, each.dns_name) for each in namesakes(dns, policy)]

    assert differing("10.99.0.21") == [(in_rules, NAME)]
    assert differing("10.99.0.20") == []
