"""Connections survive one failover after another, although nobody waits for their copies.

Their ages are random, so that an event is not in step with the heartbeats.
"""

import time
from functools import partial
from random import Random

import pytest

from tests.lab.conversations import lost_among
from tests.lab.gateways import Gateways, GuardedMachine, await_conntrackd, gateway_site
from tests.lab.hosts import needs
from tests.lab.machines.namespace import namespaces
from tests.lab.moves import EVENTS, Moves
from tests.lab.network import DUAL_STACK, VIRTUAL_IP
from tests.lab.office_hub import OfficeHub
from tests.lab.site import Site
from tests.lab.ssh import SSH_PROGRAMS, start_sshd
from tests.lab.tunnels import HUB_IN_TUNNEL, needs_wireguard

pytestmark = needs_wireguard


@needs(*SSH_PROGRAMS)
@pytest.mark.parametrize("nat", [True, False], ids=["translated", "routed"])
def test_a_hub_loses_no_connection(workdir, timeouts, sized, pytestconfig, nat):
    dice = Random(pytestconfig.option.seed)
    with Site(workdir, namespaces(raft=timeouts), network=DUAL_STACK) as site:
        hub = OfficeHub(site, nat=nat).form()
        start_sshd(hub.server, workdir)
        site.add_client(HUB_IN_TUNNEL, on=hub.laptops[1].host)
        for event in EVENTS * sized(1, 1, 3):
            site.settle()
            with hub.traffic_with_ssh() as traffic:
                time.sleep(dice.uniform(3, 4))
                with Moves(site).after(event):
                    assert lost_among(traffic, seconds=40) == {}, event


@needs("conntrackd", "conntrack")
@pytest.mark.parametrize("tunnel", [False, True], ids=["direct", "tunnel"])
def test_gateways_with_conntrackd_lose_none(workdir, timeouts, sized, pytestconfig, tunnel):
    dice = Random(pytestconfig.option.seed)
    with gateway_site(workdir, partial(GuardedMachine, raft=timeouts)) as site:
        gateways = Gateways(site, tunnel=tunnel)
        site.form(*gateways.services())
        site.add_client(HUB_IN_TUNNEL if tunnel else VIRTUAL_IP, on=gateways.client)
        with gateways.traffic():
            time.sleep(3)  # Let the hub learn where its client is.
        for event in ("kill", "power loss", "switchover", "away and back") * sized(1, 3, 20):
            target = dice.choice(site.others(site.settle()))
            await_conntrackd(site)
            with gateways.traffic() as traffic:
                time.sleep(dice.uniform(1, 2))
                with Moves(site, away_seconds=3).after(event, to=target):
                    time.sleep(1)
                    assert lost_among(traffic) == {}, event
