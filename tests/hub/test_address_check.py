"""When a standby tries the tunnel's IP versions, on a made-up machine.

tests/lab/test_unfit_standby.py asks a real kernel.
"""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.cli.hub import upgrade_notes
from nefia.config.schema.services import AddressConfig, WireguardConfig
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub import address_check
from nefia.hub.address_check import TRIAL_SECONDS, AddressCheck
from nefia.linux import ip_versions
from tests.node.simulated import at_once

TUNNEL = WireguardConfig(name="wg0", config=Path("wg0.conf"))
IPV4_ONLY = "[Interface]\nAddress = 10.77.0.1/24\n"
DUAL_STACK = "[Interface]\nAddress = 10.77.0.1/24, fd77::1/64\n"
SYSCTL = "net.ipv6.conf.default.disable_ipv6"


class Machine:
    def __init__(self, settings: Path) -> None:
        self._settings = settings
        self.trials = 0
        self.tunnel = SimpleNamespace(is_up=False, last_file=parse_tunnel_file(DUAL_STACK))
        self._check = AddressCheck(None, TrioNodeClock())
        self.set_ipv6("default", is_on=True)

    def set_ipv6(self, link: str, *, is_on: bool) -> None:
        (self._settings / link).mkdir(exist_ok=True)
        (self._settings / link / "disable_ipv6").write_text("0\n" if is_on else "1\n")

    def try_address(self, version: int) -> str:
        self.trials += 1
        return "Permission denied" if version == 6 and ip_versions.why_no_ipv6("default") else ""

    async def why_unfit(self, *more) -> str:
        [condition] = self._check.conditions([TUNNEL, *more])
        return await condition.ask()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(ip_versions, "IPV6_SETTINGS", tmp_path)
    monkeypatch.setattr(ip_versions, "_refusal_on_scratch_link", machine.try_address)
    monkeypatch.setattr(address_check, "tunnels_of", lambda _: {"wg0": machine.tunnel})
    return machine


async def test_a_standby_is_unfit_while_new_links_get_no_ipv6(machine):
    assert await machine.why_unfit() == ""
    machine.set_ipv6("default", is_on=False)
    assert SYSCTL in await machine.why_unfit()
    machine.set_ipv6("default", is_on=True)
    assert await machine.why_unfit() == ""


async def test_a_tunnel_needs_only_the_ip_versions_of_its_link(machine):
    machine.set_ipv6("default", is_on=False)
    machine.tunnel.last_file = parse_tunnel_file(IPV4_ONLY)
    assert await machine.why_unfit() == ""
    on_link = AddressConfig(name="inner", address="fd77::53/64", interface="wg0")
    assert SYSCTL in await machine.why_unfit(on_link)


async def test_a_running_hub_makes_no_trial(machine):
    machine.set_ipv6("default", is_on=False)
    machine.tunnel.is_up = True
    assert await machine.why_unfit() == ""
    assert machine.trials == 0


@pytest.mark.parametrize("is_on", [True, False])
async def test_a_trial_is_repeated_only_after_a_long_pause(machine, autojump_clock, is_on):
    machine.set_ipv6("default", is_on=is_on)
    await machine.why_unfit()
    await machine.why_unfit()
    assert machine.trials == 2
    await trio.sleep(TRIAL_SECONDS)
    await machine.why_unfit()
    assert machine.trials == 4


def test_without_a_scratch_link_the_settings_decide(machine, monkeypatch):
    def refuse(_):
        raise PermissionError

    monkeypatch.setattr(ip_versions, "_refusal_on_scratch_link", refuse)
    assert ip_versions.why_new_link_refuses(6) == ""
    machine.set_ipv6("default", is_on=False)
    assert SYSCTL in ip_versions.why_new_link_refuses(6)


def test_the_check_before_an_upgrade_names_the_node(machine, tmp_path):
    (tmp_path / "wg0.conf").write_text(DUAL_STACK)
    services = [
        WireguardConfig(name="wg0", config=tmp_path / "wg0.conf"),
        AddressConfig(name="address", address="2001:db8::10/64", interface="lo"),
    ]
    cluster = SimpleNamespace(may_lead=True)
    config = SimpleNamespace(node_id="node-2", services=services, cluster=cluster)
    machine.set_ipv6("lo", is_on=True)
    assert upgrade_notes.notes_on_addresses(config) == []

    machine.set_ipv6("default", is_on=False)
    machine.set_ipv6("lo", is_on=False)
    of_tunnel, of_address = upgrade_notes.notes_on_addresses(config)

    assert "node-2" in of_tunnel
    assert SYSCTL in of_tunnel
    assert "net.ipv6.conf.lo.disable_ipv6" in of_address
