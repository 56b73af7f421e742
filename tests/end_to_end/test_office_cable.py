"""Three gateways, each with a second link to the office that their clients are given."""

import json
from contextlib import ExitStack

import pytest

from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.hosts import Host, Switch
from tests.lab.tcp import connects, listen
from tests.lab.tunnels import VIRTUAL_IP, Network, needs_wireguard
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]

OFFICE, SERVER = "198.51.100.0/24", "198.51.100.50"


def gateway(directory, network, n):
    address, prefix = f"10.231.8.{n + 1}:9700", network.hubs[n].prefix
    daemon = Daemon(directory, f"node-{n + 1}", address, prefix=prefix)
    tunnel = {"config": str(network.hub_file), "source": VIRTUAL_IP, "gateway": True}
    services = [
        {"name": "ip", "kind": "address", "address": f"{VIRTUAL_IP}/24", "interface": "eth0"},
        {"name": "wg0", "kind": "wireguard", **tunnel},
    ]
    values = json.loads(daemon.config.read_text())
    daemon.config.write_text(json.dumps(values | {"services": services}))
    return daemon


def warns(daemon):
    done = daemon.cli("cluster", "status", "--check")
    return done.returncode and f"{OFFICE}, since eth1 has no carrier" in done.stdout + done.stderr


def test_the_hub_leaves_a_pulled_cable_unless_all_have_one(tmp_path):
    with ExitStack() as stack:
        network = stack.enter_context(Network(tmp_path, with_nat=False))
        office, server = stack.enter_context(Switch()), stack.enter_context(Host())
        office.plug_in(server, f"{SERVER}/24")
        listen(server)
        ports = {
            gateway(tmp_path, network, n): office.plug_in(hub, f"198.51.100.{n + 1}/24", "eth1")
            for n, hub in enumerate(network.hubs)
        }
        cluster = stack.enter_context(Cluster([*ports])).form()
        leader, client = cluster.wait_healthy(), network.remotes[0]
        assert not leader.cli("tunnel", "defaults", "--route", OFFICE).returncode
        network.bring_up_remotes()
        [key] = client.run("wg", "show", "wg0", "peers").split()
        client.run("wg", "set", "wg0", "peer", key, "allowed-ips", f"10.77.0.0/24,{OFFICE}")
        client.run("ip", "route", "add", OFFICE, "dev", "wg0")
        until(lambda: connects(client, SERVER), "the client reaches the office")

        def tenure():
            """A tunnel that has restarted has a link with another index."""
            hub = network.hubs[[*ports].index(leader)]
            return leader.status()["term"], hub.run("ip", "-oneline", "link", "show", "wg0")

        before = tenure()
        for port in ports.values():
            office.set_port(port, "down")
        until(lambda: all(map(warns, ports)), "all nodes name the link")
        for port in reversed(ports.values()):
            office.set_port(port, "up")
        until(lambda: not any(map(warns, ports)), "the warnings end")
        assert tenure() == before

        office.set_port(ports[leader], "down")
        until(lambda: cluster.leader() not in (None, leader), "the hub moves")
        until(lambda: connects(client, SERVER), "the client reaches the office again")
        assert warns(leader)
