"""Three gateways, each with a second link to the office that their clients are given."""

import pytest

from tests.lab.hosts import Host, Switch
from tests.lab.laptops import Tunnel
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.observer import FAR_SECONDS
from tests.lab.services import virtual_ip
from tests.lab.site import Site
from tests.lab.tcp import listen
from tests.lab.tunnels import needs_wireguard
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]

OFFICE, SERVER = "198.51.100.0/24", "198.51.100.50"


def warns(daemon):
    done = daemon.cli("cluster", "status", "--check")
    return done.returncode and f"{OFFICE}, since eth1 has no carrier" in done.stdout + done.stderr


def test_the_hub_leaves_a_pulled_cable_unless_all_have_one(workdir):
    with Site(workdir, namespaces(raft={})) as site:
        office = site.add(Switch())
        server = site.add(Host())
        office.plug_in(server, f"{SERVER}/24")
        listen(server)
        ports = {
            machine: office.plug_in(machine.host, f"198.51.100.{number}/24", "eth1")
            for number, machine in enumerate(site.machines, 1)
        }
        tunnel = Tunnel(workdir)
        laptop = tunnel.add_laptop(site.add_host(21))
        leader = site.form(virtual_ip(), tunnel.service(source=VIRTUAL_IP, gateway=True))
        leader.ok("tunnel", "defaults", "--route", OFFICE)
        laptop.connect(OFFICE, keepalive=25)
        client = site.add_client(SERVER, 80, on=laptop.host)

        def tenure():
            """A tunnel that has restarted has a link with another index."""
            return leader.status()["term"], leader.host.run("ip", "-oneline", "link", "show", "wg0")

        before = tenure()
        for port in ports.values():
            office.set_port(port, "down")
        until(lambda: all(map(warns, ports)), "all nodes name the link")
        for port in reversed(ports.values()):
            office.set_port(port, "up")
        until(lambda: not any(map(warns, ports)), "the warnings end")
        assert tenure() == before
        client.await_service()

        site.observer.check()
        earlier = len(client.outages)
        office.set_port(ports[leader], "down")
        successor = site.serving(but=leader)
        client.await_service()
        seen = sum(each.seconds for each in client.outages[earlier:])
        recorded = site.record_of_move(successor)["data"]["downtime_ms"] / 1000
        assert recorded == pytest.approx(seen, abs=FAR_SECONDS)
        assert warns(leader)
