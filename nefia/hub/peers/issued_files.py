"""Tells which lines of a device's WireGuard file are outdated.

An operator changes the default name server, but Ann's laptop keeps the file that it was given.
nefia does not store that file. It stores a checksum of each setting with which the file was made,
and so can tell that her `DNS` line is outdated.

A checksum covers the setting, and not the line's text. So neither a new leader's MTU nor a new
version's layout outdates a file.
"""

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


@frozen
class IssuedFiles:
    directory: PeerDirectory
    endpoint: str | None
    records: Mapping[tuple[str, str], IssuedFile]

    def outdated(self, peer: KnownPeer) -> tuple[str, ...]:
        """Return the names of the lines that would differ in a new file."""
        issued = self.records.get((self.directory.service, peer.public_key))
        if issued is None or peer.state is PeerState.REMOVED or not self.directory.public_key:
            return ()
        lines = []
        for position, (line, checksum) in enumerate(self._checksums(peer).items()):
            offset = position * CHECKSUM_BYTES
            if issued.checksums[offset : offset + CHECKSUM_BYTES] != checksum:
                lines.append(line)
        return tuple(lines)

    def name_servers(self, peer: KnownPeer) -> tuple[str, ...] | None:
        """Return the name servers in the file that the peer has, or None if nobody can tell."""
        issued = self.records.get((self.directory.service, peer.public_key))
        if issued and issued.name_servers is not None:
            return issued.name_servers
        if peer.source == FILE or "DNS" in self.outdated(peer):
            return None
        return self._next_name_servers(peer)

    def _next_name_servers(self, peer: KnownPeer) -> tuple[str, ...]:
        return _addresses_in(self.directory.dns_of(peer))

    def unknown(
        self, keys: Iterable[str], origin: str = "", *, again: bool = False
    ) -> list[IssuedFile]:
        """Return the records to commit for the peers whose file is not recorded yet.

        The new records have the present settings. With `again`, existing records are replaced too.
        A record of an older version gains its name servers, unless they have changed already.
        """
        directory = self.directory
        service = self.directory.service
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
        return issued is None or issued.name_servers is None

    def _record(self, peer: KnownPeer, origin: str, *, again: bool) -> IssuedFile:
        place = self.directory.service, peer.public_key
        old = self.records.get(place)
        if old and not again:
            return replace(old, name_servers=self.name_servers(peer))
        checksums = b"".join(self._checksums(peer).values())
        new = IssuedFile(*place, checksums, old.origin if old else origin)
        return replace(new, name_servers=self._next_name_servers(peer))

    def _checksums(self, peer: KnownPeer) -> dict[str, bytes]:
        """The order and the values are stored, so they must not change."""
        own = peer.client
        usual = self.directory.defaults.client
        routes = usual.routes if own.routes is None else own.routes
        dns = self.directory.dns_of(peer)
        mtu = usual.mtu if own.mtu is None else own.mtu
        keepalive = usual.keepalive if own.keepalive is None else own.keepalive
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
    """Ignores the values' order. It is cached, since most peers differ only in their addresses."""
    return crc32(" ".join(sorted({*map(str, values)})).encode()).to_bytes(CHECKSUM_BYTES)
