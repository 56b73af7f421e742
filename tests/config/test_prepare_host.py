"""What scripts/prepare-host lets a machine forward at each boot, on a made-up machine.

tests/end_to_end/test_isolation.py sends packets through a real kernel.
"""

import re
import subprocess
from pathlib import Path

import pytest

from nefia.hub.gateway import guest_links

SCRIPT = Path(__file__).parents[2] / "scripts/prepare-host"
LINKS = (
    *("eth0", "veth12", "docker0", "docker_gwbridge", "dockerd", "br-0123456789ab", "br-dmz"),
    *("br-lan", "podman1", "cni-podman0", "cni0", "cnix", "flannel.1", "flannel", "virbr0"),
    *("virbr0-nic", "lxcbr0", "lxdbr0", "incusbr0", "incusbr"),
)
PROGRAMS = f"""
id() {{ echo 0; }}
ip() {{ printf '2: %s: <UP> link/ether 0\\n' {" ".join(LINKS)}; }}
nft() {{ :; }}
iptables() {{ :; }}
modprobe() {{ :; }}
sysctl() {{ :; }}
"""


@pytest.fixture
def root(tmp_path):
    for name in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
        switch = tmp_path / "proc/sys/net" / name
        switch.parent.mkdir(parents=True)
        switch.write_text("0\n")
    (tmp_path / "etc").mkdir()
    return tmp_path


def prepare(root, *options):
    """Run the script below `root` without Docker, and return the IP versions that it isolates."""
    text = re.sub(r"/(etc|proc)/", rf"{root}\g<0>", SCRIPT.read_text())
    text = text.replace("dockerd", "no-dockerd")
    subprocess.run(["sh", "-c", PROGRAMS + text, "sh", *options], check=True, capture_output=True)
    rules = root / "etc/nefia-isolation.nft"
    return re.findall(r"nfproto != (\w+)", rules.read_text()) if rules.exists() else []


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("setting", "isolated"),
    [
        ("net.ipv4.ip_forward = 1", ["ipv6"]),
        ("net.ipv6.conf.all.forwarding=1", ["ipv4"]),
        ("net.ipv4.ip_forward = 1\nnet.ipv4.ip_forward = 0", ["ipv4", "ipv6"]),
        ("# net.ipv4.ip_forward = 1", ["ipv4", "ipv6"]),
    ],
)
def test_a_host_that_the_operator_makes_a_router_routes_from_its_boot(root, setting, isolated):
    assert prepare(root, "--ipv6") == ["ipv4", "ipv6"]
    (root / "etc/sysctl.d/router.conf").write_text(f"{setting}\n")
    assert prepare(root) == isolated


@pytest.mark.parametrize("key", ["iifname", "oifname"])
def test_it_takes_the_same_links_for_those_of_guests_as_the_daemon(root, key):
    prepare(root)
    rules = (root / "etc/nefia-isolation.nft").read_text()

    assert re.findall(rf'{key} "(.*)\*" accept', rules) == [*guest_links.PREFIXES]
    assert re.findall(rf'{key} "(.*)" return', rules) == [*filter(guest_links.is_lookalike, LINKS)]
