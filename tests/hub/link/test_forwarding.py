"""Forwarding beside Docker, which makes FORWARD drop only if it turns forwarding on itself."""

import sys

import pytest

from tests import ROOT
from tests.lab.hosts import TOOLS, Host, needs

pytestmark = [pytest.mark.netns, needs(*TOOLS, "iptables-nft")]

TURN_ON = "from nefia.hub.link import forwarding; forwarding.turn_on('lo', [4])"
OPEN = """from nefia.hub.gateway.isolation import Isolation
from nefia.hub.gateway.keeper import _Gateway
gateway = _Gateway("wg0")
gateway.versions = [4]
gateway.begin_to_forward(Isolation())
"""
FLUSH = """import subprocess
subprocess.run(["nft", "delete table inet nefia_isolation/ipv4"], capture_output=True)
"""
EXPOSURE = """
from types import SimpleNamespace
import trio
from nefia.base.clock import TrioNodeClock
from nefia.hub.gateway.exposure import Exposure
exposure = Exposure(TrioNodeClock())
exposure._gateways = [SimpleNamespace(name="vpn", interface="wg0")]
"""
NOTICES = f"""{EXPOSURE}
print(*(each.code() for each in trio.run(exposure._find, exposure._versions(), float("inf"))))
"""
OPENERS = f"""{EXPOSURE}
print(*(each.command for each in trio.run(exposure._find_blocked, float("inf"))))
"""
DOCKER = "iptables-nft -N DOCKER-USER; iptables-nft -A FORWARD -j DOCKER-USER"
CHAIN = "nft 'table inet t {{ chain c {{ type filter hook forward priority 0; {}; }}; }}'"
IP_FORWARD = ("cat", "/proc/sys/net/ipv4/ip_forward")


@pytest.fixture
def host():
    with Host() as host:
        host.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        yield host


@pytest.fixture
def with_docker(tmp_path):
    (tmp_path / "dockerd").touch(mode=0o755)
    return "env", f"PATH={tmp_path}:/usr/bin:/usr/sbin:/bin:/sbin"


@pytest.mark.release
def test_the_links_forward_although_the_sysctl_is_left_to_docker(host, with_docker):
    host.run("ip", "link", "add", "old", "type", "bridge")
    host.run(*with_docker, sys.executable, "-c", TURN_ON)
    host.run("ip", "link", "add", "new", "type", "bridge")
    switches = [f"/proc/sys/net/ipv4/conf/{each}/forwarding" for each in ("old", "new")]
    assert host.run(*IP_FORWARD, *switches).split() == ["0", "1", "1"]


@pytest.mark.parametrize(
    ("before", "notice"),
    [
        ("true", "forwarding_unfiltered"),
        (CHAIN.format("ct state invalid drop"), "forwarding_unfiltered"),
        (CHAIN.format("policy drop"), ""),
        (CHAIN.format("counter reject"), ""),
        ("sysctl -qw net.ipv4.ip_forward=1", ""),
        (f"sysctl -qw net.ipv4.ip_forward=1; {DOCKER}", "docker_firewall_off"),
        (f"sysctl -qw net.ipv4.ip_forward=1; {DOCKER}; iptables-nft -P FORWARD DROP", ""),
    ],
)
def test_a_notice_says_that_nothing_drops(host, before, notice):
    host.shell("ip link add office type veth peer name guests", before)
    assert "unfiltered" not in host.run(sys.executable, "-c", f"{OPEN}{NOTICES}")
    assert host.run(sys.executable, "-c", f"{FLUSH}{NOTICES}").strip() == notice


def test_a_standby_finds_the_chain_that_would_block_the_devices(host):
    host.run("iptables-nft", "-P", "FORWARD", "DROP")
    assert host.run(sys.executable, "-c", OPENERS).strip() == "", "nefia opens that one itself"
    host.run("sh", "-ec", CHAIN.format("policy drop"))
    command = host.run(sys.executable, "-c", OPENERS)
    assert "insert rule inet t c" in command
    host.run("sh", "-ec", command)
    assert host.run(sys.executable, "-c", OPENERS).strip() == ""


def test_the_script_takes_back_the_line_that_0_5_has_written(host, with_docker):
    script, settings = str(ROOT / "scripts/prepare-host"), "/etc/sysctl.d/90-nefia.conf"
    host.run("mount", "-t", "tmpfs", "tmpfs", "/etc/sysctl.d")
    host.run("mount", "-t", "tmpfs", "tmpfs", "/etc/modules-load.d")
    host.run("sh", "-ec", f"echo net.ipv4.ip_forward = 1 > {settings}")
    assert "Start Docker" in host.run(*with_docker, "sh", "-c", f"{script} 2>&1")
    assert "ip_forward" not in host.run("cat", settings)
    assert host.run(*IP_FORWARD) == "0\n"
    host.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    assert "Start Docker" in host.run(*with_docker, "sh", "-c", f"{script} 2>&1")
    host.run("sh", "-ec", DOCKER)
    assert "firewall is off" in host.run(*with_docker, "sh", "-c", f"{script} 2>&1")
    host.run(script, "--remove")
    assert host.run("find", "/etc/sysctl.d", "/etc/modules-load.d", "-type", "f") == ""


def test_the_script_warns_of_what_a_killed_container_has_left(host):
    remove = ("sh", "-c", f"{ROOT / 'scripts/prepare-host'} --remove 2>&1")
    host.run("mount", "-t", "tmpfs", "tmpfs", "/etc/sysctl.d")
    host.run("mount", "-t", "tmpfs", "tmpfs", "/etc/modules-load.d")
    assert "warning" not in host.run(*remove)
    host.run("nft", "add", "table", "inet", "nefia_wg0")
    assert "In that case, reboot" in host.run(*remove)
