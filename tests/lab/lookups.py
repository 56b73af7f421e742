"""Resolves a name from each of the observer's clients that is a device of a hub with DNS."""

import itertools
import socket
import time
from collections.abc import Iterable
from contextlib import suppress

from nefia.hub.dns import dnsmasq, messages
from tests.lab.clients import Client
from tests.lab.hosts import Host
from tests.lab.node import Node
from tests.waiting import SLOWDOWN

ANSWER_SECONDS = 1.0 * SLOWDOWN
ZONE = "observer.example.com"
"""Each lookup asks for a new name in it, which no cache has. "No such name" is an answer too."""


class Lookups:
    def __init__(self) -> None:
        self.failing_since: dict[Client, float] = {}
        self._numbers = itertools.count()

    def make(self, clients: Iterable[Client], nodes: Iterable[Node]) -> None:
        hubs = [address for node in nodes for address in _name_servers_on(node)]
        failing = {}
        for client in clients:
            began = time.time()
            own = [each for each in hubs if not client.is_away and _is_tunnelled(client.host, each)]
            if own and not client.host.call(self._resolves, own[0]):
                failing[client] = self.failing_since.get(client, began)
        self.failing_since = failing

    def _resolves(self, server: str) -> bool:
        query = messages.Question(f"n{next(self._numbers)}.{ZONE}").query()
        family = socket.AF_INET6 if ":" in server else socket.AF_INET
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
            sock.settimeout(ANSWER_SECONDS)
            sock.sendto(query, (server, messages.DNS_PORT))
            answer = messages.parse_answer(sock.recv(512), query, 4)
            return answer is not None and not answer.error
        return False


def _name_servers_on(node: Node) -> list[str]:
    """dnsmasq's first host is the hub. Asking the daemon would disturb measurements."""
    with suppress(OSError, AttributeError):  # A machine that is off has no root.
        files = (node.root / dnsmasq.DIRECTORY.relative_to("/")).glob(f"*/{dnsmasq.HOSTS}")
        return [each.read_text().split()[0] for each in files]
    return []


def _is_tunnelled(host: Host, address: str) -> bool:
    route = host.run("ip", "route", "get", address, check=False).split()
    return any(link in route for link in host.run("wg", "show", "interfaces", check=False).split())
