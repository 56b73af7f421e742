"""Checks the invariants between records, which every change preserves and relies on.

The checks run record by record on state from outside: on a snapshot when it is read, and on a
restore while every node applies it. Like all effects of applying, the rules and their messages may
therefore change only with a new feature level.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from nefia.base.errors import DataDamaged, InvalidArgument, TooLarge
from nefia.state.records import (
    Counters,
    DisabledKey,
    Event,
    Grant,
    Memory,
    PeerProfile,
    PeerSighting,
    Record,
    Request,
    Session,
    StateLimit,
    Statement,
    Task,
    TaskState,
    TunnelAccess,
    TunnelDefaults,
    TunnelPeer,
)
from nefia.state.tunnels.peers import find_conflict


class Consistency:
    """Checks the sessions and tasks of one state. The arguments are from its `Counters`."""

    def __init__(self, time_ms: int, last_task: int, last_token: int) -> None:
        self._time_ms = time_ms
        self._last_task = last_task
        self._last_token = last_token
        self._newest_task = 0
        self._sessions: set[str] = set()
        self._tokens: set[int] = set()
        """The tokens of the leased tasks."""
        self._keys: set[tuple[str, str]] = set()
        """The queue and key of each unfinished task that has a key."""

    def check(self, sessions: Iterable[Session], tasks: Iterable[Task]) -> None:
        """Check the next records; tasks come in order. Raises InvalidArgument, which is final."""
        for session in sessions:
            if session.id in self._sessions:
                raise InvalidArgument(f"Session {session.id} is there twice.")
            if session.last_used_ms > self._time_ms:
                raise InvalidArgument(f"Session {session.id} was used after the snapshot.")
            self._sessions.add(session.id)
        for task in tasks:
            self._check_task(task)

    def _check_task(self, task: Task) -> None:
        number = task.number
        if not self._newest_task < number <= self._last_task:
            raise InvalidArgument(f"Task {number} comes twice, too late, or from the future.")
        self._newest_task = number
        if not task.queue:
            raise InvalidArgument(f"Task {number} is in no queue.")
        if task.updated_ms > self._time_ms or task.token > self._last_token:
            raise InvalidArgument(f"Task {number} was changed after the snapshot.")
        if task.state is TaskState.LEASED:
            if task.token in self._tokens:
                raise InvalidArgument(f"Task {number} is leased under the token of another.")
            self._tokens.add(task.token)
        if task.key and not task.is_finished:
            place = task.queue, task.key
            if place in self._keys:
                raise InvalidArgument(f"Task {number} has the key of another that lives.")
            self._keys.add(place)


def checked(records: Iterable[tuple[str, Record]]) -> Iterator[tuple[str, Record]]:
    """Yield the records of a snapshot while checking them. Raises DataDamaged."""
    source = iter(records)
    kind, counters = next(source, ("", None))
    if not isinstance(counters, Counters):
        raise DataDamaged("the snapshot is incomplete: it does not begin with its counters")
    try:
        counters.check()
        yield kind, counters
        yield from _checked(source, counters)
    except (InvalidArgument, TooLarge) as error:
        raise DataDamaged(f"the snapshot contains an invalid record: {error.message}") from error


def _checked(
    records: Iterable[tuple[str, Record]], counters: Counters
) -> Iterator[tuple[str, Record]]:
    consistency = Consistency(counters.time_ms, counters.last_task, counters.last_token)
    names: set[object] = {Counters}
    peers: dict[tuple[str, str], TunnelPeer] = {}
    newest_event, last_expiry_ms = 0, 0
    for kind, record in records:
        match record:
            case Task():
                record.check()
                consistency.check((), (record,))
            case Session():
                record.check()
                consistency.check((record,), ())
            case Request():
                record.check()
                if record.id in names or record.expires_ms < last_expiry_ms:
                    raise InvalidArgument(f'Request "{record.id}" is there twice, or too late.')
                names.add(record.id)
                last_expiry_ms = record.expires_ms
            case Event():
                record.check()
                if newest_event and record.number != newest_event + 1:
                    raise InvalidArgument(f"Event {record.number} follows event {newest_event}.")
                newest_event = record.number
            case Memory() | PeerSighting() | DisabledKey() | PeerProfile() | TunnelDefaults():
                _check_keyed(record, names)
            case TunnelAccess():
                _check_keyed(record, names)
            case TunnelPeer():
                check_new_peer(record, peers)
            case Counters() | StateLimit() | Statement() | Grant():
                _check_single(kind, record, names)
        yield kind, record
    _check_peer_conflicts(peers.values(), counters.time_ms)


def _check_single(
    kind: str, record: Counters | StateLimit | Statement | Grant, seen: set[object]
) -> None:
    """A state has at most one record of this class, statement of a kind, or grant with a hash."""
    record.check()
    place: object = (Statement, record.kind) if isinstance(record, Statement) else type(record)
    if isinstance(record, Grant):
        place = Grant, record.hash
    if place in seen:
        raise InvalidArgument(f'The record "{kind}" is there twice.')
    seen.add(place)


def _check_keyed(
    record: Memory | PeerSighting | DisabledKey | PeerProfile | TunnelDefaults | TunnelAccess,
    seen: set[object],
) -> None:
    """A state has at most one record of this class for a service and a key."""
    record.check()
    key = record.key if isinstance(record, Memory) else getattr(record, "public_key", "")
    service = getattr(record, "service", "")
    place = type(record), service, key
    if place in seen:
        raise InvalidArgument(f'"{key or service}" is remembered twice.')
    seen.add(place)


def check_new_peer(
    peer: TunnelPeer, before: dict[tuple[str, str], TunnelPeer], level: int = 3
) -> None:
    """Check `peer` and add it to `before`. Raises InvalidArgument and TooLarge."""
    peer.check(level)
    if (peer.service, peer.public_key) in before:
        raise InvalidArgument(f"The key of the peer {peer.name} is there twice.")
    before[peer.service, peer.public_key] = peer


def _check_peer_conflicts(peers: Iterable[TunnelPeer], time_ms: int) -> None:
    if clash := find_conflict(peers, time_ms):
        raise InvalidArgument(clash)
