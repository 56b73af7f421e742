"""Without mTLS, a cluster stays away from public addresses. All of them are in namespaces here."""

import socket

import pytest
import trio
import trio.testing

from nefia.base.clock import TrioNodeClock
from nefia.net.datagrams import DatagramPort
from nefia.net.public_addresses import PublicAddresses
from tests.lab.hosts import Host, needs_hosts
from tests.lab.site import Site
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_hosts]

OPTED_OUT = {"tls_enabled": False}


def public_ip(machine):
    return machine.ip.replace("192.0.2.", "11.0.0.")


def add_public_address(machine):
    """Let it listen on a public address too. Its file names only the private one."""
    machine.host.run("ip", "address", "add", f"{public_ip(machine)}/24", "dev", "eth0")
    machine.configure(cluster={"bind_addr": "0.0.0.0:9700"})


def send_from_public_address(machine):
    route = "192.0.2.0/24", "dev", "eth0", "src", public_ip(machine)
    machine.host.run("ip", "route", "replace", *route)


def name_host(machine, name, ip):
    hosts = machine.config.with_name("hosts")
    hosts.write_text(f"{ip} {name}\n")
    machine.host.run("mount", "--bind", str(hosts), "/etc/hosts")


def start(*machines):
    for machine in machines:
        machine.start()
        machine.wait_ready()


def found(machine):
    machine.ok("cluster", "init")
    start(machine)
    at_leisure(lambda: machine.status()["is_leader"], "it leads")


def adding(machine, host):
    return "cluster", "add-peer", "--id", machine.node_id, "--addr", f"{host}:9700"


def codes(machine):
    return {each["code"] for each in machine.status().get("faults", ())}


def test_a_node_on_a_public_address_is_not_added(tmp_path):
    with Site(tmp_path, count=2) as site:
        first, second = site.machines
        for machine in site.machines:
            add_public_address(machine)
        name_host(first, "second.example.org", public_ip(second))
        found(first)
        start(second)
        for host in (public_ip(second), "second.example.org"):
            said = first.refused(*adding(second, host))
            assert f"{public_ip(second)} is a public address, which node-1 refuses" in said
        first.ok(*adding(second, second.ip))


def test_a_connection_from_a_public_address_needs_the_key_on_both_sides(tmp_path):
    with Site(tmp_path, count=2) as site:
        first, second = site.machines
        for machine in site.machines:
            add_public_address(machine)
        first.configure(cluster=OPTED_OUT | {"advertise_addr": f"{public_ip(first)}:9700"})
        found(first)
        start(second)
        said = first.refused(*adding(second, public_ip(second)))
        assert f"{public_ip(first)} is a public address, which node-2 refuses" in said
        assert second.status()["state"] == "Uninitialized"

        second.stop()
        second.configure(cluster=OPTED_OUT)
        start(second)
        first.ok(*adding(second, public_ip(second)))
        site.healthy()


def test_a_name_for_a_public_address_is_refused_by_the_check_and_by_init(tmp_path):
    with Site(tmp_path, count=1) as site:
        [node] = site.machines
        add_public_address(node)
        name_host(node, "node.example.org", public_ip(node))
        node.configure(cluster={"advertise_addr": "node.example.org:9700"})
        for command in (("config", "check"), ("cluster", "init")):
            assert "public_name" in node.refused(*command)
        start(node)  # A name may change at any time, so it keeps no daemon from starting.
        at_leisure(lambda: "public_name" in codes(node), "status has the fault")


def test_a_datagram_from_a_public_address_is_dropped():
    public = PublicAddresses(are_refused=True)
    sources = "11.0.0.2", "10.0.0.4"
    heard = []

    async def take(data):
        heard.append(data.decode())
        return True

    async def scene():
        port = DatagramPort(TrioNodeClock(), take, public.allows)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(port.listen, "127.0.0.1:9700")
            await trio.testing.wait_all_tasks_blocked(0.01)
            for source in sources:
                with socket.socket(type=socket.SOCK_DGRAM) as sender:
                    sender.bind((source, 0))
                    sender.sendto(source.encode(), ("127.0.0.1", 9700))
            await trio.testing.wait_all_tasks_blocked(0.05)
            nursery.cancel_scope.cancel()

    with Host() as host:
        host.shell(*(f"ip address add {each}/32 dev lo" for each in sources))
        host.call(trio.run, scene)
    assert heard == ["10.0.0.4"]
