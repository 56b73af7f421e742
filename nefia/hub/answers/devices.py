"""Says which device has sent a question, and whether the hub denies it on purpose.

The table counts before the access rules do, so that it also sees what the kernel drops earlier.
This module therefore repeats their verdict. A test compares it with that of `access.layout`.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import NamedTuple

from nefia.api import access as api
from nefia.base.text import WILDCARDS
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.guard.linux.netlink import packed
from nefia.hub.access.layout import DNS_PORT, IPV6_INTERNET, NOT_INTERNET
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.access.restriction import Restriction
from nefia.hub.answers.table import Question
from nefia.state.records import AccessRule

_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
_NOT_INTERNET = [*map(ip_network, NOT_INTERNET)]
_IPV6_INTERNET = ip_network(IPV6_INTERNET)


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
        """By the bytes of an address and its bits beyond the prefix, and then by the prefix."""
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
        if sender is None or sender.group is None or host.is_multicast:
            return None
        if host.is_link_local and question.port != DNS_PORT:
            return None
        if any((ip, question.port) in closed for ip in (str(host), *(WILDCARDS if is_hub else ()))):
            return None
        if self._access is None:
            return sender.public_key
        for rule in self._access.rules_of(sender.group):
            if _has_port(rule, question) and self._is_target(rule.to, host, is_hub=is_hub):
                return sender.public_key
        return None

    def _is_target(self, to: str, host: IPv4Address | IPv6Address, *, is_hub: bool) -> bool:
        if to == api.ANY:
            return True
        if to == api.HUB:
            return is_hub
        peer = None if is_hub else self.holder(host.packed)
        if to == api.INTERNET:
            return not is_hub and peer is None and _is_public(host)
        if to == api.PEERS or api.named_group(to):
            if peer is None or peer.group is None or not peer.is_own_address:
                return False
            return to in (api.PEERS, api.OF_GROUP + peer.group)
        return host in ip_network(to)


def _has_port(rule: AccessRule, question: Question) -> bool:
    if not rule.ports:
        return True
    protocol, first, last = api.parse_ports(rule.ports)
    return _PROTOCOLS.get(protocol) == question.protocol and first <= question.port <= last


def _is_public(host: IPv4Address | IPv6Address) -> bool:
    if host.version == 6:
        return host in _IPV6_INTERNET
    return not any(host in each for each in _NOT_INTERNET)
