"""Says which device has sent a *question*, a TCP SYN or DNS query, and whether it is allowed.

A guest who tries a forbidden server gets no answer, and that is no outage. But the nftables table
in `table` notes each question before any rule can drop it. So the questions that the access rules
deny have to be left out here.
"""

import socket
from collections.abc import Collection, Mapping
from ipaddress import ip_address
from typing import NamedTuple

from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.access import verdict
from nefia.hub.access.member_ports import MemberPorts, is_member_port
from nefia.hub.access.restriction import Restriction
from nefia.hub.access.targets import DNS_PORT
from nefia.hub.answers.table import Question
from nefia.linux.netlink import packed

_PROTOCOLS: dict[int, str] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}


class Holder(NamedTuple):
    """The peer that has an address among its allowed IPs."""

    public_key: str
    group: str | None
    """It is "" without a group, and None if the peer is blocked."""
    is_own_address: bool
    """False for a network behind the peer."""


class Devices:
    """Making one goes through all peers, so do it in a thread."""

    def __init__(self, peers: Mapping[str, WireguardPeer], restriction: Restriction | None) -> None:
        self._access = restriction.access if restriction else None
        self._holders: dict[tuple[int, int], dict[int, Holder]] = {}
        """One dictionary for each size of network, such as (4 bytes, 8 host bits) for a /24.
        Its keys are the networks' addresses without their host bits."""
        for key, peer in peers.items():
            for network in peer.networks:
                text, _, length = network.partition("/")
                ip = packed(text)
                host_bits = 8 * len(ip) - int(length)
                group = restriction.groups.get(network) if restriction else ""
                of_length = self._holders.setdefault((len(ip), host_bits), {})
                of_length[int.from_bytes(ip) >> host_bits] = Holder(key, group, not host_bits)
        self._holders = dict(sorted(self._holders.items()))

    def holder(self, ip: bytes) -> Holder | None:
        """As in WireGuard, the longest prefix wins."""
        for (size, host_bits), holders in self._holders.items():
            if size == len(ip) and (found := holders.get(int.from_bytes(ip) >> host_bits)):
                return found
        return None

    def asker(self, question: Question, own: Collection[bytes], closed: MemberPorts) -> str | None:
        """Return the sender's public key, or None if the question is due no answer.

        `own` has the hub's addresses. The members' ports and link-local addresses never count,
        although a rule can open them.
        """
        sender = self.holder(question.source)
        host = ip_address(question.host)
        is_hub = question.host in own
        if sender is None or sender.group is None:
            return None
        if host.is_multicast or question.port == 0:
            return None  # No server listens there.
        if host.is_link_local and question.port != DNS_PORT:
            return None
        if is_member_port(closed, str(host), question.port, is_hub=is_hub):
            return None
        if self._access is None:
            return sender.public_key
        peer = self.holder(question.host)
        target = verdict.Host(
            ip=host,
            is_hub=is_hub,
            is_in_tunnel=peer is not None,
            peer_group=peer.group if peer and peer.is_own_address else None,
        )
        ports = f"{question.port}/{_PROTOCOLS[question.protocol]}"
        is_allowed = verdict.allows(self._access, sender.group, target, ports)
        return sender.public_key if is_allowed else None
