"""Finds one page of the connection log.

A search has two steps. The log's index gives the *candidates* for one of the filters, such as all
entries of one device. A thread then applies the other filters to the candidates, newest first,
until the page is full.
"""

import math
import time
from bisect import bisect_left
from collections.abc import Container, Iterator, Mapping
from itertools import islice
from typing import TypeAlias

from attrs import frozen
from msgspec.structs import replace

from nefia.api.hub import connection_log as api
from nefia.base.errors import NotFound
from nefia.base.text import format_second
from nefia.hub.link.endpoints import CONNECTED_SECONDS
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.search import Search, folded
from nefia.state.records import Identity, LoggedConnection, PeerState
from nefia.state.tunnels.connection_log import ConnectionLog, Place
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.timelines import Position, addresses_of, place_of

Asked: TypeAlias = api.LogShow | api.PortalLog

MAX_PAGE_ENTRIES = 200
"""With the longest names, this many entries still fit into an answer."""


@frozen
class LogSearch:
    """One request, with a snapshot of the log. Use it in a thread, since it may read much of it."""

    records: Mapping[Place, LoggedConnection]
    candidates: list[Position]
    """The entries that the index could not rule out, in order."""
    directory: PeerDirectory
    asked: Asked
    identity: Identity | None
    expired_ms: int
    """An entry that was last seen by this cluster time is overdue, and only awaits its deletion."""
    sighted: Container[tuple[str, str]]
    """The tunnel and the public key of each peer that has been heard with its present key."""

    @classmethod
    def of(
        cls,
        tunnels: Tunnels,
        directory: PeerDirectory,
        asked: Asked,
        identity: Identity | None,
        now: int,
    ) -> LogSearch:
        log = tunnels.connection_log
        candidates = _candidates(log, directory, asked, identity)
        expired_ms = now - log.retention_ms
        sighted = tunnels.sightings.records
        return cls(log.table.records, candidates, directory, asked, identity, expired_ms, sighted)

    def page(self) -> tuple[list[api.LogEntry], str | None]:
        limit = min(self.asked.limit, MAX_PAGE_ENTRIES)
        found = list(islice(self._matching(), limit + 1))
        page = found[:limit]
        cursor = _cursor(page[-1][0]) if len(found) > limit else None
        return [self._shown(entry) for _, entry in page], cursor

    def _matching(self) -> Iterator[tuple[Position, LoggedConnection]]:
        """Yield the entries that pass all filters, the one that began last first."""
        asked = self.asked
        earliest = _earliest_handshake(asked)
        until = api.seconds_of(asked.until) if asked.until else math.inf
        search = Search.of(asked.search)
        end = bisect_left(self.candidates, True, key=lambda position: position[0] > until)
        if asked.cursor:
            end = bisect_left(self.candidates, asked.cursor, hi=end, key=_cursor)
        in_file = {peer.public_key: peer for peer in self.directory.hub.peers}
        for position in reversed(self.candidates[:end]):
            entry = self.records[place_of(position)]
            if entry.service != self.directory.service or entry.seen_ms <= self.expired_ms:
                continue
            if entry.last_handshake < earliest:
                continue
            if self.identity and entry.identity != self.identity:
                continue
            if not entry.name and (peer := in_file.get(entry.public_key)):
                networks = [each.network for each in peer.allowed_ips]
                hosts = tuple(str(each) for each in networks if each.num_addresses == 1)
                entry = replace(entry, name=peer.name, addresses=hosts)
            if all(_mentions(entry, word) for word in search.words):
                yield position, entry

    def _is_admitted(self, public_key: str) -> bool:
        peer = self.directory.find(public_key)
        return peer is not None and peer.state is PeerState.ACTIVE

    def _shown(self, entry: LoggedConnection) -> api.LogEntry:
        is_newest = (entry.service, entry.public_key, entry.number + 1) not in self.records
        is_recent = time.time() - entry.last_handshake <= api.SILENT_SECONDS
        # A new key takes over the entries of the revoked key, but not its connection.
        is_heard = (entry.service, entry.public_key) in self.sighted
        return api.LogEntry(
            device=entry.name or None,
            public_key=entry.public_key,
            person=entry.identity.id if entry.identity else None,
            person_name=entry.person_name or None,
            addresses=entry.addresses,
            endpoint=entry.endpoint,
            first_seen=format_second(entry.first_handshake),
            last_seen=format_second(entry.last_handshake),
            is_ongoing=is_newest and is_recent and is_heard and self._is_admitted(entry.public_key),
            is_merged=entry.is_merged,
        )


def _candidates(
    log: ConnectionLog, directory: PeerDirectory, asked: Asked, identity: Identity | None
) -> list[Position]:
    """Look up one of the filters in the index: the one that usually leaves the fewest entries."""
    if asked.device:
        return _of_device(log, directory, asked.device)
    if identity:
        return log.timelines.of(identity)
    if word := Search.of(asked.search).longest_word:
        found = log.timelines.mentioning(word, lambda name: word in folded(name))
        if found is not None:
            return found
    return log.timelines.lasting_until(_earliest_handshake(asked))


def _earliest_handshake(asked: Asked) -> float:
    """A device can send for a while after its last handshake, so that time counts too."""
    return api.seconds_of(asked.since) - CONNECTED_SECONDS if asked.since else -math.inf


def _of_device(log: ConnectionLog, directory: PeerDirectory, wanted: str) -> list[Position]:
    """Select by the device's present name, and by the name in each entry."""
    peer = directory.find(wanted)
    positions = {*log.timelines.of(wanted), *log.timelines.of(peer.public_key if peer else wanted)}
    found = sorted(each for each in positions if place_of(each)[0] == directory.service)
    if peer is None and not found:
        raise NotFound(
            f"neither {directory.service} nor its log has a device {wanted}",
            hint="see nefia tunnel list, or look for a part of the name with --search",
            reason="no_such_peer",
        )
    return found


def _mentions(entry: LoggedConnection, word: str) -> bool:
    """An address has to match whole, or a search for 10.77.0.2 would also find 10.77.0.23."""
    if word in addresses_of(entry):
        return True
    return any(word in folded(name) for name in (entry.name, entry.person_name))


def _cursor(position: Position) -> str:
    """Return text that sorts like the position."""
    first_handshake, number, public_key, _ = position
    return f"{first_handshake:012}-{number:08}-{public_key}"
