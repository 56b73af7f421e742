"""A new hub reaches clients that send nothing, despite masquerading and a default-drop firewall.

tests/kernel has the same on the kernel's WireGuard, and benchmarks.tunnel_failover the durations.
"""

import pytest

from tests.end_to_end.vpn import Vpn
from tests.end_to_end.vpn_network import needs_vpn
from tests.lab.daemon import PATIENT

pytestmark = [pytest.mark.netns, needs_vpn]


def test_a_new_hub_calls_idle_clients(workdir):
    with Vpn(workdir, raft=PATIENT) as vpn:
        vpn.fail_over("switchover")
        vpn.fail_over("kill")
