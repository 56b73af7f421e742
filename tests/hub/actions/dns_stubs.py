"""An upstream name server's address, and a hub whose DNS is ready without dnsmasq."""

import pytest

from nefia.hub.actions import dns
from nefia.hub.dns.resolvers import Readiness
from tests.hub.actions.restoring import restore, restore_alone, save, without_kernel  # noqa: F401

OLD = "10.1.0.53"


@pytest.fixture(autouse=True)
def without_dnsmasq(monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_ready(*_) -> Readiness:
        return Readiness(obstacle="", failed_upstreams={})

    monkeypatch.setattr(dns, "readiness", is_ready)
    monkeypatch.setattr(dns, "APPLY_SECONDS", 0)
