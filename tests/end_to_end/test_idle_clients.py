"""A new hub reaches clients that send nothing, despite masquerading and a default-drop firewall.

tests/kernel has the same on the kernel's WireGuard, and benchmarks.tunnel_failover the durations.
"""

import pytest

from tests.lab import faults
from tests.lab.idle_clients import IdleClients, needs_vpn
from tests.lab.network import DUAL_STACK
from tests.lab.site import Site

pytestmark = [pytest.mark.netns, needs_vpn]


def test_a_new_hub_calls_idle_clients(workdir):
    with Site(workdir, network=DUAL_STACK) as site:
        vpn = IdleClients(site).form()
        vpn.fail_over(faults.switchover)
        vpn.fail_over(faults.kill)
