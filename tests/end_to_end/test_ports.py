"""A tunnel's and the portal's port, when another program or nefia itself has it."""

import socket

import pytest
import trio

from nefia.base.streams import TcpNetwork, datagram_path
from nefia.config.schema.portal import PortalConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub import ports
from tests.lab.hosts import Host, needs_hosts, socket_on
from tests.lab.machines.namespace import namespaces
from tests.lab.site import Site
from tests.lab.tunnels import PORT, needs_wireguard, new_pair, write_tunnel
from tests.waiting import until

OTHER_PORT = 51821


def test_only_a_listener_takes_the_portals_port():
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        config = PortalConfig(name="portal", url="https://vpn.test", listen=f"127.0.0.1:{port}")
        assert f"TCP port {port}, which portal needs" in ports.why_portal_cannot_listen(config)
        client = socket.create_connection(("127.0.0.1", port))
        other.accept()[0].close()
    with client:
        assert not ports.why_portal_cannot_listen(config)


@pytest.mark.netns
@pytest.mark.quick
@needs_hosts
@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM], ids=["UDP", "TCP"])
def test_what_a_node_sends_to_a_member_takes_no_port_of_a_service(kind):
    """The kernel picks a source port from a range that includes WireGuard's 51820."""
    member = ("127.0.0.1", 9700)

    async def send():
        with socket.create_server(member), socket.socket(type=socket.SOCK_DGRAM) as receiver:
            receiver.bind(member)
            receiver.settimeout(10)
            async with await TcpNetwork(10).dial("127.0.0.1:9700") as stream:
                path = datagram_path(stream)
                path.send(b"ping")
                assert receiver.recvfrom(10) == (b"ping", stream.socket.getsockname())
                assert stream.socket.getsockname()[1] == PORT
                assert not ports.is_taken(kind, PORT)
                path.close()

    with Host() as host:
        host.run("sysctl", "-qw", f"net.ipv4.ip_local_port_range={PORT} {PORT}")
        host.call(trio.run, send)


@pytest.mark.parametrize(
    ("hooks", "port"),
    [
        (("wg set %i listen-port 7", "true"), 7),
        (("wg set %i listen-port 6", "wg set wg0 listen-port 7 || true"), 7),
        (("wg set wg1 listen-port 7",), None),
        (("wg set %i listen-port 7", "wg set %i listen-port $(cat port)"), None),
        (("test -e x && wg set %i listen-port 7",), None),
    ],
)
def test_only_a_plain_hook_says_which_port_it_wants(hooks, port):
    assert ports.port_after_hooks(TunnelFile(post_up=hooks), "wg0") == port


@pytest.mark.end_to_end
@pytest.mark.netns
@needs_wireguard
@pytest.mark.parametrize(
    ("hook", "port"),
    [({}, PORT), ({"PostUp": f"wg set %i listen-port {OTHER_PORT} || true"}, OTHER_PORT)],
)
def test_a_hub_runs_only_on_the_port_that_was_asked_for(tmp_path, hook, port):
    own = {"PrivateKey": new_pair().private, "ListenPort": str(PORT), "Address": "10.77.0.1/24"}
    service = {
        "name": "wg0",
        "kind": "wireguard",
        "config": str(write_tunnel(tmp_path, own | hook)),
    }
    with Site(tmp_path, namespaces(raft={}), count=1) as site:
        [node] = site.machines
        node.configure(services=[service])

        def runs():
            found = node.host.run("wg", "show", "wg0", "listen-port", check=False)
            return node.runs_services() and found == f"{port}\n"

        with socket_on(node.host, kind=socket.SOCK_DGRAM) as other:
            other.bind(("", port))
            site.cluster.form()
            until(lambda: f"UDP port {port}" in node.log_text, "the start fails")
            assert node.status()["services"][0]["state"] != "running"
        until(runs, "the hub runs")
        node.host.shell("wg set wg0 listen-port 9")
        until(lambda: "but has port 9" in node.log_text, "the hub fails")
        until(runs, "the hub runs again")
