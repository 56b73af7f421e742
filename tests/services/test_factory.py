"""Tunnels that are up on a standby are reported."""

import sys
from pathlib import Path

import pytest
import trio

from nefia.config import ServiceConfig
from nefia.config.schema.services import AddressConfig, CommandConfig, WireguardConfig
from nefia.guard.kinds.link_owner import MARK
from nefia.services.factory import strays
from nefia.services.guarded.external_service import TunnelLink
from tests.lab.hosts import Host, needs_hosts

pytestmark = pytest.mark.realtime

FOUND = """
import trio
from pathlib import Path
from nefia.config.schema.services import WireguardConfig
from nefia.services.factory import strays
print(*trio.run(strays, [
    WireguardConfig(name="tunnel", config=Path("/etc/wireguard/wg0.conf")),
]), sep="\\n")
"""


def test_nothing_is_up_here() -> None:
    services: list[ServiceConfig] = [
        WireguardConfig(name="tunnel", config=Path("/etc/wireguard/no-such-link.conf")),
        AddressConfig(name="floating", address="192.0.2.10/24", interface="lo"),
        CommandConfig(name="app", run=("true",)),
    ]
    assert trio.run(strays, services) == []


def test_a_tunnel_whose_link_is_gone_has_failed() -> None:
    def failure(interface: str) -> str:
        config = WireguardConfig(name="tunnel", config=Path(f"/etc/wireguard/{interface}.conf"))
        return TunnelLink(config, None)._polled_failure()

    assert failure("no-such-link") == "something else has deleted its interface"
    assert failure("lo") == ""


@needs_hosts
def test_a_tunnel_that_is_up_is_named_with_the_remedy() -> None:
    with Host() as host:
        host.run("ip", "link", "add", "wg0", "type", "bridge")
        host.run("ip", "link", "set", "wg0", "alias", MARK)
        tunnel = host.run(sys.executable, "-c", FOUND)
        assert tunnel.startswith("wg0 is up on this node, which does not lead")
        host.run(*tunnel.partition(", run ")[2].split())
        assert host.run(sys.executable, "-c", FOUND) == "\n"


@needs_hosts
def test_the_hosts_own_link_with_the_tunnels_name_is_no_stray() -> None:
    with Host() as host:
        host.run("ip", "link", "add", "wg0", "type", "bridge")
        assert host.run(sys.executable, "-c", FOUND) == "\n"
