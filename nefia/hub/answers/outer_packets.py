"""Notices that a tunnel's own UDP packets are lost.

No question then comes out of the tunnel, or no answer reaches a device. There are two signs:

* `LostData`: the devices' packets arrive at this machine, but WireGuard gets none. That shows at
  once, but only for devices that have a session.
* `LostHandshakes`: the devices call for a handshake, and none is completed. That also shows if the
  hub's replies are lost. But a device with a session calls only after 15 s without a reply.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address

from nefia.base.text import format_address
from nefia.hub.answers.silence import OF_DATA, OF_HANDSHAKES, Silence
from nefia.hub.answers.table import OuterPacket
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.endpoints import CONNECTED_SECONDS


class LostData:
    """Its silence has the addresses from which the devices send as its hosts."""

    def __init__(self) -> None:
        self.silence = Silence(OF_DATA)
        self._received = (0, 0)

    def note(
        self,
        packets: Iterable[OuterPacket],
        peers: Mapping[str, PeerStatus],
        received_by_link: int,
        now: float,
        *,
        has_probes: bool = False,
    ) -> None:
        """With `has_probes`, the link's count includes a test's packets, and so proves nothing."""
        if has_probes:
            self._received = received_by_link, self._received[1]
        # The link's count is fresh even while wg fails. Only the peers' counts include what
        # wireguard-go decrypts and then discards.
        received = received_by_link, sum(each.received_bytes for each in peers.values())
        if received != self._received:
            self._received = received
            self.silence.answered(now)
            return
        self.silence.expire(now)
        for peer, packet in _of_peers(packets, peers):
            # Just after a failover, devices send in sessions that only the old hub knew.
            if _has_session(peer):
                self.silence.asked(peer.public_key, packet.ip, now - packet.age)


class LostHandshakes:
    """Its silence has the addresses from which the devices call as its hosts.

    Devices with an old preshared key call in vain too. But their calls reach WireGuard, unlike
    calls to a closed port. And they had no session just before, unlike a device that has lost the
    hub's replies.
    """

    def __init__(self) -> None:
        self.silence = Silence(OF_HANDSHAKES)
        self.peers: Mapping[str, PeerStatus] = {}
        """The link's peers at the last poll."""
        self._newest = 0
        """The time of the newest handshake of any peer."""
        self._cut_off: set[str] = set()
        """The devices that had a session when they began to call, and still wait."""

    def note(
        self, calls: Iterable[OuterPacket], peers: Mapping[str, PeerStatus], now: float
    ) -> None:
        before = self.peers
        self.peers = peers
        newest = max((each.latest_handshake for each in peers.values()), default=0)
        if newest != self._newest:
            self._newest = newest
            self._cut_off = set()
            self.silence.answered(now)
            return
        waiting = [
            (peer, call)
            for peer, call in _of_peers(calls, peers)
            if time.time() - call.age > peer.latest_handshake + 1  # wg gives whole seconds.
        ]
        self._cut_off |= {peer.public_key for peer, _ in waiting if _has_session(peer)}
        others = (peers.keys() & before.keys()) - self._cut_off
        if any(peers[key].received_bytes > before[key].received_bytes for key in others):
            self.silence.answered(now)
            return
        self.silence.expire(now)
        for peer, call in waiting:
            self.silence.asked(peer.public_key, call.ip, now - call.age)


def _of_peers(
    packets: Iterable[OuterPacket], peers: Mapping[str, PeerStatus]
) -> Iterator[tuple[PeerStatus, OuterPacket]]:
    """Yield each packet that comes from a peer's endpoint, with that peer."""
    by_endpoint = {format_address(str(ip_address(each.ip)), each.port): each for each in packets}
    for peer in peers.values() if by_endpoint else ():
        if packet := by_endpoint.get(peer.endpoint):
            yield peer, packet


def _has_session(peer: PeerStatus) -> bool:
    return peer.latest_handshake > time.time() - CONNECTED_SECONDS
