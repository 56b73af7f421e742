"""Real daemons behind a switch port whose MTU is too small. `tests/node` has the other cases."""

import pytest

from tests.end_to_end.dual_stack import SERVICE, dual_stack_site
from tests.lab.hosts import TOOLS, needs
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.virtual_ip_watch import lists
from tests.waiting import until

pytestmark = [pytest.mark.netns, needs(*TOOLS)]


def set_mtu(site, node, size):
    """Set the MTU of the node's port for Raft. The switch silently drops larger frames."""
    for each in site.machines:  # A bridge would forward several segments as one oversized packet.
        each.host.shell("ip link set eth1 gso_max_segs 1")
    cable = node.cables[-1]
    cable.switch.shell(f"ip link set {cable.port} mtu {size}")


def suspects_the_mtu(node):
    return "suspect the MTU" in (node.status().get("warning") or "")


@pytest.mark.parametrize("mtu_with_tls", [None, 576], ids=["plain", "no TLS handshake passes"])
def test_the_leader_gives_way_behind_a_black_hole(workdir, mtu_with_tls):
    with dual_stack_site(workdir, namespaces(raft={}, tls=bool(mtu_with_tls))) as site:
        old = site.form(SERVICE | {"interface": "eth0"})
        site.add_client(VIRTUAL_IP)
        set_mtu(site, old, mtu_with_tls or 1400)
        assert old.ask("queue_push", payload="x" * 3000) is None

        until(lambda: any(lists(n, VIRTUAL_IP) for n in site.others(old)), "the address moves")
        site.serving().call("queue_push", payload="x" * 3000)
        assert not lists(old, VIRTUAL_IP)
        for node in site.machines:
            until(lambda node=node: suspects_the_mtu(node), f"{node.node_id} warns")
        assert old.cli("cluster", "status", "--check").returncode != 0

        set_mtu(site, old, 1500)
        until(lambda: not any(map(suspects_the_mtu, site.machines)), "the warnings end")
        site.cluster.wait_equal()


def test_a_black_hole_that_only_forwarded_requests_meet_is_found(workdir):
    with dual_stack_site(workdir, namespaces(raft={}, tls=True)) as site:
        old = site.form(SERVICE | {"interface": "eth0"})
        site.add_client(VIRTUAL_IP)
        follower = site.others(old)[0]
        set_mtu(site, old, 576)
        assert follower.call("members")["note"], "the leader's answer is too large to arrive"
        until(lambda: follower.call("members") and suspects_the_mtu(follower), "it warns")
        until(lambda: follower.cli("queue", "push", "1").returncode == 0, "changes work")
        until(lambda: any(lists(n, VIRTUAL_IP) for n in site.others(old)), "the address moves")
        assert not lists(old, VIRTUAL_IP)
