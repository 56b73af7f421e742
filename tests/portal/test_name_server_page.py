"""An administrator changes the name server, and is led to the files that this has outdated."""

import pytest

from nefia.state.commands import SetTunnelDns
from nefia.state.records import TunnelDns
from tests.portal.visits import (
    _without_nftables,  # noqa: F401
    add,
)
from tests.portal.web import *  # noqa: F403


async def dns_of(web):
    return (await web.office.tunnel("list"))["hub"]["defaults"]["client"]["dns"]


async def test_a_new_name_server_leads_to_the_outdated_files(web):
    admin = await web.admin()
    await add(web, "laptop")
    form = await admin.follow(await admin.open("/access"), "Name servers")
    page = await admin.press(form, "Save", dns="10.77.0.1, office.example.com")
    assert page.rows == ["laptop"]
    assert await dns_of(web) == ["10.77.0.1", "office.example.com"]
    assert (await web.office.history())[-1][1].startswith("desk (portal")

    form = await admin.open("/name-servers")
    assert form.one(id="dns").attrs["value"] == "10.77.0.1, office.example.com"
    assert "No device has an outdated file" in (await admin.press(form, "Save", dns="")).text
    assert await dns_of(web) is None


async def test_with_the_hubs_dns_a_device_shows_its_name_and_the_form_points_to_it(web):
    admin = await web.admin()
    await add(web, "Anna.PC")
    dns = TunnelDns("wg0", "10.77.0.1", "vpn.internal", ("10.1.0.53",))
    cluster = web.office.cluster
    await cluster.up[cluster.leader].node.replica.change(SetTunnelDns("wg0", dns))

    device = await admin.follow(await admin.open("/"), "Anna.PC")
    assert "anna-pc.vpn.internal" in device.text
    assert "keep 10.77.0.1 as the only name server" in (await admin.open("/name-servers")).text


async def test_a_mistake_shows_the_form_again_and_changes_nothing(web):
    admin = await web.admin()
    form = await admin.open("/name-servers")
    for typed in ("10.1.0.53:53", "$(reboot)", "10.1.0.300", "10.1.0.1 " * 40):
        page = await admin.press(form, "Save", dns=typed)
        assert (page.status, page.one(id="dns").attrs["value"]) == (422, typed.strip())
    assert await dns_of(web) is None


async def test_a_name_server_that_the_rules_drop_is_named_before_any_file_is_made(web):
    admin = await web.admin()
    await add(web, "laptop")
    await web.office.tunnel("access_default", default="none")
    await web.office.tunnel("access_allow", group="office", to=["10.1.0.0/24"])
    await web.office.tunnel("set", name="laptop", group="office")
    page = await admin.press(await admin.open("/name-servers"), "Save", dns="10.2.0.53")
    assert "nefia tunnel access allow" in page.text
    assert page.one(id="dns").attrs["value"] == "10.2.0.53"


@pytest.mark.parametrize("action", ["disable", "remove"])
async def test_taking_away_the_device_that_is_the_upstream_warns(web, action):
    admin = await web.admin()
    await add(web, "resolver")
    address = (await web.office.peer("resolver"))["allowed_ips"][0].removesuffix("/32")
    dns = TunnelDns("wg0", "10.77.0.1", "vpn.internal", (address,))
    cluster = web.office.cluster
    await cluster.up[cluster.leader].node.replica.change(SetTunnelDns("wg0", dns))

    if action == "disable":
        page = await admin.press(await admin.open("/"), "Disable resolver")
    else:
        page = await admin.press(await admin.open("/device/remove?name=resolver"), "Remove device")

    assert f"resolver was {action}d." in page.text
    assert f"{address} through resolver. Devices no longer resolve names outside" in page.text
