"""A gateway in the real kernel, without a daemon."""

import socket
from contextlib import ExitStack, closing

from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import Connection
from nefia.hub.connections.conntrack import Conntrack, changes_in
from nefia.hub.connections.table import ConnectionsTable, Rules
from nefia.hub.gateway.nat import Nat, survey
from nefia.hub.gateway.table import GatewayTable
from tests.hub.access.access_network import SERVER, AccessNetwork
from tests.lab.conversations import bound_socket, tcp_pair, udp_pair

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
SOURCES = ("10.1.0.1", "fd01::1")
FAMILIES = {"IPv4": ("10.77.0.11", SERVER), "IPv6": ("fd77::11", "fd01::2")}
HUB_PORT = 443


class Gateway:
    """The tables of a hub whose tunnel does not run yet, and a socket that gets its events."""

    def __init__(self, network: AccessNetwork, stack: ExitStack) -> None:
        self.network = network
        self._stack = stack
        stack.enter_context(bound_socket(network.hub, "0.0.0.0", port=HUB_PORT)).listen()
        stack.enter_context(bound_socket(network.hub, "::", UDP, port=HUB_PORT + 1))
        self.table = GatewayTable("wg0")
        self.on_hub(self.table.make, self.on_hub(survey, Nat(SOURCES)).translation)
        self.on_hub(ConnectionsTable().put, Rules(("wg0",), ("wg0",), SOURCES, ()))
        self.on_hub(conntrack.turn_on_events)
        self.kernel = stack.enter_context(closing(self.on_hub(Conntrack)))
        self.events = stack.enter_context(closing(self.on_hub(lambda: Conntrack(with_events=True))))

    def on_hub(self, function, *arguments):
        return self.network.on(self.network.hub, function, *arguments)

    def connect(self, family: str, kind: int, port: int = 0) -> tuple[socket.socket, socket.socket]:
        peer_ip, server_ip = FAMILIES[family]
        peer = self._stack.enter_context(bound_socket(self.network.peers, peer_ip, kind, port))
        server = self._stack.enter_context(bound_socket(self.network.server, server_ip, kind))
        if kind == UDP:
            return udp_pair(peer, server)
        server.listen()
        return peer, self._stack.enter_context(tcp_pair(peer, server)[1])

    def entries(self) -> list[Connection]:
        found = (each for data in self.kernel.dump() for each, _ in changes_in(data))
        return [each for each in found if each.is_labelled]
