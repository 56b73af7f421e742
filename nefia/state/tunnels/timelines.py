"""An index of the connection log, so that a page of it need not read all entries.

The log has an entry for each stretch of time in which a device was connected to the VPN. A
*timeline* is a sorted list of the positions of some entries, such as one person's. A search may
return too many entries, so its caller has to check each of them.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, TypeAlias

from nefia.state.records import Identity, LoggedConnection

Position: TypeAlias = tuple[int, int, str, str]
"""An entry's first handshake, number, public key and tunnel. Pages are sorted by it."""
Subject: TypeAlias = Identity | str | None
"""A person, a device's name or public key, or None for everybody."""

MAX_MENTIONS = 5000
"""If more entries mention a text, scanning the log fills a page sooner than sorting them would."""
ADDRESS_BUCKETS = 509
"""Addresses share this many lists. Every entry can have another public address, and a list for each
would take more memory than `footprint` counts. It is a prime, so each character matters."""
LONG_SECONDS = 24 * 3600
"""Few entries last longer. All others can be found by when they began."""


class Timelines:
    """For each subject, name and address, the positions of its entries in order."""

    def __init__(self) -> None:
        self._by_subject: dict[Subject, list[Position]] = {}
        self._by_name: dict[str, list[Position]] = {}
        self._by_address: dict[int, list[Position]] = {}
        self._long: list[Position] = []
        self._ids: dict[Identity, str] = {}
        """The id of everybody who has an entry. An id is a hash, which is slow to compute."""

    def of(self, subject: Subject) -> list[Position]:
        """Return a copy, which a thread may read."""
        return list(self._by_subject.get(subject, ()))

    def lasting_until(self, handshake: float) -> list[Position]:
        """Return a superset of the entries whose last handshake is at this time or later."""
        everybody = self._by_subject.get(None, [])
        border = (handshake - LONG_SECONDS,)
        earlier = self._long[: bisect_left(self._long, border)]
        return earlier + everybody[bisect_left(everybody, border) :]

    def mentioning(self, address: str, is_wanted: Callable[[str], bool]) -> list[Position] | None:
        """Return a superset of the entries with this address, or with a name that `is_wanted`.

        The entries of the peers of a tunnel's file are always among them, since only the file
        knows their names and tunnel addresses. None means that there are too many.
        """
        found = [each for name, each in self._by_name.items() if not name or is_wanted(name)]
        found.append(self._by_address.get(_bucket(address), []))
        if sum(map(len, found)) > MAX_MENTIONS:
            return None
        return sorted(set(chain(*found)))

    def people(self) -> dict[Identity, Position]:
        """Return everybody who has an entry, with the position of their newest entry."""
        return {who: self._by_subject[who][-1] for who in self._ids}

    def person_with_id(self, wanted: str) -> Identity | None:
        return next((who for who, its_id in self._ids.items() if its_id == wanted), None)

    def add(self, entry: LoggedConnection) -> None:
        position = _position(entry)
        for index, key in self._keys(entry):
            insort(index.setdefault(key, []), position)
        if _is_long(entry):
            insort(self._long, position)
        if entry.identity and entry.identity not in self._ids:
            self._ids[entry.identity] = entry.identity.id

    def remove(self, entry: LoggedConnection) -> None:
        position = _position(entry)
        for index, key in self._keys(entry):
            positions = index[key]
            del positions[bisect_left(positions, position)]
            if not positions:
                del index[key]
        if _is_long(entry):
            del self._long[bisect_left(self._long, position)]
        if entry.identity and entry.identity not in self._by_subject:
            del self._ids[entry.identity]

    def _keys(self, entry: LoggedConnection) -> Iterator[tuple[dict[Any, list[Position]], object]]:
        """Yield each index with each key under which it lists the entry."""
        for subject in {None, entry.public_key, entry.name or None, entry.identity}:
            yield self._by_subject, subject
        yield self._by_name, entry.name  # It is "" for a peer of the tunnel's file.
        if entry.person_name not in ("", entry.name):
            yield self._by_name, entry.person_name
        for bucket in set(map(_bucket, addresses_of(entry))):
            yield self._by_address, bucket


def addresses_of(entry: LoggedConnection) -> set[str]:
    """Return the public address and the tunnel addresses, without a port or a prefix length."""
    public_address = entry.endpoint.rpartition(":")[0].strip("[]")
    return {public_address, *[each.partition("/")[0] for each in entry.addresses]}


def place_of(position: Position) -> tuple[str, str, int]:
    """Return the key of the entry in its table."""
    _, number, public_key, service = position
    return service, public_key, number


def _is_long(entry: LoggedConnection) -> bool:
    return entry.last_handshake - entry.first_handshake > LONG_SECONDS


def _bucket(address: str) -> int:
    return int.from_bytes(address.encode(errors="replace")) % ADDRESS_BUCKETS


def _position(entry: LoggedConnection) -> Position:
    return entry.first_handshake, entry.number, entry.public_key, entry.service
