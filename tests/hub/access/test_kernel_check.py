"""A node whose kernel cannot close the members' ports to a tunnel is not eligible."""

import errno
from pathlib import Path
from types import SimpleNamespace

import pytest

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import WireguardConfig
from nefia.hub.access import tables
from nefia.hub.access.kernel_check import KernelCheck

pytestmark = pytest.mark.trio


@pytest.fixture(autouse=True)
def as_root(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)


def check_of(enforcer):
    check = KernelCheck(SimpleNamespace(of=lambda _: enforcer), TrioNodeClock())
    [condition] = check.conditions([WireguardConfig(name="wg0", config=Path("wg0.conf"))])
    return condition


async def test_a_standby_fails_until_its_kernel_takes_the_table(monkeypatch):
    errors = [OSError(errno.EOPNOTSUPP, "Operation not supported")]

    def probe(*_, **__):
        if errors:
            raise errors.pop()

    monkeypatch.setattr(tables, "probe", probe)
    condition = check_of(SimpleNamespace(why_ports_open=""))
    assert "Operation not supported" in await condition.ask()
    assert await condition.ask() == ""


async def test_a_leader_fails_while_its_tunnel_lacks_the_table(monkeypatch):
    monkeypatch.setattr(tables, "probe", lambda *_, **__: None)
    condition = check_of(SimpleNamespace(why_ports_open="No space left on device"))
    assert "No space left on device" in await condition.ask()
