"""Checks the invariants between records, which every change preserves and relies on.

The checks run record by record on state from outside: on a snapshot when it is read, and on a
restore while every node applies it. Like all effects of applying, the rules and their messages may
therefore change only with a new feature level.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from nefia.base.errors import DataDamaged, InvalidArgument, TooLarge
from nefia.state.commands import OWN_QUEUE_PREFIX
from nefia.state.records import (
    DEAD,
    LEASED,
    Counters,
    DeadTaskFate,
    Event,
    KeyValue,
    Period,
    Record,
    Request,
    Session,
    Slot,
    SpentKey,
    Task,
    TunnelPeer,
)
from nefia.state.tunnels.peers import find_conflict


class Consistency:
    """Checks the records of one state. The arguments are from its `Counters`."""

    def __init__(self, time_ms: int, last_task: int, last_token: int) -> None:
        self._time_ms = time_ms
        self._last_task = last_task
        self._last_token = last_token
        self._newest_task = 0
        self._newest_event = 0
        self._last_expiry_ms = 0
        self._last_slot_expiry_ms = 0
        self._sessions: set[str] = set()
        self._tokens: set[int] = set()
        """The tokens of the leased tasks."""
        self._dead: set[int] = set()
        """The numbers of the dead tasks that may have a fate."""
        self._keys: set[tuple[str, str]] = set()
        """The queue and key of each unfinished task that has a key."""

    def check(self, sessions: Iterable[Session], tasks: Iterable[Task]) -> None:
        """Check the next records. Tasks must come in the order of their numbers.

        Raises InvalidArgument, after which this object must not be used again.
        """
        for session in sessions:
            if session.id in self._sessions:
                raise InvalidArgument(f"Session {session.id} is there twice.")
            if session.last_used_ms > self._time_ms:
                raise InvalidArgument(f"Session {session.id} was used after the snapshot.")
            self._sessions.add(session.id)
        for task in tasks:
            self.check_task(task)

    def check_next(self, record: Record) -> None:
        """Check the next record of a snapshot, of any class but `Task`."""
        match record:
            case Period():
                self.check_period(record)
            case DeadTaskFate():
                self.check_fate(record)
            case SpentKey():
                self.check_spent_key(record)
            case Session():
                self.check((record,), ())
            case KeyValue():
                self.check_key_value(record)
            case Request():
                self.check_request(record)
            case Slot():
                self.check_slot(record)
            case Event():
                self.check_event(record)

    def check_period(self, period: Period) -> None:
        """Check the record that makes a task a schedule's run for one period, such as a week.

        The record must come before its task, since it decides when the task is removed.
        """
        if not self._newest_task < period.number <= self._last_task:
            raise InvalidArgument(f"The period of task {period.number} is out of place.")

    def check_fate(self, fate: DeadTaskFate) -> None:
        """Check what has become of a dead task. The record must come after its task."""
        if fate.number not in self._dead:
            raise InvalidArgument(f"The fate of task {fate.number} is out of place.")
        self._dead.remove(fate.number)

    def check_spent_key(self, key: SpentKey) -> None:
        if key.number > self._last_task:
            raise InvalidArgument(f"The key of task {key.number} is from the future.")

    def check_key_value(self, pair: KeyValue) -> None:
        if pair.version > self._last_token:
            raise InvalidArgument(f'The key "{pair.key}" was changed after the snapshot.')

    def check_request(self, request: Request) -> None:
        """Check the next remembered request. They must come in the order of their expiry."""
        if request.expires_ms < self._last_expiry_ms:
            raise InvalidArgument(f'Request "{request.id}" comes too late.')
        self._last_expiry_ms = request.expires_ms

    def check_slot(self, slot: Slot) -> None:
        """Check the next slot. Slots must come in the order of their expiry too."""
        if slot.last.expires_ms < self._last_slot_expiry_ms:
            raise InvalidArgument(f'The slot "{slot.name}" comes too late.')
        self._last_slot_expiry_ms = slot.last.expires_ms

    def check_event(self, event: Event) -> None:
        if self._newest_event and event.number != self._newest_event + 1:
            raise InvalidArgument(f"Event {event.number} follows event {self._newest_event}.")
        self._newest_event = event.number

    def check_task(self, task: Task) -> None:
        number = task.number
        if not self._newest_task < number <= self._last_task:
            raise InvalidArgument(f"Task {number} comes twice, too late, or from the future.")
        self._newest_task = number
        if not task.queue:
            raise InvalidArgument(f"Task {number} is in no queue.")
        if task.updated_ms > self._time_ms or task.token > self._last_token:
            raise InvalidArgument(f"Task {number} was changed after the snapshot.")
        if task.state is LEASED:
            if task.token in self._tokens:
                raise InvalidArgument(f"Task {number} is leased under the token of another.")
            self._tokens.add(task.token)
        elif task.state is DEAD and not task.queue.startswith(OWN_QUEUE_PREFIX):
            self._dead.add(number)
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
    keys: defaultdict[type[Record], set[object]] = defaultdict(set)
    check_unique(counters, keys[Counters])  # So that a second `Counters` is refused below.
    peers: list[TunnelPeer] = []
    for kind, record in records:
        record.check()
        if type(record) is Task:
            # Tasks must come in ascending order, which rules out duplicates without a huge set.
            consistency.check_task(record)
        else:
            check_unique(record, keys[type(record)])
            consistency.check_next(record)
            if isinstance(record, TunnelPeer):
                peers.append(record)
        yield kind, record
    if clash := find_conflict(peers, counters.time_ms):
        raise InvalidArgument(clash)


def check_unique(record: Record, keys: set[object]) -> None:
    """Add the record's key to the `keys` of its class. Raises InvalidArgument if it is there.

    A class whose `stored.key` is None may repeat its records. In a class whose key has no fields,
    every record has the key (), so only one is allowed.
    """
    stored = record.stored
    key = stored.key_of(record)
    must_be_unique = stored.key is not None
    if must_be_unique and key in keys:
        raise InvalidArgument(f'The record "{stored.kind}" with the key {key!a} is there twice.')
    keys.add(key)
