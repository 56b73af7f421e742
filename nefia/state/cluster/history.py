"""The cluster's history: elections, membership changes and recoveries (`nefia cluster history`).

Events come from two kinds of log entries. Every configuration has a `Note` that says what it
changed, so a membership change cannot be committed without its event. All other events are
`RecordEvent` commands. The first of each term says that the leader was elected and why. It also has
the leader's wall clock, which converts the cluster time of later notes to UTC. So past events keep
their times when a clock jumps, or when an outage of the whole cluster stops cluster time.
"""

from collections.abc import Iterable

from nefia.api.history import CommandFailed, Happening, MembersChanged, Moved
from nefia.raft.configuration import ADDED, BOOTSTRAPPED, MOVED, Configuration
from nefia.state.cluster.events import encode_detail
from nefia.state.commands import RecordEvent
from nefia.state.limits import MAX_EVENTS
from nefia.state.records import Event, Outcome, TimeOutcome
from nefia.state.tables import Table, page_of

COMMAND_FAILED = CommandFailed.kind()
_OF_MEMBERS = {kind.code(): kind for kind in MembersChanged.__subclasses__()}


class History:
    """The newest `MAX_EVENTS` events, which are numbered consecutively."""

    def __init__(self, events: Iterable[Event]) -> None:
        self.table: Table[int, Event] = Table((event.number, event) for event in events)
        self._newest = max(self.table.records, default=0)
        failures = [e.index for e in self.table.records.values() if e.kind == COMMAND_FAILED]
        self.failed_index = max(failures, default=None)
        """The index of the newest entry with a failed command, or None."""

    def record(self, index: int, time_ms: int, command: RecordEvent) -> Outcome:
        self._append(
            Event(
                number=self._newest + 1,
                index=index,
                term=command.term,
                kind=command.kind,
                node_id=command.node_id,
                detail=command.detail,
                reason=command.reason,
                time_ms=time_ms,
                utc_ms=command.utc_ms,
                asked_by=command.asked_by,
            )
        )
        return TimeOutcome()

    def configured(self, index: int, term: int, time_ms: int, configuration: Configuration) -> None:
        """Record the event of a committed configuration, if it has a note."""
        note = configuration.note
        if not note.kind:
            return
        made_ms = note.time_ms or time_ms
        self._append(
            Event(
                number=self._newest + 1,
                index=index,
                term=term,
                kind=note.kind,
                node_id=note.node_id,
                detail=_detail(configuration),
                reason=note.reason,
                time_ms=made_ms,
                utc_ms=note.utc_ms or made_ms + self._utc_offset_ms,
                asked_by=note.asked_by,
            )
        )

    def failed(self, index: int, time_ms: int, action: str) -> None:
        """Record that a command of entry `index` could not be applied on any node."""
        newest = self.table.records.get(self._newest)
        self._append(
            Event(
                number=self._newest + 1,
                index=index,
                term=newest.term if newest else 0,
                kind=COMMAND_FAILED,
                node_id="",
                detail=f"{action} could not be applied, and has changed nothing",
                reason="",
                time_ms=time_ms,
                utc_ms=time_ms + self._utc_offset_ms,
            )
        )
        self.failed_index = index

    @property
    def never_had_peers(self) -> bool:
        """True if the cluster never had a second member. False once its first event is dropped."""
        kinds = {event.kind for event in self.table.records.values()}
        return BOOTSTRAPPED in kinds and ADDED not in kinds

    def newest(self, limit: int) -> list[Event]:
        """Return up to `limit` of the newest events that fit into one answer, oldest first."""
        page, _ = page_of((self.table.records[n] for n in reversed(self.numbers())), limit)
        return list(reversed(page))

    def after(self, number: int) -> list[Event]:
        first = max(number + 1, self.numbers().start)
        return [self.table.records[n] for n in range(first, self._newest + 1)]

    def numbers(self) -> range:
        return range(self._newest - len(self.table.records) + 1, self._newest + 1)

    @property
    def _utc_offset_ms(self) -> int:
        newest = self.table.records.get(self._newest)
        return newest.utc_ms - newest.time_ms if newest else 0

    def _append(self, event: Event) -> None:
        self._newest = event.number
        self.table.put(event.number, event)
        if len(self.table.records) > MAX_EVENTS:
            self.table.remove(event.number - MAX_EVENTS)


def _detail(configuration: Configuration) -> str:
    """Return the event's detail: a moved member's address, or else the voters and learners.

    Each member makes this text itself, so a change of it needs a new feature level. Otherwise the
    digests of mixed versions would differ.
    """
    note = configuration.note
    if note.kind == MOVED and (moved := configuration.get(note.node_id)):
        what: Happening = Moved(moved.address)
    else:
        voters = configuration.voters
        learners = configuration.ids - configuration.voters
        kind = _OF_MEMBERS.get(note.kind, MembersChanged)
        what = kind(tuple(sorted(voters)), tuple(sorted(learners)))
    return encode_detail(what, configuration.features if what.code() else 0)
