"""Commands for the peers of tunnels (`state.tunnels.peers`)."""

from __future__ import annotations

from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.records import DisabledKey, PeerSighting, TunnelPeer
from nefia.state.tunnels import validation
from nefia.state.validation import between, lasts, not_empty


class AddTunnelPeer(Command, frozen=True, tag=30):
    """Add or update a peer. `TunnelPeer` describes the fields that both have."""

    action = "tunnel_add"
    level = 2
    may_differ = frozenset({"networks", "reserved"})

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...] = ()
    """If empty, the peer gets a free address of each IP version in `networks`."""
    sealed_key: bytes = b""
    endpoint: str = ""
    keepalive_seconds: int = 0
    lifetime_ms: int = 0
    """The time until the peer expires, or 0 if it does not."""
    networks: tuple[str, ...] = ()
    """The tunnel's own networks, from the leader's file."""
    reserved: tuple[str, ...] = ()
    """The parts of `networks` that the leader's file uses."""

    def check(self) -> None:
        validation.check_peer(self, self.level)
        validation.check_link(self.sealed_key, self.endpoint, self.keepalive_seconds, self.level)
        lasts("expires", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)
        validation.check_networks("networks", self.networks)
        validation.check_routable(self.networks)
        validation.check_networks("reserved", self.reserved, validation.MAX_RESERVED)


class RemoveTunnelPeer(Command, frozen=True, tag=31):
    """Revoke a key permanently. `name` and `allowed_ips` are used if only a file has the peer."""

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
    """One part of a restore. It is numbered in the same sequence as `RestorePart`."""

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
    """`AddTunnelPeer` with the limits of feature level 3, and with names in any script."""

    level = 3


class RemoveTunnelPeerV3(RemoveTunnelPeer, frozen=True, tag=34):
    """`RemoveTunnelPeer` with the limits of feature level 3. It frees the peer's networks."""

    level = 3


class RestoreTunnelPeersV3(RestoreTunnelPeers, frozen=True, tag=35):
    """`RestoreTunnelPeers` with the limits of feature level 3, and with disabled keys."""

    level = 3
    may_differ = frozenset({"peers", "disabled"})

    disabled: tuple[DisabledKey, ...] = ()

    def check(self) -> None:
        RestoreTunnelPeers.check(self)
        between("disabled", len(self.disabled), 0, limits.MAX_PAGE_RECORDS)
        for key in self.disabled:
            key.check()


class SetKeyDisabled(Command, frozen=True, tag=36):
    """Disable a key in all tunnels, or enable it again."""

    action = "tunnel_disable"
    level = 3

    public_key: str
    is_disabled: bool

    def check(self) -> None:
        validation.check_public_key(self.public_key)


class RecordSightings(Command, frozen=True, tag=37):
    """Record where and when peers were heard. A sighting without an endpoint is a deletion."""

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
