"""Decides which nodes this node's mesh of connections (`net.mesh`) keeps links to."""

from collections.abc import Callable, Mapping, Sequence

from attrs import evolve

from nefia.config import PeerConfig
from nefia.net.interfaces import PeerTarget
from nefia.raft.configuration import Configuration

MAX_GUESTS = 16
"""The limit on links to non-members."""


class AddressBook:
    """Tracks the members, and the guests: non-members that have contacted this node.

    Non-members have to be answered too (Raft dissertation, 4.1). A candidate may have a newer
    configuration than this node, a new learner has no configuration at all, and a removed node has
    to be told of its removal. `set_peers` is called after every change.
    """

    def __init__(
        self,
        node_id: str,
        set_peers: Callable[[Mapping[str, PeerTarget]], None],
        peers: Sequence[PeerConfig] = (),
    ) -> None:
        self._listed = {peer.id: peer.address for peer in peers}
        self._node_id = node_id
        self._set_peers = set_peers
        self._members: dict[str, PeerTarget] = {}
        self._guests: dict[str, PeerTarget] = {}

    def follow(self, configuration: Configuration) -> None:
        """Adopt a configuration. A former member stays as a guest, to be told of its removal."""
        members = {
            member.id: PeerTarget(
                member.address, member.instance, listed=self._listed.get(member.id, "")
            )
            for member in configuration.members
            if member.id != self._node_id
        }
        former_members = {
            peer: evolve(target, is_guest=True)
            for peer, target in self._members.items()
            if peer not in members
        }
        guests = self._guests | former_members
        self._members = members
        self._guests = {peer: target for peer, target in guests.items() if peer not in members}
        self._tell()

    def add_guest(self, peer: str, address: str) -> None:
        if peer in self._members or peer == self._node_id or not address:
            return
        self._guests.pop(peer, None)
        self._guests[peer] = PeerTarget(address, is_guest=True)
        while len(self._guests) > MAX_GUESTS:
            oldest = next(iter(self._guests))
            del self._guests[oldest]
        self._tell()

    def drop_guest(self, peer: str) -> None:
        """Forget a guest that has gone. It announces itself again if it returns."""
        if self._guests.pop(peer, None):
            self._tell()

    def _tell(self) -> None:
        self._set_peers(self._members | self._guests)
