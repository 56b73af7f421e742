"""A long list of assignments on three real daemons, whose leader dies in the middle of it."""

import json
import os
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab import faults
from tests.lab.laptops import Tunnel
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import virtual_ip
from tests.lab.tunnels import needs_wireguard
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, pytest.mark.release, needs_wireguard]

DEVICES = 1_000
PART = 200


def imported_hub(site, devices):
    """Form a hub with devices that belong to nobody, and return the rows that assign them."""
    site.form(virtual_ip(), Tunnel(site.directory, prefix=16).service(source=VIRTUAL_IP))
    peers = [
        {
            "name": f"pc-{number}",
            "public_key": b64encode(os.urandom(32)).decode(),
            "allowed_ips": [f"10.77.{1 + number // 250}.{1 + number % 250}"],
        }
        for number in range(devices)
    ]
    leader = site.settle()
    leader.call("tunnel_access_off")
    for first in range(0, devices, PART):
        leader.call("tunnel_import", peers=peers[first : first + PART])
    return [f"pc-{number},Person {number}" for number in range(devices)]


def test_each_part_is_whole_and_a_repeat_finishes_the_list(site):
    file = site.directory / "list.csv"
    file.write_text("\n".join(imported_hub(site, DEVICES)))
    old = site.settle()
    survivor = site.others(old)[0]

    def waiting(node):
        return node.call("person_unassigned")["count"]

    with ThreadPoolExecutor() as pool:
        command = pool.submit(
            old.cli, "person", "assign-many", str(file), "--keep-key", "--timeout", "5s"
        )
        until(lambda: waiting(old) < DEVICES, "the first part is assigned")
        with faults.kill(old):
            new = site.serving(but=old)
            command.result()
            assert waiting(new) % PART == 0
            survivor.ok("person", "assign-many", str(file), "--keep-key")
            assert waiting(new) == 0
    people = json.loads(survivor.ok("person", "list", "-o", "json"))["people"]
    assert [each["devices"] for each in people] == [1] * DEVICES
