"""Status on real daemons whose machines are in the wrong networks for a virtual IP."""

import pytest

from nefia.base.errors import EXIT_DEGRADED
from tests.end_to_end.dual_stack import dual_stack_site
from tests.lab.hosts import needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.waiting import until

pytestmark = [needs_hosts, pytest.mark.realtime]

SERVICES = [
    {"name": "named", "kind": "address", "address": f"{VIRTUAL_IP}/24", "interface": "eth0"},
    {"name": "found", "kind": "address", "address": "192.0.2.11/24"},
    {"name": "bgp", "kind": "address", "address": "203.0.113.1/32", "interface": "lo"},
    {"name": "cloud", "kind": "address", "address": "203.0.113.2/32", "interface": "eth0"},
]


def test_the_leader_warns_of_a_standby_in_another_network(workdir) -> None:
    with dual_stack_site(workdir, count=2) as site:
        leader = site.form(*SERVICES)
        [standby] = site.others(leader)
        here, there = leader.node_id, standby.node_id
        assert leader.cli("cluster", "status", "--check").returncode == 0
        standby.host.shell("ip address flush dev eth0")
        standby.host.shell("ip address add 198.51.100.2/24 dev eth0")
        check = ("cluster", "status", "--check")
        codes = ("no_standby_ready", "virtual_ip_on_other_link", "no_virtual_ip_interface")

        def has_all_codes() -> bool:
            said = leader.cli(*check).stderr
            return all(code in said for code in codes)

        until(has_all_codes, "the check names each", 60)
        checked = leader.cli(*check)
        assert checked.returncode == EXIT_DEGRADED
        for words in (
            f"degraded: no other node is ready to take over ({there}: no interface is in",
            f"degraded: the interface for named ({VIRTUAL_IP}/24) is in 198.51.100.0/24 "
            f"on {there}, but in 192.0.2.0/24, 2001:db8::/64 on {here}",
            f"degraded: found cannot run on {there}: no interface is in the network of 192.0.2.11",
            "notice: the interface for cloud",
        ):
            assert words in checked.stderr
        assert "bgp" not in checked.stderr.split()

        standby.host.shell("ip address add 192.0.2.99/24 dev eth0")
        until(lambda: "the interface for" not in str(leader.status()), "one link again")
