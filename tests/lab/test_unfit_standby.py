"""A standby without IPv6 could not start a hub that has it, and says so before a failover."""

import sys

import pytest

from tests.lab import faults
from tests.lab.hub import Hub
from tests.lab.services import virtual_ip
from tests.lab.tunnels import IPV4, IPV6, needs_wireguard
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs_wireguard]

TRIAL = """
from nefia.linux.ip_versions import _refusal_on_scratch_link as refusal
print(bool(refusal(4)), bool(refusal(6)))
"""


def await_unfit(site, standby, sysctl):
    def is_named():
        members = site.leader().call("members")["members"]
        [member] = [each for each in members if each["id"] == standby.node_id]
        return sysctl in str(member["unfit_because"])

    at_leisure(is_named, f"the leader names {sysctl}")


def test_the_kernel_refuses_the_scratch_link_only_what_is_turned_off(site):
    host = site.add_host(21)
    assert host.run(sys.executable, "-c", TRIAL).split() == ["False", "False"]
    host.run("sysctl", "-qw", "net.ipv6.conf.default.disable_ipv6=1")
    assert host.run(sys.executable, "-c", TRIAL).split() == ["False", "True"]
    assert "nefia" not in host.run("ip", "-brief", "address")


def test_a_hub_with_ipv6_goes_to_the_standby_that_has_it(site):
    site.form(*Hub(site, (IPV4, IPV6)).services())
    old = site.settle()
    without_ipv6, with_ipv6 = site.others(old)
    sysctl = "net.ipv6.conf.default.disable_ipv6"

    without_ipv6.host.run("sysctl", "-qw", f"{sysctl}=1")
    await_unfit(site, without_ipv6, sysctl)
    assert without_ipv6.problems()
    with faults.kill(old):
        assert site.serving(but=old) is with_ipv6

    without_ipv6.host.run("sysctl", "-qw", f"{sysctl}=0")
    site.settle()


def test_a_virtual_ip_needs_ipv6_on_its_interface(site):
    site.form(virtual_ip(f"{IPV6.virtual_ip}/64"))
    standby, _ = site.others(site.settle())
    sysctl = "net.ipv6.conf.eth0.disable_ipv6"

    standby.host.run("sysctl", "-qw", f"{sysctl}=1")
    await_unfit(site, standby, sysctl)

    standby.host.run("sysctl", "-qw", f"{sysctl}=0")
    site.settle()
