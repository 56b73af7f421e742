"""The disturbances disturb, and the probes see it. Otherwise a trial would pass for no reason."""

import time

import pytest

from tests.disturbed.disks import Disk, stall
from tests.disturbed.links import Links
from tests.disturbed.probes import (
    Pinger,
    Probe,
    Probing,
    prepare,
    round_trips,
    silences,
    takeovers,
)
from tests.lab import faults
from tests.lab.hosts import TOOLS, Host, needs, needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.waiting import until

pytestmark = pytest.mark.realtime


@pytest.fixture
def nodes(site):
    for number, machine in enumerate(site.machines):
        prepare(machine.host, number)
    return site.machines[:2]


@pytest.fixture
def client(site):
    prepare(host := site.add_host(21))
    return host


def settle(pinger):
    until(lambda: pinger.steady_node(0.2) is not None, "the probes are answered")


@needs_hosts
def test_a_cut_separates_only_the_nodes_and_ends_by_itself(nodes, client):
    between, from_client = Pinger(nodes[1].host, nodes[0].ip), Pinger(client, nodes[0].ip)
    with Probing(between, from_client):
        settle(between)
        with faults.partition(nodes[0], seconds=0.5):
            time.sleep(0.5)
            settle(between)
        assert len(silences(between.take())) == 1
        assert {(*each.nodes,) for each in from_client.take()} == {(0,)}


@needs_hosts
def test_a_slow_link_delays_both_directions(site, nodes):
    with Probing(pinger := Pinger(nodes[1].host, nodes[0].ip)):
        settle(pinger)
        site.add(Links(site)).degrade(0.5, round_trip=0.15)
        settle(pinger)
        assert max(round_trips(pinger.take())) >= 0.15


@needs_hosts
def test_a_probe_for_every_mac_shows_two_owners(nodes, client):
    for node in nodes:
        node.run("ip", "address", "add", f"{VIRTUAL_IP}/24", "dev", "eth0")
    client.run("ip", "neighbour", "add", VIRTUAL_IP, "lladdr", "ff:ff:ff:ff:ff:ff", "dev", "eth0")
    with Probing(pinger := Pinger(client, VIRTUAL_IP)):
        assert until(pinger.take, "an answer")[-1].nodes == {0, 1}
        assert pinger.steady_node(1.0) is None


@needs(*TOOLS, "fsfreeze", "mkfs.ext4")
def test_a_write_to_a_stalled_disk_hangs_until_the_stall_ends(tmp_path):
    with Host() as host:
        assert stall([Disk(host, tmp_path / "disk")], 1.0) > 0.5


def test_silences_and_takeovers_are_counted():
    answers = [{0}, set(), set(), {0}, set(), {1}, {1, 2}, {2}]
    probes = [Probe(at, at + 0.1 if nodes else None, nodes) for at, nodes in enumerate(answers)]
    assert silences(probes) == [(1, 3.1), (4, 5.1)]
    assert takeovers(0, probes) == 2


def test_a_silence_includes_the_probes_that_waited_for_arp():
    probes = [Probe(1), Probe(2, 5.0), Probe(3, 5.1), Probe(4), Probe(6, 6.1)]
    assert silences(probes) == [(1, 5.0)]
