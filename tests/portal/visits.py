"""What people and their devices do in tests of the portal."""

from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import pytest

from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.state.records import PeerSighting
from tests.hub.actions.office import new_key


async def hear(office, public_key, endpoint, handshake):
    """Let the leader's hub find this handshake."""
    leader = office.cluster.up[await office.cluster.new_leader()]
    store = office.tunnels_of(leader.node)["wg0"].store
    await store.record([PeerSighting("wg0", public_key, endpoint, handshake)])


@pytest.fixture(autouse=True)
def _without_nftables(monkeypatch):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())


async def person_page(admin, name):
    return await admin.follow(await admin.open("/people"), name)


async def end_all_access(admin, page):
    return await admin.press(await admin.follow(page, "End all access"), "End all access")


ODD = '"><script>x</script>{{7*7}} & Co'


def in_days(days: int) -> str:
    return f"{datetime.now(UTC) + timedelta(days):%Y-%m-%d}"


async def add(web, name: str = "tablet", owner: str = "", **params) -> str:
    """Add a machine. `owner` is only its label."""
    await web.office.tunnel("add", name=name, public_key=(key := new_key()), **params)
    if owner:
        await web.office.label(name, owner)
    return key


async def use(web, page_or_url):
    url = page_or_url if isinstance(page_or_url, str) else page_or_url.one(id="link").text
    guest = web.browser()
    return await guest.press(await guest.open(url), "Set up this device")


async def invite(admin, search, **typed):
    return await admin.press(await admin.open(f"/invitations/new?{search}"), "Create link", **typed)
