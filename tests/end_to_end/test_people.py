"""`nefia person` on three real daemons, with real WireGuard."""

import json
import select

import pytest

from tests.lab.hosts import socket_on
from tests.lab.remotes import FIRST_REMOTE, Remotes
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, pytest.mark.release, needs_wireguard]

SERVER = FIRST_REMOTE
PORT = 5001


def test_one_command_ends_the_open_connections_of_a_person(site: Site):
    office = Remotes(site).form()

    def person(*arguments):
        done = office.follower().cli("person", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def connect():
        """Open a TCP connection from the laptop through the hub, and return both ends."""
        until(lambda: reaches(laptop, SERVER), "the laptop reaches the server")
        near = site.add(socket_on(laptop))
        near.connect((SERVER, PORT))
        far = site.add(listener.accept()[0])
        near.sendall(b"x")
        assert far.recv(1) == b"x"
        return near, far

    def is_cut(ends):
        for each in ends:
            each.sendall(b"x")
        return not select.select(ends, [], [], 1)[0]

    laptop, (server, other, _) = office.laptop, office.hosts
    for machine in site.machines:
        machine.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
    listener = site.add(socket_on(server))
    listener.bind((SERVER, PORT))
    listener.listen()
    office.tunnel("add", "laptop", "--output", str(office.laptop_file))
    laptop.run("wg-quick", "up", str(office.laptop_file))
    key = laptop.run("wg", "show", "all", "public-key").split()[-1]
    office.tunnel("access", "allow", "staff", SERVER, "--default", "any")
    person("add", "Bob")
    person("assign", "Bob", "laptop", "--keep-key")
    shown = person("set", "Bob", "--group", "staff", "--expires", "30d")
    assert f"may reach {SERVER}/32, in the person's group staff, until" in shown

    near, far = connect()
    assert not is_cut(connect())
    person("set", "Bob", "--group", "guests")
    near.sendall(b"x")  # Access rules stop only what a peer sends.
    assert not select.select([far], [], [], 1)[0]
    person("set", "Bob", "--unset", "group", "--expires", "never")

    ends = connect()
    assert json.loads(person("suspend", "Bob", "-o", "json"))["in_effect"]
    assert is_cut(ends)
    site.cluster.wait_healthy()
    (killed := site.leader()).kill()
    killed.start()
    site.cluster.wait_healthy()
    site.serving()
    until(lambda: reaches(other), "the next hub serves the others")
    assert key not in office.hub().run("wg", "show", "wg0", "peers")
    assert "suspended" in person("list")

    person("resume", "Bob")
    ends = connect()
    assert "Devices:      0" in person("remove", "Bob")
    assert is_cut(ends)
