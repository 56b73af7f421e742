"""Virtual IPs on an interface that systemd-networkd manages."""

import json
import socket
import struct
import subprocess
from pathlib import Path

import pytest

from nefia.linux.netlink import DUMP, attribute, message, packed
from tests.end_to_end.dual_stack import BOTH_IPS, SERVICE
from tests.kernel.unit_machine import needs_guest
from tests.lab.cluster import new_cluster
from tests.lab.network import VIRTUAL_IP
from tests.waiting import until

pytestmark = [needs_guest, pytest.mark.realtime]

GET_ADDRESS, CACHE_INFO = 22, struct.pack("=HH", 20, 6)
FILE = Path("/run/systemd/network/10-lan7.network")
NETWORK = "[Match]\nName=lan7\n[Network]\nAddress=192.0.2.1/24\nAddress=2001:db8::1/64\n"


def run(line):
    return subprocess.run(line.split(), capture_output=True, text=True, check=True).stdout


@pytest.fixture
def managed():
    FILE.parent.mkdir(exist_ok=True)
    FILE.write_text(NETWORK)
    FILE.chmod(0o644)
    run("ip link add lan7 type veth peer name switch7")
    run("ip link set switch7 up")
    run("systemctl restart systemd-networkd")
    until(lambda: "2001:db8::1/" in run("ip address show lan7"), "the link is configured")
    yield
    run("ip link delete lan7")
    FILE.unlink()


def created_at():
    """Return when the IPv4 address was added. A renewal keeps that time, which ip(8) does not
    show.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as kernel:
        kernel.send(message(GET_ADDRESS, DUMP, bytes([socket.AF_INET]) + bytes(7)))
        dump = kernel.recv(65536)
    at = dump.find(attribute(2, packed(VIRTUAL_IP)))
    return None if at < 0 else dump[dump.index(CACHE_INFO, at) + 12 :][:4]


def is_intact():
    addresses = run("ip address show lan7")
    if not all(f" {ip}/" in addresses for ip in (*BOTH_IPS, "192.0.2.1")):
        return False
    source = json.loads(run("ip -json route get 192.0.2.99"))[0]["prefsrc"]
    return source == "192.0.2.1" and "proto 110" in run("ip route show 203.0.113.0/24")


@pytest.mark.usefixtures("managed")
def test_addresses_and_routes_survive_a_reconfiguration(workdir):
    with new_cluster(workdir, 1) as cluster:
        [node] = cluster.daemons
        node.configure(
            services=[SERVICE | {"routes": [{"to": "203.0.113.0/24", "via": "192.0.2.9"}]}]
        )
        cluster.form()
        until(is_intact, "the service runs")
        for line in ("networkctl reconfigure lan7", "systemctl restart systemd-networkd"):
            before = created_at()
            run(line)
            until(lambda: created_at() not in (before, None), "networkd has removed it")  # noqa: B023
            until(is_intact, "all is back")
        [service] = node.call("service_list")["services"]
        assert (service["state"], service["failures"]) == ("running", 0)
