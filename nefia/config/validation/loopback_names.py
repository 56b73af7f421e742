"""Finds a host name in a listening address that stands for loopback on this machine.

Debian puts a machine's own name into /etc/hosts as 127.0.1.1. Other machines look that name up
elsewhere and get the real address, at which nothing listens.
"""

import socket
from collections.abc import Callable, Sequence

from nefia.api.remarks.net import ListensOnLoopback
from nefia.base.text import is_loopback, parse_address
from nefia.config.schema.top_level import Config
from nefia.config.validation import reactor

LookUp = Callable[[str], Sequence[str]]
"""Returns a host's IP addresses, or none if they are unknown."""


def loopback_name(key: str, address: str, look_up: LookUp) -> ListensOnLoopback | None:
    """Return the fault if `address` is on loopback without saying so."""
    host, port = parse_address(address)
    if is_loopback(host):
        return None
    ips = look_up(host)
    return ListensOnLoopback(key, host, ips[0], port) if _are_loopback(ips) else None


def are_on_this_machine(others: Sequence[str], look_up: LookUp) -> bool:
    """Return whether there are other nodes, and all are on loopback too, as in a local trial."""
    hosts = [parse_address(each)[0] for each in others]
    return bool(hosts) and all(_are_loopback(look_up(host)) for host in hosts)


def _are_loopback(ips: Sequence[str]) -> bool:
    return bool(ips) and all(map(is_loopback, ips))


def faults(config: Config) -> list[ListensOnLoopback]:
    """Look at all of the file's listeners. This blocks while names are looked up."""
    cluster = config.cluster
    peers = [each.address for each in cluster.peers if each.id != cluster.node_id]
    listening = {
        "cluster.bind_addr": cluster.bind_addr if cluster.enabled else "",
        "http.listen": config.http.listen,
    }
    listening |= reactor.listeners(config)
    looked_at = (loopback_name(key, it, system_look_up) for key, it in listening.items() if it)
    found = [*filter(None, looked_at)]
    return [] if found and are_on_this_machine(peers, system_look_up) else found


def system_look_up(host: str) -> list[str]:
    try:
        return [str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except OSError, UnicodeError:
        return []
