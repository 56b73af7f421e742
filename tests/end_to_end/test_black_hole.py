"""Real daemons behind a switch port whose MTU is too small. `tests/node` has the other cases."""

import pytest

from tests.end_to_end.lan import SERVICE, V4, Lan
from tests.lab.hosts import TOOLS, needs
from tests.waiting import until

pytestmark = [pytest.mark.netns, needs(*TOOLS)]


def suspects_the_mtu(node):
    return "Suspect the MTU" in (node.status().get("warning") or "")


@pytest.mark.parametrize("mtu_with_tls", [None, 576], ids=["plain", "no TLS handshake passes"])
def test_the_leader_gives_way_behind_a_black_hole(workdir, mtu_with_tls):
    with Lan(workdir, [SERVICE | {"interface": "eth0"}], raft={}, tls=bool(mtu_with_tls)) as lan:
        old = lan.form()
        lan.set_mtu(old, mtu_with_tls or 1400)
        assert old.ask("queue_push", payload="x" * 3000) is None

        until(lambda: any(lan.has(n, V4) for n in lan.nodes if n is not old), "the address moves")
        lan.serving().call("queue_push", payload="x" * 3000)
        assert not lan.has(old, V4)
        for node in lan.nodes:
            until(lambda node=node: suspects_the_mtu(node), f"{node.node_id} warns")
        assert old.cli("cluster", "status", "--check").returncode != 0

        lan.set_mtu(old, 1500)
        until(lambda: not any(map(suspects_the_mtu, lan.nodes)), "the warnings end")
        lan.cluster.wait_equal()


def test_a_black_hole_that_only_forwarded_requests_meet_is_found(workdir):
    with Lan(workdir, [SERVICE | {"interface": "eth0"}], raft={}, tls=True) as lan:
        old = lan.form()
        follower = next(node for node in lan.nodes if node is not old)
        lan.set_mtu(old, 576)
        assert follower.call("members")["note"], "the leader's answer is too large to arrive"
        until(lambda: follower.call("members") and suspects_the_mtu(follower), "it warns")
        until(lambda: follower.cli("queue", "push", "1").returncode == 0, "changes work")
        until(lambda: any(lan.has(n, V4) for n in lan.nodes if n is not old), "the address moves")
        assert not lan.has(old, V4)
