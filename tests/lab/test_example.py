"""The example of contributing/code.md."""

import pytest

from tests.lab import faults
from tests.lab.hosts import needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import virtual_ip, web_server

pytestmark = [pytest.mark.netns, needs_hosts]


def test_a_web_server_outlives_its_machine(site):
    site.form(virtual_ip(), web_server())
    client = site.add_client(VIRTUAL_IP, port=80)
    old = site.settle()

    with faults.power_loss(old):
        client.await_service()
        new = site.serving(but=old)

    assert site.record_of_move(to=new)["data"]["from"] == old.node_id
