"""An expectation is stored only if it holds. Otherwise it would excuse its own violation."""

from unittest.mock import AsyncMock

import pytest

from nefia.base.errors import Conflict
from nefia.hub.actions.rule_admin import RuleAdmin

RULES = {"default": "none", "rules": [{"group": "staff", "to": "10.99.0.0/24", "ports": "443/tcp"}]}
HOLDS = {"group": "staff", "to": "10.99.0.20", "ports": "22/tcp", "reaches": False}
BROKEN = {
    "reaches too much": {"group": "staff", "to": "10.99.0.20", "reaches": False},
    "lacks an address": {"group": "staff", "to": "10.98.0.20", "reaches": True},
    "lacks a port": HOLDS | {"reaches": True},
    "has another port": HOLDS | {"ports": "443/tcp"},
}


@pytest.fixture(autouse=True)
def _without_nftables(monkeypatch):
    monkeypatch.setattr(RuleAdmin, "_require_ready", AsyncMock())


async def test_an_expectation_that_is_already_broken_is_refused(office):
    async def refuse_each(*others):
        before = await office.tunnel("access")
        for broken in BROKEN.values():
            policy = RULES | {"expectations": [*others, broken]}
            for dry_run in (True, False):
                with pytest.raises(Conflict, match="would break the expectation"):
                    await office.tunnel("access_apply", policy=policy, dry_run=dry_run)
        assert (await office.tunnel("access"))["policy"] == before["policy"]

    await refuse_each()  # With the first rules.
    await office.tunnel("access_apply", policy=RULES | {"expectations": [HOLDS]})
    await refuse_each()  # In the place of one that holds.
    await refuse_each(HOLDS)
