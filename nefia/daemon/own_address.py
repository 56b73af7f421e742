"""Finds out why no member connects to this node: its address is gone, or its port is closed."""

import errno
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address

from nefia.api.remarks import Fault
from nefia.api.remarks.net import OwnAddressMissing, RaftPortUnreachable
from nefia.api.status import PeerLink, Status
from nefia.base.text import parse_address
from nefia.config import ClusterConfig

PATIENCE_TIMEOUTS = 2


def why_nobody_connects(
    status: Status, cluster: ClusterConfig, ips_of: Callable[[str], Sequence[str]]
) -> Fault | None:
    """Return a fault if this node has no leader, and the reason is on its own side."""
    evidence = status.evidence
    if status.leader_id is not None or status.state in ("Uninitialized", "Removed"):
        return None
    # After a start or a cut, the other side may take a few attempts to connect.
    patience_ms = PATIENCE_TIMEOUTS * evidence.heartbeat_timeout_ms
    voters = [each for each in evidence.peers if each.id in evidence.voters]
    absent = [each for each in voters if not each.dials_in and each.since_ms >= patience_ms]
    if not absent:
        return None
    if bound := _missing_ip(cluster.bind_addr, ips_of):  # The machine had it at the start.
        return OwnAddressMissing(status.node_id, bound, _source_ip(absent, ips_of))
    if reached := tuple(each.id for each in absent if each.connected):
        advertised = cluster.advertise_addr or cluster.bind_addr
        _, port = parse_address(advertised)
        foreign = _missing_ip(advertised, ips_of)
        present = _source_ip(absent, ips_of) if foreign else ""
        return RaftPortUnreachable(status.node_id, reached, port, foreign, present)
    return None


def _missing_ip(address: str, ips_of: Callable[[str], Sequence[str]]) -> str:
    """Return one of the host's IP addresses if this machine has none of them, or else ""."""
    host, _ = parse_address(address)
    ips = ips_of(host)
    return ips[0] if ips and all(map(_is_missing, ips)) else ""


def _is_missing(ip: str) -> bool:
    """Unlike a list of the addresses, a bind waits for no lock of the kernel's."""
    try:
        with _udp_socket(ip) as probe:
            probe.bind((ip, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _source_ip(peers: Sequence[PeerLink], ips_of: Callable[[str], Sequence[str]]) -> str:
    """Return the address from which this machine would send to a peer, or "". Nothing is sent."""
    for peer in peers:
        with suppress(OSError, ValueError):  # There is no route, or the peer has no address yet.
            host, port = parse_address(peer.address)
            for ip in ips_of(host):
                with _udp_socket(ip) as probe:
                    probe.connect((ip, port))
                    return str(probe.getsockname()[0])
    return ""


def _udp_socket(ip: str) -> socket.socket:
    family = socket.AF_INET6 if ip_address(ip).version == 6 else socket.AF_INET
    return socket.socket(family, socket.SOCK_DGRAM)
