"""`nefia person` on three real daemons, with real WireGuard."""

from __future__ import annotations

import json
import select
from contextlib import ExitStack

import pytest

from tests.lab.hosts import socket_on
from tests.lab.tunnels import needs_wireguard
from tests.trials.tunnel_peers import ALLOWED, SERVER, Office, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, pytest.mark.release, needs_wireguard]


def test_one_command_ends_the_open_connections_of_a_person(tmp_path):
    with Office(tmp_path) as office, ExitStack() as stack:

        def person(*arguments):
            done = office.follower().cli("person", *arguments)
            assert done.returncode == 0, done.stderr
            return done.stdout

        def connect():
            """Open a TCP connection from the laptop through the hub, and return both ends."""
            until(lambda: reaches(laptop, SERVER), "the laptop reaches the server")
            near = stack.enter_context(socket_on(laptop))
            near.connect((SERVER, ALLOWED))
            far = stack.enter_context(listener.accept()[0])
            near.sendall(b"x")
            assert far.recv(1) == b"x"
            return near, far

        def is_cut(ends):
            for each in ends:
                each.sendall(b"x")
            return not select.select(ends, [], [], 1)[0]

        laptop, (server, other, _) = office.laptop, office.network.remotes
        for hub in office.network.hubs:
            hub.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        listener = stack.enter_context(socket_on(server))
        listener.bind((SERVER, ALLOWED))
        listener.listen()
        office.tunnel("add", "laptop", "--output", str(office.laptop_file))
        laptop.run("wg-quick", "up", str(office.laptop_file))
        key = laptop.run("wg", "show", "all", "public-key").split()[-1]
        office.tunnel("access", "allow", "staff", SERVER, "--default", "any")
        person("add", "Bob")
        person("assign", "Bob", "laptop")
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
        office.cluster.wait_healthy()
        (killed := office.cluster.wait_leader()).kill()
        killed.start()
        office.cluster.wait_healthy()
        office.await_hub()
        until(lambda: reaches(other), "the next hub serves the others")
        assert key not in office.hub().run("wg", "show", "wg0", "peers")
        assert "suspended" in person("list")

        person("resume", "Bob")
        ends = connect()
        assert "Devices:      0" in person("remove", "Bob")
        assert is_cut(ends)
