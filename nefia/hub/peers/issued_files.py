"""Tells which lines of a device's file later settings have outdated.

The state has a checksum of each setting with which the file was made. It covers the setting, not
the line, so neither a new leader's MTU nor a new version's layout outdates a file.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from zlib import crc32

from attrs import frozen

from nefia.config.tunnel.client_file import KEEPALIVE_SECONDS
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.state.records import IssuedFile, PeerState
from nefia.state.tunnels.validation import is_host

CHECKSUM_BYTES = 4


@frozen
class IssuedFiles:
    directory: PeerDirectory
    endpoint: str | None
    records: Mapping[tuple[str, str], IssuedFile]

    def outdated(self, peer: KnownPeer) -> tuple[str, ...]:
        """Return the names of the lines that a new file would have otherwise."""
        issued = self.records.get((self.directory.service, peer.public_key))
        if issued is None or peer.state is PeerState.REMOVED or not self.directory.public_key:
            return ()
        now, then = enumerate(self._checksums(peer).items()), issued.checksums
        return tuple([line for n, (line, it) in now if not then.startswith(it, n * CHECKSUM_BYTES)])

    def unknown(
        self, keys: Iterable[str], origin: str = "", *, again: bool = False
    ) -> list[IssuedFile]:
        """Return present records for those of the cluster's peers that have none, or `again`."""
        directory, service = self.directory, self.directory.service
        wanted = [(service, key) for key in keys if again or (service, key) not in self.records]
        peers = filter(None, map(directory.registry.peers.get, wanted))
        return [
            self._record(peer, origin)
            for peer in map(directory.of_record, peers)
            if peer.state is not PeerState.REMOVED and directory.public_key
        ]

    def _record(self, peer: KnownPeer, origin: str) -> IssuedFile:
        place = self.directory.service, peer.public_key
        if place in self.records:
            origin = self.records[place].origin
        return IssuedFile(*place, b"".join(self._checksums(peer).values()), origin)

    def _checksums(self, peer: KnownPeer) -> dict[str, bytes]:
        """The order and the values are stored, so they must not change."""
        own, usual = peer.client, self.directory.defaults.client
        routes, dns, mtu, keepalive = (
            getattr(usual if getattr(own, name) is None else own, name)
            for name in ("routes", "dns", "mtu", "keepalive")
        )
        return {
            "Address": _checksum(*filter(is_host, peer.allowed_ips)),
            "DNS": _checksum(",".join(dns or ())),
            "MTU": _checksum(mtu or self.directory.hub.mtu or 0),
            "PublicKey": _checksum(self.directory.public_key),
            "Endpoint": _checksum(self.endpoint),
            "AllowedIPs": _checksum(*self.directory.file.networks, *routes or ()),
            "PersistentKeepalive": _checksum(KEEPALIVE_SECONDS if keepalive is None else keepalive),
        }


@lru_cache(maxsize=64)
def _checksum(*values: object) -> bytes:
    """Their order does not count. Most peers share all but their addresses."""
    return crc32(" ".join(sorted({*map(str, values)})).encode()).to_bytes(CHECKSUM_BYTES)
