"""Which links scripts/prepare-host keeps apart at each boot, on a made-up machine.

tests/end_to_end/test_isolation.py sends packets through a real kernel.
"""

import re
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/prepare-host"
PROGRAMS = """
id() { echo 0; }
ip() { printf '%s: <UP> link/ether 0\\n' '2: eth0' '3: eth1'; }
nft() { :; }
iptables() { :; }
modprobe() { :; }
sysctl() { :; }
"""


def prepare(root, *options):
    """Run the script below `root` without Docker, and return the IP versions that it isolates."""
    text = re.sub(r"/(etc|proc)/", rf"{root}\g<0>", SCRIPT.read_text())
    text = text.replace("dockerd", "no-dockerd")
    subprocess.run(["sh", "-c", PROGRAMS + text, "sh", *options], check=True, capture_output=True)
    rules = root / "etc/nefia-isolation.nft"
    return re.findall(r"nfproto != (\w+)", rules.read_text()) if rules.exists() else []


@pytest.mark.parametrize(
    ("setting", "isolated"),
    [
        ("net.ipv4.ip_forward = 1", ["ipv6"]),
        ("net.ipv6.conf.all.forwarding=1", ["ipv4"]),
        ("net.ipv4.ip_forward = 1\nnet.ipv4.ip_forward = 0", ["ipv4", "ipv6"]),
        ("# net.ipv4.ip_forward = 1", ["ipv4", "ipv6"]),
    ],
)
def test_a_host_that_the_operator_makes_a_router_routes_from_its_boot(tmp_path, setting, isolated):
    for name in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
        switch = tmp_path / "proc/sys/net" / name
        switch.parent.mkdir(parents=True)
        switch.write_text("0\n")
    (tmp_path / "etc").mkdir()
    assert prepare(tmp_path, "--ipv6") == ["ipv4", "ipv6"]
    (tmp_path / "etc/sysctl.d/router.conf").write_text(f"{setting}\n")
    assert prepare(tmp_path) == isolated
