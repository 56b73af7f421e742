"""A standby loads WireGuard's module, so that its guard can add the link without a program."""

import socket
import subprocess
from pathlib import Path

import pytest
import trio

from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.standby import load_module
from nefia.services.guarded.hook_script import build_hook_script
from tests.kernel.unit_machine import needs_guest

pytestmark = [needs_guest, pytest.mark.realtime]


def stages(**settings):
    config = WireguardConfig(name="wg0", config=Path("wg0.conf"))
    return build_hook_script(config, TunnelFile(**settings)).stages


def test_a_standby_loads_the_module_but_has_no_link():
    subprocess.run(["rmmod", "wireguard"], check=True)
    assert stages() == ("create",)
    trio.run(load_module, "wg0")
    assert (stages(), stages(pre_up=("true",))) == ((), ("create",))
    assert "wg0" not in dict(socket.if_nameindex()).values()
