"""Notices that a tunnel's own UDP packets are lost.

If a firewall on the hub closes the tunnel's port, no request comes out of the tunnel, and the
watch over the networks sees nothing wrong. But the table still sees the encrypted packets arrive.
There are two signs:

* `LostData`: the devices' packets arrive at this machine, but WireGuard gets none of them. That
  shows at once, but only for devices that have a session.
* `LostHandshakes`: the devices call for a handshake, and no handshake is completed. That also
  shows if the hub's replies are lost. But a device with a session calls only after 15 s without a
  reply.

Both keep a `Silence`. Where that class says "host", they give it the device's public address, so
that the search for a cause can look at the route to that address.
"""

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address

from nefia.base.text import format_address
from nefia.hub.answers.silence import OF_DATA, OF_HANDSHAKES, Silence
from nefia.hub.answers.table import OuterPacket
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.endpoints import CONNECTED_SECONDS


class LostData:
    """Finds connected devices whose packets reach this machine, but not WireGuard."""

    def __init__(self) -> None:
        self.silence = Silence(OF_DATA)
        self._link_packets = 0
        """What the link had received at the last poll. This count is fresh even while wg fails."""
        self._peer_bytes = 0
        """What wg had counted for all peers at the last poll. Only this count includes the packets
        that wireguard-go decrypts and then discards."""

    def note(
        self,
        packets: Iterable[OuterPacket],
        peers: Mapping[str, PeerStatus],
        link_packets: int,
        now: float,
        unix_time: float,
        *,
        has_probes: bool = False,
    ) -> None:
        """`has_probes` says that `nefia tunnel test` is running.

        The link then counts the test's packets too, so its count proves nothing about the devices.
        """
        peer_bytes = sum(each.received_bytes for each in peers.values())
        link_has_received = link_packets != self._link_packets and not has_probes
        peers_have_received = peer_bytes != self._peer_bytes
        self._link_packets = link_packets
        self._peer_bytes = peer_bytes
        if link_has_received or peers_have_received:
            self.silence.answered(now)
            return
        self.silence.expire(now)
        for peer, packet in _of_peers(packets, peers):
            # Just after a failover, devices send in sessions that only the old hub knew.
            if has_session(peer, unix_time):
                self.silence.asked(peer.public_key, packet.ip, now - packet.age)


class LostHandshakes:
    """Finds devices that call for a handshake, and never complete it.

    A device with an old preshared key calls in vain too, although the hub works. Two things set
    that device apart. Its calls reach WireGuard, which calls to a closed port do not. And it had
    no session just before, which a device that has lost the hub's replies did have.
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
        self,
        calls: Iterable[OuterPacket],
        peers: Mapping[str, PeerStatus],
        now: float,
        unix_time: float,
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
            if unix_time - call.age > peer.latest_handshake + 1  # wg gives whole seconds.
        ]
        self._cut_off |= {peer.public_key for peer, _ in waiting if has_session(peer, unix_time)}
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
    if not by_endpoint:
        return
    for peer in peers.values():
        if packet := by_endpoint.get(peer.endpoint):
            yield peer, packet


def has_session(peer: PeerStatus, unix_time: float) -> bool:
    return peer.latest_handshake > unix_time - CONNECTED_SECONDS
