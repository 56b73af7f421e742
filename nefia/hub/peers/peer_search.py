"""Filters, orders and pages a tunnel's peers.

A search does not look at each peer. It runs over one text of all their words, which `str.find`
reads a hundred times as fast, and then checks only the peers that it has hit.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property
from heapq import nsmallest
from itertools import accumulate, chain
from operator import attrgetter

from attrs import frozen
from msgspec.structs import replace

from nefia.api.hub.tunnels import Order, TunnelList
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.lost_keys import is_placeholder
from nefia.hub.search import Search, folded
from nefia.state.tables import page_of
from nefia.state.tunnels.validation import is_host, span_of

LEFT_OUT = "left_out"
"""Shown as the state of an active peer that the hub cannot serve."""
_AMONG_CONNECTED = "+"
"""Begins a cursor that lies among the connected peers. No name begins like that."""


@frozen
class HubState:
    """What only the running hub knows about its peers."""

    now_ms: int
    connected: Collection[str] = frozenset()
    """The public keys of the peers with a recent handshake."""
    is_left_out: Callable[[str], bool] = lambda public_key: False
    last_handshake: Callable[[str], int] = lambda public_key: 0
    """Returns its Unix time, also if it was with an earlier leader, or else 0."""
    outdated: Callable[[KnownPeer], Sequence[str]] = lambda peer: ()


@frozen
class PeerSearch:
    """The indexes are built by the first request that needs them."""

    peers: Sequence[KnownPeer]
    """All peers, sorted by cursor. The indexes hold positions in this list."""

    def page(self, request: TunnelList, hub: HubState) -> tuple[Sequence[KnownPeer], str | None]:
        """Return the peers that the request asks for, and the cursor of the next page."""
        filters = replace(
            request,
            search=composed(request.search),
            owner=composed(request.owner),
            group=as_stored(request.group),
        )
        if request.order:
            return self._sorted_page(filters, hub, request.order)
        cursor = request.cursor.removeprefix(_AMONG_CONNECTED)
        if not request.connected_first:
            found = self._passing(filters, hub, cursor, connected=request.connected or None)
        elif request.cursor and not request.cursor.startswith(_AMONG_CONNECTED):
            found = self._passing(filters, hub, cursor, connected=False)
        else:
            first = self._passing(filters, hub, cursor, connected=True)
            found = chain(first, self._passing(filters, hub, "", connected=False))
        page, more = page_of(found, request.limit)
        if not more:
            return page, None
        last = page[-1]
        if request.connected_first and last.public_key in hub.connected:
            return page, _AMONG_CONNECTED + last.cursor
        return page, last.cursor

    def _sorted_page(
        self, filters: TunnelList, hub: HubState, order: Order
    ) -> tuple[Sequence[KnownPeer], str | None]:
        def cursor(peer: KnownPeer) -> str:
            return f"{_rank(peer, hub, order)} {peer.cursor}"

        found = self._passing(filters, hub, "", connected=filters.connected or None)
        later = (each for each in found if cursor(each) > filters.cursor)
        page, more = page_of(nsmallest(filters.limit + 1, later, cursor), filters.limit)
        return page, cursor(page[-1]) if more else None

    def _passing(
        self, filters: TunnelList, hub: HubState, cursor: str, *, connected: bool | None
    ) -> Iterator[KnownPeer]:
        """Yield the peers after `cursor` that pass the filters.

        `connected` selects the connected peers (True), the others (False), or both (None).
        """
        if filters.connected and not connected:
            return
        start = bisect_right(self.peers, cursor, key=attrgetter("cursor"))
        search = Search.of(filters.search)
        for peer in map(self.peers.__getitem__, self._candidates(filters, hub, start, connected)):
            key = peer.public_key
            if filters.never_used and (hub.last_handshake(key) or is_placeholder(key)):
                continue
            if filters.outdated and not hub.outdated(peer):
                continue
            state = LEFT_OUT if hub.is_left_out(key) else peer.state.value
            is_wanted = connected in (None, key in hub.connected) and filters.state in (None, state)
            if is_wanted and peer.passes(filters, search, hub.now_ms):
                yield peer

    def _candidates(
        self, filters: TunnelList, hub: HubState, start: int, connected: bool | None
    ) -> Iterable[int]:
        """Return the positions from `start` on at which a peer may pass, in order."""
        keys: Collection[str] | None = None
        search = Search.of(filters.search)
        word = search.longest_word or folded(filters.owner or filters.group)
        if filters.search and filters.search in self._positions:
            keys = [filters.search]
        elif connected and (not word or len(hub.connected) < self._text.count(word)):
            keys = hub.connected
        if keys is not None:
            return sorted([at for key in keys if (at := self._positions.get(key, -1)) >= start])
        if word in search.addresses:  # A router's words need not have it.
            routers = (at for at in self._routers if at >= start)
            return sorted({*self._containing(word, start), *routers})
        return self._containing(word, start) if word else range(start, len(self.peers))

    def _containing(self, word: str, start: int) -> Iterator[int]:
        while (hit := self._text.find(word, self._offsets[start])) >= 0:
            start = bisect_right(self._offsets, hit)
            yield start - 1

    @cached_property
    def _positions(self) -> dict[str, int]:
        return {peer.public_key: at for at, peer in enumerate(self.peers)}

    @cached_property
    def _routers(self) -> list[int]:
        return [at for at, it in enumerate(self.peers) if not all(map(is_host, it.allowed_ips))]

    @cached_property
    def _words(self) -> list[str]:
        return [folded(" ".join(peer.searched)) for peer in self.peers]

    @cached_property
    def _text(self) -> str:
        return "".join(self._words)

    @cached_property
    def _offsets(self) -> list[int]:
        """Where each peer's words begin in `_text`, and where the last one's end."""
        return [0, *accumulate(map(len, self._words))]


def _rank(peer: KnownPeer, hub: HubState, order: Order) -> str:
    """Return a text that sorts like the value, so that it can be part of a cursor."""
    match order:
        case "name":
            return peer.name.casefold()
        case "group":
            return peer.group.casefold()
        case "address":
            return "".join([f"{span_of(ip)[0]:040}" for ip in peer.allowed_ips[:1]])
        case "last_seen":
            return f"{hub.last_handshake(peer.public_key):020}"
        case "expires":
            return f"{peer.expires_ms:020}" if peer.expires_ms else "never"
