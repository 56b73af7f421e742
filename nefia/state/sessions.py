"""SSH sessions. A session lasts until it is closed, its TTL ends or its idle timeout runs out."""

from collections.abc import Iterable, Iterator
from itertools import takewhile

from msgspec.structs import replace
from sortedcontainers import SortedList

from nefia.state import footprint
from nefia.state.commands import CloseSession, OpenSession, TouchSession, UpdateSession
from nefia.state.limits import (
    MAX_EXPIRIES_PER_APPLY,
    MAX_SESSIONS,
    MAX_SESSIONS_BYTES,
    MIN_SESSION_ID_DIGITS,
)
from nefia.state.records import Outcome, Refusal, Session, SessionOutcome
from nefia.state.tables import Table, page_of


def updated(session: Session, command: UpdateSession, now: int) -> Session:
    cwd = session.cwd if command.cwd is None else command.cwd
    labels = session.labels if command.labels is None else command.labels
    return replace(session, cwd=cwd, labels=labels, last_used_ms=now)


class Sessions:
    """All sessions and their indexes. Only `table` is replicated; the rest is derived from it.

    `now` is always the time of the state. An expired session is invisible to all callers, even
    before the next collection removes it.
    """

    def __init__(self, sessions: Iterable[Session]) -> None:
        self.table: Table[str, Session] = Table((session.id, session) for session in sessions)
        records = self.table.records
        self.ids: SortedList[str] = SortedList(records)
        self._ids_of_host: dict[str, SortedList[str]] = {}
        for session in records.values():
            self._ids_of_host.setdefault(session.host, SortedList()).add(session.id)
        self._by_expiry: SortedList[tuple[int, str]] = SortedList(
            (session.expires_ms, session.id) for session in records.values()
        )
        self.size_bytes = sum([session.size_bytes for session in records.values()])
        self.footprint_bytes = sum(map(footprint.of_session, records.values()))
        """The bytes that the sessions count against the state limit."""
        self.format3 = False
        """True while an entry of the first release is applied (`entries_format3`)."""

    # Commands.

    def open(self, command: OpenSession, now: int) -> Outcome:
        former = self.table.records.get(command.id)
        if former is not None and now < former.expires_ms:
            return Refusal("conflict", f"There is a session {command.id} already.")
        if former is not None:
            self._remove(former)
        session = Session(
            id=command.id,
            host=command.host,
            root=command.root,
            cwd=command.cwd,
            user=command.user,
            shell=command.shell,
            labels=command.labels,
            created_ms=now,
            last_used_ms=now,
            ttl_end_ms=now + command.ttl_ms,
            idle_timeout_ms=command.idle_timeout_ms,
        )
        if not self._has_room(1, session.size_bytes):
            self.expire(now)  # Collect expired sessions early, to make room.
        if not self._has_room(1, session.size_bytes):
            return self._full()
        self.insert(session)
        return SessionOutcome(session)

    def insert(self, session: Session) -> None:
        """Add a session whose id is not in use."""
        self.table.put(session.id, session)
        self.ids.add(session.id)
        self._ids_of_host.setdefault(session.host, SortedList()).add(session.id)
        self._by_expiry.add((session.expires_ms, session.id))
        self.size_bytes += session.size_bytes
        self.footprint_bytes += footprint.of_session(session)

    def touch(self, command: TouchSession, now: int) -> Outcome:
        session = self.find(command.id, now)
        if isinstance(session, Refusal):
            return session
        return self._use(session, replace(session, last_used_ms=now))

    def update(self, command: UpdateSession, now: int) -> Outcome:
        session = self.find(command.id, now)
        if isinstance(session, Refusal):
            return session
        new = updated(session, command, now)
        added_bytes = new.size_bytes - session.size_bytes
        if added_bytes > 0 and not self._has_room(0, added_bytes):
            return self._full()
        self.size_bytes += added_bytes
        self.footprint_bytes += footprint.of_session(new) - footprint.of_session(session)
        return self._use(session, new)

    def close(self, command: CloseSession, now: int) -> Outcome:
        session = self.find(command.id, now)
        if isinstance(session, Refusal):
            return session
        self._remove(session)
        return SessionOutcome(session)

    # Time.

    def expire(self, now: int) -> bool:
        """Remove a bounded number of expired sessions. Returns True if none are left overdue."""
        for _ in range(MAX_EXPIRIES_PER_APPLY):
            if not self._by_expiry or self._by_expiry[0][0] > now:
                return True
            self._remove(self.table.records[self._by_expiry[0][1]])
        return False

    def next_expiry_ms(self, now: int, gc_ms: int) -> int | None:
        """Return when the next session expires, or the next collection (every `gc_ms`) has work."""
        following = next(self._by_expiry.irange((now + 1, ""), inclusive=(True, True)), None)
        times = [] if following is None else [following[0]]
        if self._by_expiry and (first_ms := self._by_expiry[0][0]) <= now:
            until_collection_ms = -first_ms % gc_ms
            times.append(first_ms + until_collection_ms)
        return min(times, default=None)

    # Reading.

    def find(self, prefix: str, now: int) -> Session | Refusal:
        """Return the session whose id is `prefix`, or else the only one whose id starts with it."""
        exact = self.table.records.get(prefix)
        if exact is not None and now < exact.expires_ms:
            return exact
        if len(prefix) < MIN_SESSION_ID_DIGITS:
            return Refusal("not_found", f'There is no session "{prefix}".')
        following = self.ids.irange(prefix, inclusive=(True, True))
        matching = self._alive(takewhile(lambda found: found.startswith(prefix), following), now)
        first = next(matching, None)
        second = next(matching, None)
        if first is None:
            return Refusal("not_found", f'There is no session "{prefix}".')
        if second is not None:
            return Refusal("conflict", f'Several session ids begin with "{prefix}".')
        return first

    def page(
        self, host: str, limit: int, cursor: str, now: int
    ) -> tuple[tuple[Session, ...], str | None]:
        """See `Machine.list_sessions`."""
        ids = self._ids_of_host.get(host, SortedList()) if host else self.ids
        following = ids.irange(cursor, inclusive=(False, True))
        page, more = page_of(self._alive(following, now), limit)
        return page, page[-1].id if more else None

    def _alive(self, ids: Iterable[str], now: int) -> Iterator[Session]:
        sessions = (self.table.records[session_id] for session_id in ids)
        return (session for session in sessions if now < session.expires_ms)

    # Keeping the indexes in step with the table.

    def _has_room(self, added: int, added_bytes: int) -> bool:
        return len(self.ids) + added <= MAX_SESSIONS and (
            self.format3 or self.size_bytes + added_bytes <= MAX_SESSIONS_BYTES
        )

    def _full(self) -> Refusal:
        return Refusal(
            "overloaded",
            f"There are {len(self.ids)} sessions, which take {self.size_bytes} bytes. At most "
            f"{MAX_SESSIONS} and {MAX_SESSIONS_BYTES} are allowed.",
        )

    def _use(self, old: Session, new: Session) -> SessionOutcome:
        self.table.put(new.id, new)
        self._by_expiry.remove((old.expires_ms, old.id))
        self._by_expiry.add((new.expires_ms, new.id))
        return SessionOutcome(new)

    def _remove(self, session: Session) -> None:
        self.table.remove(session.id)
        self.size_bytes -= session.size_bytes
        self.footprint_bytes -= footprint.of_session(session)
        self.ids.remove(session.id)
        self._by_expiry.remove((session.expires_ms, session.id))
        ids_of_host = self._ids_of_host[session.host]
        ids_of_host.remove(session.id)
        if not ids_of_host:
            del self._ids_of_host[session.host]
