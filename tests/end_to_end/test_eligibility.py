"""The right node serves the client. `tests/trials/test_eligibility.py` checks how soon.

The slow cases, priorities and flapping interfaces, also run on simulated time in
`tests/node/test_node_placement.py`.
"""

from pathlib import Path

import pytest

from tests.end_to_end import eligibility
from tests.end_to_end.dual_stack import SERVICE, dual_stack_site
from tests.end_to_end.eligibility import WITNESS, Scene
from tests.lab.hosts import TOOLS, needs
from tests.lab.network import VIRTUAL_IP
from tests.lab.virtual_ip_watch import lists
from tests.waiting import until

pytestmark = [pytest.mark.netns, needs(*TOOLS, "curl")]


def test_a_client_is_served_again_whatever_the_leader_lacks(workdir: Path) -> None:
    """The faults occur one after another, on one cluster."""
    with Scene(workdir, {}, {}, {}) as scene:
        eligibility.lose_clients(scene)
        eligibility.freeze_server(scene)
        eligibility.drain_leader(scene)
        eligibility.drained_has_newest(scene)
        eligibility.kill_others(scene, kills=1)


def test_the_only_eligible_node_serves(workdir: Path) -> None:
    with Scene(workdir, {}, {}, {}, WITNESS) as scene:
        eligibility.leave_one(scene)


def test_the_address_leaves_a_leader_that_reaches_only_the_witness(workdir: Path) -> None:
    with dual_stack_site(workdir) as site:
        first, second, witness = site.machines
        site.configure(services=[SERVICE | {"interface": "eth0"}])
        witness.configure(services=[], **WITNESS)
        site.form()
        site.cluster.lead_with(first)
        until(lambda: lists(first, VIRTUAL_IP), "the first server has the address")
        site.add_client(VIRTUAL_IP)
        first.host.shell("ip route add blackhole 10.231.7.2")
        first.host.shell("ip link set eth0 down")
        until(lambda: lists(second, VIRTUAL_IP), "the other server has the address")
        assert not lists(first, VIRTUAL_IP)
        until(lambda: "node-2 is reachable only through node-3" in first.log_text, "the log has it")
