"""Status names the devices that get the default although the portal maps claims to groups."""

import pytest
from attrs import evolve

from nefia.state.commands import AddGrant, AddPeerByGrant, AddTunnelPeerV4, AllowAccess
from nefia.state.records import Grant, GrantKind, Identity
from tests.hub.access.fake_tables import Hub
from tests.hub.actions.office import ISSUER, OPENID, PORTAL
from tests.hub.fake_tunnel import inner, simulated
from tests.state.peers import key

__all__ = ["inner"]

BOB = Grant("0" * 64, GrantKind.SIGN_IN, "wg0", "Bob", identity=Identity(ISSUER, "bob"))


@simulated
@pytest.mark.parametrize(
    ("group", "default", "groups", "is_named"),
    [
        ("", "any", OPENID.groups, True),
        ("", "none", OPENID.groups, False),
        ("", "any", (), False),
        ("unmatched", "any", OPENID.groups, False),
    ],
)
async def test_who_is_named(inner, monkeypatch, group, default, groups, is_named):
    hub = Hub(inner, monkeypatch)
    hub.store.services = (evolve(PORTAL, openid=evolve(OPENID, groups=groups)),)
    phone = AddTunnelPeerV4("wg0", "phone", key("P"), ("10.77.0.20/32",), owner="Bob", group=group)
    hub.store.driver.do(AllowAccess("wg0", default=default))
    hub.store.driver.do(AddGrant(BOB, 60_000))
    hub.store.driver.do(AddPeerByGrant(BOB.hash, phone, device_limit=1))
    async with hub.running():
        await hub.start()
        found = [it for it in hub.tunnel.status().remarks if it.code.startswith("access_")]
    named = [(it.code, it.level, list(it.data["first"])) for it in found]
    assert named == [("access_group_missing", "fault", ["phone"])] * is_named
