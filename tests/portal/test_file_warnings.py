"""Administrators are told about a file that will not work, or no longer does."""

from unittest.mock import patch

import pytest

from nefia.hub import hubs
from tests.hub.actions.office import new_key
from tests.portal.web import *  # noqa: F403


async def test_they_are_warned_before_a_file_is_handed_out(web):
    browser = await web.admin()
    for path in ("/add", "/invitations/new?new=Gina"):
        text = (await browser.open(path)).text
        assert "cannot connect from outside" in text
        assert "no route beyond" in text
    invited = await web.office.tunnel(
        "invite", name="a", owner="a", client={"routes": ["10.9.0.0/24"]}
    )
    private, no_gateway = invited["warnings"]
    assert 'endpoint: "vpn.example.com:51820"' in private
    assert "no gateway" in no_gateway
    await web.office.tunnel("defaults", client={"routes": ["10.9.0.0/24"]})
    assert "no route beyond" not in (await browser.open("/add")).text


async def outdated(office) -> dict[str, list[str]]:
    peers = (await office.tunnel("list", outdated=True))["peers"]
    return {each["name"]: [*each["outdated"]] for each in peers}


@pytest.mark.parametrize(
    ("client", "line"),
    [
        ({"routes": ["10.9.0.0/24"]}, "AllowedIPs"),
        ({"dns": ["10.77.0.1"]}, "DNS"),
        ({"mtu": 1300}, "MTU"),
        ({"keepalive": 0}, "PersistentKeepalive"),
    ],
)
async def test_a_default_outdates_the_files_that_it_changes(web, client, line):
    office = web.office
    await (await office.invite("invited")).use()
    await office.tunnel("add", name="own", public_key=new_key(), client=client)
    with patch.object(hubs.Hubs, "record_files"):  # As by an older version.
        await office.tunnel("import", peers=[{"name": "imported", "public_key": new_key()}])
    await office.tunnel("defaults", client=client)
    await office.tunnel("add", name="later", public_key=new_key())
    assert await outdated(office) == {"invited": [line], "imported": [line]}
    await office.tunnel("defaults", unset=[*client])
    assert await outdated(office) == {"later": [line]}


async def test_a_file_is_outdated_until_it_is_replaced_or_corrected(web, monkeypatch):
    office, browser = web.office, await web.admin()
    await office.tunnel("add", name="a", public_key=new_key())
    await office.tunnel("import", peers=[{"name": "b", "public_key": new_key()}])
    monkeypatch.setattr(hubs, "_endpoint_of", lambda *_: "vpn.example.com:51820")
    await office.tunnel("set", name="a", allowed_ips=["10.77.0.20"])
    await office.tunnel("set", name="b", group="sales")
    assert await outdated(office) == {"a": ["Address", "Endpoint"], "b": ["Endpoint"]}
    assert "Address, Endpoint" in (await browser.open("/device?name=a")).text
    listed = await browser.open("/?show=outdated")
    assert len(listed.rows) == listed.text.count("Outdated file") == 2

    await office.tunnel("rotate", name="a", public_key=new_key())
    assert (await office.tunnel("set", name="b", file_updated=True))["changed"]
    assert await outdated(office) == {}
    await office.tunnel("defaults", client={"mtu": 1300})
    assert await outdated(office) == {"a": ["MTU"], "b": ["MTU"]}
