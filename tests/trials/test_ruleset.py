"""A hub beside other programs that use nftables. Run nothing else on the machine meanwhile."""

import pytest

from tests.lab import ruleset
from tests.lab.idle_clients import IdleClients, needs_vpn
from tests.lab.machines.namespace import namespaces
from tests.lab.network import DUAL_STACK
from tests.lab.site import Site

pytestmark = [needs_vpn, pytest.mark.alone]


@pytest.fixture
def vpn(workdir, timeouts):
    with Site(workdir, namespaces(raft=timeouts), network=DUAL_STACK) as site:
        yield IdleClients(site).form(ruleset.COMMAND)


def test_an_idle_leader_makes_no_commit(vpn, sized):
    ruleset.assert_no_commits(vpn, seconds=sized(5, 60))


def test_the_services_outlast_the_load_of_a_large_set(vpn):
    ruleset.assert_outlasts_load(vpn)
