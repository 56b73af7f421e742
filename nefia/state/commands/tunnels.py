"""Commands for the peers of tunnels (`state.tunnels.peers`)."""

from __future__ import annotations

from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.records import DisabledKey, PeerSighting, TunnelPeer
from nefia.state.tunnels import validation
from nefia.state.validation import between, lasts, not_empty


class AddTunnelPeer(Command, frozen=True, tag=30):
    """See `TunnelPeer`; `lifetime_ms` 0 has no end. Without `allowed_ips` it gets an address of
    each IP version in the tunnel's `networks` that is not `reserved`: the leader's file says both.
    """

    action = "tunnel_add"
    level = 2
    may_differ = frozenset({"networks", "reserved"})

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...] = ()
    sealed_key: bytes = b""
    endpoint: str = ""
    keepalive_seconds: int = 0
    lifetime_ms: int = 0
    networks: tuple[str, ...] = ()
    reserved: tuple[str, ...] = ()

    def check(self) -> None:
        validation.check_peer(self, self.level)
        validation.check_link(self.sealed_key, self.endpoint, self.keepalive_seconds, self.level)
        lasts("expires", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)
        validation.check_networks("networks", self.networks)
        validation.check_routable(self.networks)
        validation.check_networks("reserved", self.reserved, validation.MAX_RESERVED)


class RemoveTunnelPeer(Command, frozen=True, tag=31):
    """Its key is out for good. `name` and `allowed_ips` count for one that only a file has."""

    action = "tunnel_remove"
    level = 2
    may_differ = frozenset({"name", "allowed_ips"})

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...] = ()

    def check(self) -> None:
        validation.check_peer(self, self.level)


class RestoreTunnelPeers(Command, frozen=True, tag=32):
    """A part of a restore, counted with those that are a `RestorePart`."""

    action = "restore_tunnel_peers"
    level = 2
    may_differ = frozenset({"peers"})

    restore_id: str
    number: int
    peers: tuple[TunnelPeer, ...]

    def check(self) -> None:
        not_empty("restore_id", self.restore_id)
        between("number", self.number, 0, limits.MAX_RESTORED)
        between("peers", len(self.peers), 0, limits.MAX_PAGE_RECORDS)
        for peer in self.peers:
            peer.check(self.level)


class AddTunnelPeerV3(AddTunnelPeer, frozen=True, tag=33):
    """The same with the limits of feature level 3, and names in any script."""

    level = 3


class RemoveTunnelPeerV3(RemoveTunnelPeer, frozen=True, tag=34):
    """The same with the limits of feature level 3. The peer's networks are free again."""

    level = 3


class RestoreTunnelPeersV3(RestoreTunnelPeers, frozen=True, tag=35):
    """The same with the limits of feature level 3, and with disabled keys."""

    level = 3
    may_differ = frozenset({"peers", "disabled"})

    disabled: tuple[DisabledKey, ...] = ()

    def check(self) -> None:
        RestoreTunnelPeers.check(self)
        between("disabled", len(self.disabled), 0, limits.MAX_PAGE_RECORDS)
        for key in self.disabled:
            key.check()


class SetKeyDisabled(Command, frozen=True, tag=36):
    """Keep a peer out of all tunnels for the time being, or let it in again."""

    action = "tunnel_disable"
    level = 3

    public_key: str
    is_disabled: bool

    def check(self) -> None:
        validation.check_public_key(self.public_key)


class RecordSightings(Command, frozen=True, tag=37):
    """A sighting without an endpoint forgets the peer."""

    action = "record_sightings"
    level = 3
    may_differ = frozenset({"sightings"})

    sightings: tuple[PeerSighting, ...]

    def check(self) -> None:
        between("sightings", len(self.sightings), 0, limits.MAX_PAGE_RECORDS)
        for sighting in self.sightings:
            sighting.check()

    @property
    def weight(self) -> int:
        return max(len(self.sightings), 1)
