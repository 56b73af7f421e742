"""Devices follow the hub away from a frozen daemon, and stay when that daemon runs again."""

import pytest

from tests.lab import faults
from tests.lab.hub import Hub
from tests.lab.links import Link
from tests.lab.tunnels import needs_wireguard

pytestmark = [pytest.mark.netns, needs_wireguard]


def test_devices_outlive_a_frozen_hub(site):
    hub = Hub(site)
    site.form(*hub.services())
    devices = hub.connect(2, Link(delay=0.015, loss=0.02))
    old = site.settle()

    with faults.freeze(old):
        new = site.serving(but=old)
        devices.await_server()

    site.settle()
    devices.await_server()
    assert site.record_of_move(to=new)["data"]["from"] == old.node_id
