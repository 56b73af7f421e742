"""Tells which lines of a device's file later settings have outdated.

The state has a checksum of each setting with which the file was made. It covers the setting, not
the line, so neither a new leader's MTU nor a new version's layout outdates a file.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from zlib import crc32

from attrs import frozen
from msgspec.structs import replace

from nefia.base.text import ip_of
from nefia.config.tunnel.client_file import KEEPALIVE_SECONDS
from nefia.hub.peers.known_peer import FILE, KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.state.records import IssuedFile, PeerState
from nefia.state.tunnels.validation import is_host

CHECKSUM_BYTES = 4
NAME_SERVERS_LEVEL = 8


@frozen
class IssuedFiles:
    directory: PeerDirectory
    endpoint: str | None
    records: Mapping[tuple[str, str], IssuedFile]
    feature_level: int

    def outdated(self, peer: KnownPeer) -> tuple[str, ...]:
        """Return the names of the lines that a new file would have otherwise."""
        issued = self.records.get((self.directory.service, peer.public_key))
        if issued is None or peer.state is PeerState.REMOVED or not self.directory.public_key:
            return ()
        now, then = enumerate(self._checksums(peer).items()), issued.checksums
        return tuple([line for n, (line, it) in now if not then.startswith(it, n * CHECKSUM_BYTES)])

    def name_servers(self, peer: KnownPeer) -> tuple[str, ...] | None:
        """Return the name servers in the file that the peer has, or None if nobody can tell."""
        issued = self.records.get((self.directory.service, peer.public_key))
        if issued and issued.name_servers is not None:
            return issued.name_servers
        if peer.source == FILE or "DNS" in self.outdated(peer):
            return None
        return self._next_name_servers(peer)

    def _next_name_servers(self, peer: KnownPeer) -> tuple[str, ...]:
        own = peer.client.dns
        return _addresses_in(self.directory.defaults.client.dns if own is None else own)

    def unknown(
        self, keys: Iterable[str], origin: str = "", *, again: bool = False
    ) -> list[IssuedFile]:
        """Return present records for those of the cluster's peers that have none, or `again`.

        A record of an older version gains its name servers, unless they have changed already.
        """
        directory, service = self.directory, self.directory.service
        wanted = [(service, key) for key in keys if again or self._is_incomplete(key)]
        peers = filter(None, map(directory.registry.peers.get, wanted))
        made = [
            self._record(peer, origin, again=again)
            for peer in map(directory.of_record, peers)
            if peer.state is not PeerState.REMOVED and directory.public_key
        ]
        return [each for each in made if each != self.records.get((service, each.public_key))]

    def _is_incomplete(self, key: str) -> bool:
        issued = self.records.get((self.directory.service, key))
        if issued is None:
            return True
        return issued.name_servers is None and self.feature_level >= NAME_SERVERS_LEVEL

    def _record(self, peer: KnownPeer, origin: str, *, again: bool) -> IssuedFile:
        place = self.directory.service, peer.public_key
        old = self.records.get(place)
        if old and not again:
            return replace(old, name_servers=self.name_servers(peer))
        checksums = b"".join(self._checksums(peer).values())
        new = IssuedFile(*place, checksums, old.origin if old else origin)
        if self.feature_level < NAME_SERVERS_LEVEL:
            return new
        return replace(new, name_servers=self._next_name_servers(peer))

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
def _addresses_in(dns: tuple[str, ...] | None) -> tuple[str, ...]:
    return tuple(filter(ip_of, dns or ()))


@lru_cache(maxsize=64)
def _checksum(*values: object) -> bytes:
    """Their order does not count. Most peers share all but their addresses."""
    return crc32(" ".join(sorted({*map(str, values)})).encode()).to_bytes(CHECKSUM_BYTES)
