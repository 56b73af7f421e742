"""An index of the connection log, so that a page of it need not read all entries."""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import TypeAlias

from nefia.state.records import Identity, LoggedConnection

Position: TypeAlias = tuple[int, int, str, str]
"""An entry's first handshake, number, public key and tunnel. Pages are sorted by it."""
Subject: TypeAlias = Identity | str | None
"""A person, a device's name or public key, or None for everybody."""


class Timelines:
    """For each subject, the positions of its entries in order."""

    def __init__(self) -> None:
        self._positions: dict[Subject, list[Position]] = {}

    def of(self, subject: Subject) -> list[Position]:
        """Return a copy, which a thread may read."""
        return list(self._positions.get(subject, ()))

    def people(self) -> dict[Identity, Position]:
        """Return everybody who has an entry, with the newest one."""
        timelines = self._positions.items()
        return {who: positions[-1] for who, positions in timelines if isinstance(who, Identity)}

    def add(self, entry: LoggedConnection) -> None:
        position = _position(entry)
        for subject in _subjects(entry):
            insort(self._positions.setdefault(subject, []), position)

    def remove(self, entry: LoggedConnection) -> None:
        position = _position(entry)
        for subject in _subjects(entry):
            positions = self._positions[subject]
            del positions[bisect_left(positions, position)]
            if not positions:
                del self._positions[subject]


def place_of(position: Position) -> tuple[str, str, int]:
    """Return the key of the entry in its table."""
    _, number, public_key, service = position
    return service, public_key, number


def _position(entry: LoggedConnection) -> Position:
    return entry.first_handshake, entry.number, entry.public_key, entry.service


def _subjects(entry: LoggedConnection) -> set[Subject]:
    return {None, entry.public_key, entry.name or None, entry.identity}
