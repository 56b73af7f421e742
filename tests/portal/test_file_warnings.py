"""Administrators are told about a file that will not work, or no longer does."""

from __future__ import annotations

from tests.portal.web import *  # noqa: F403


async def test_they_are_warned_before_a_file_is_handed_out(web):
    browser = await web.admin()
    for path in ("/add", "/invitations/new"):
        text = (await browser.open(path)).text
        assert "cannot connect from outside" in text
        assert "no route beyond" in text
    invited = await web.office.tunnel("invite", name="a", client={"routes": ["10.9.0.0/24"]})
    private, no_gateway = invited["warnings"]
    assert 'endpoint: "vpn.example.com:51820"' in private
    assert "no gateway" in no_gateway
    await web.office.tunnel("defaults", client={"routes": ["10.9.0.0/24"]})
    assert "no route beyond" not in (await browser.open("/add")).text
