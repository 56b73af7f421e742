"""Collects a service's recent output from all members, for `nefia service logs`.

Each member's guard keeps a tail of each service (`guard.output`), and a unit's lines are in its
machine's journal. The member that is asked puts the answers into the order of the tenures. It goes
by their terms, since the machines' clocks may differ, and by the clocks only where a term is
unknown.
"""

import heapq
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import cmp_to_key
from operator import attrgetter
from pathlib import Path
from typing import Annotated

import msgspec
import trio
from msgspec import Meta, Struct
from msgspec.structs import replace

from nefia.api.service_logs import MAX_LOG_ENTRIES, EntryKind, LogEntry, ServiceLog, ServiceLogs
from nefia.base.clock import NodeClock
from nefia.base.container import guard_log_command, is_container
from nefia.base.errors import NefiaError, NotFound, PeerUnreachable, ServiceFailed
from nefia.config import ServiceConfig
from nefia.guard.ipc import MAX_TAIL_BYTES, MAX_TAIL_ENTRIES
from nefia.net.call import Call, Form
from nefia.node.node import Node
from nefia.services import unit_journal
from nefia.services.former_variables import mask_of
from nefia.services.interface import Guard
from nefia.state.codec import Malformed

ASK_SECONDS = 2.0
READ_SECONDS = 1.5
"""How long a member waits for its guard and its journal. Its error still arrives in time."""
MAX_MEMBER_BYTES = 2 * MAX_TAIL_BYTES
MAX_PAGE_BYTES = 512 * 1024
BEGINNING = 1
"""The position before all entries of a tail. Unlike 0, it says that the caller follows the tail."""


class _Wanted(Struct):
    service: str
    count: Annotated[int, Meta(ge=1, le=MAX_LOG_ENTRIES)]
    cursor: str
    """The number of the guard's last entry, a space, and the journal's cursor; or ""."""


class _Found(Struct):
    """One member's entries."""

    entries: list[LogEntry]
    cursor: str
    is_known: bool
    """False if the member has no such service, and has never run one."""
    unit: str = ""
    namespace: str = ""
    """The journal's namespace, if the unit prints into one."""


def _as_json[T](kind: type[T]) -> Form[T]:
    def decode(data: bytes) -> T:
        try:
            return msgspec.json.decode(data, type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise Malformed(str(error)) from None

    return Form(msgspec.json.encode, decode)


SERVICE_LOG = Call(
    100,
    _as_json(_Wanted),
    _as_json(_Found),
    max_answer_bytes=MAX_MEMBER_BYTES + 1024,
    max_running=2,
)


class LogCollector:
    """Answers `service_logs` on one node, and the other members' calls for it.

    `services` returns the configured services, and `guard` this node's guard if it has one.
    """

    def __init__(
        self,
        node: Node,
        clock: NodeClock,
        services: Callable[[], Sequence[ServiceConfig]],
        guard: Callable[[], Guard | None],
        state_dir: Path,
    ) -> None:
        self._node = node
        self._clock = clock
        self._services = services
        self._guard = guard
        self._state_dir = state_dir
        self._reading = trio.Lock()
        """However many ask, the guard gets one question at a time, and so does the journal."""
        node.calls.serve(SERVICE_LOG, lambda peer, wanted: self._read(wanted))

    async def collect(self, request: ServiceLogs) -> ServiceLog:
        """Raises NotFound if no member that has answered knows the service."""
        found: dict[str, _Found] = {}
        not_asked: dict[str, str] = {}

        async def ask(member: str) -> None:
            # Even a caller that wants no entry needs the position of the newest.
            wanted = _Wanted(request.name, max(request.lines, 1), request.after.get(member, ""))
            try:
                found[member] = await self._ask(member, wanted)
            except NefiaError as error:
                not_asked[member] = error.message

        async with trio.open_nursery() as nursery:
            for member in self._servers():
                nursery.start_soon(ask, member)
        if found and not any(each.is_known for each in found.values()):
            raise NotFound(f'there is no service "{request.name}"', hint="see nefia service list")
        entries = in_order(found[member].entries for member in sorted(found))
        unit = next((each.unit for each in found.values() if each.unit), "")
        namespace = max((each.namespace for each in found.values()), default="")
        return ServiceLog(
            entries=_newest(entries, request.lines, MAX_PAGE_BYTES, marks_gap=bool(request.after)),
            cursors=request.after | {member: each.cursor for member, each in found.items()},
            not_asked=dict(sorted(not_asked.items())),
            archive=_archive(request.name, unit, namespace),
        )

    def _servers(self) -> Iterator[str]:
        """Yield the members that may have run a service. One that is not heard may be a server."""
        health = self._node.member_health
        for member in sorted(health.members | {self._node.node_id}):
            report = health.report_of(member)
            if report is None or report.may_lead:
                yield member

    async def _ask(self, member: str, wanted: _Wanted) -> _Found:
        if member == self._node.node_id:
            return await self._read(wanted)
        if member not in self._node.member_health.connected():
            raise PeerUnreachable("it is not connected")
        found = await self._node.calls.ask(member, SERVICE_LOG, wanted, ASK_SECONDS)
        return replace(found, entries=[replace(each, node_id=member) for each in found.entries])

    # This node's own entries.

    async def _read(self, wanted: _Wanted) -> _Found:
        """Raises NefiaError."""
        with self._clock.deadline_scope(self._clock.now() + READ_SECONDS):
            async with self._reading:
                service = next((it for it in self._services() if it.name == wanted.service), None)
                if service is not None and service.units:
                    return await self._read_unit(service, wanted)
                found = await self._read_tail(wanted)
                return replace(found, is_known=found.is_known or service is not None)
        raise ServiceFailed("its guard or its journal does not answer")

    async def _read_tail(self, wanted: _Wanted) -> _Found:
        number = wanted.cursor.partition(" ")[0]
        after = int(number) if re.fullmatch("[0-9]{1,19}", number) else 0
        guard = self._guard()
        tail = await guard.tail(wanted.service, after, wanted.count) if guard else None
        if tail is None:
            return _Found([], str(BEGINNING), is_known=False)
        entries = [self._entry(it.kind, it.term or None, it.time, it.text) for it in tail.entries]
        if tail.has_gap and entries:
            entries.insert(0, _gap_before(entries[0]))
        last = tail.entries[-1].number if tail.entries else after or BEGINNING
        return _Found(entries, str(last), is_known=True)

    async def _read_unit(self, service: ServiceConfig, wanted: _Wanted) -> _Found:
        """Put the journal's lines between the guard's marks, which have the terms."""
        [unit] = service.units
        number, _, cursor = wanted.cursor.partition(" ")
        tail = await self._read_tail(_Wanted(wanted.service, MAX_TAIL_ENTRIES, number))
        try:
            records = await unit_journal.read_journal(unit, cursor, wanted.count)
            lines, last = await trio.to_thread.run_sync(
                lambda: unit_journal.lines_of(records, mask_of(self._state_dir, service), cursor),
                abandon_on_cancel=True,
            )
        except (OSError, msgspec.MsgspecError) as error:
            raise ServiceFailed(f"its journal cannot be read: {error}") from None
        printed = [self._entry("line", None, line.time, line.text) for line in lines]
        entries = _with_terms(heapq.merge(tail.entries, printed, key=attrgetter("at")))
        entries = _newest(entries, MAX_LOG_ENTRIES, MAX_MEMBER_BYTES, marks_gap=bool(cursor))
        namespace = max((line.namespace for line in lines), default="")
        position = f"{tail.cursor} {last or cursor}"
        return _Found(entries, position, is_known=True, unit=unit, namespace=namespace)

    def _entry(self, kind: EntryKind, term: int | None, time: float, text: str) -> LogEntry:
        # All times have the same length, so that they can be compared as text.
        at = datetime.fromtimestamp(time, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        return LogEntry(self._node.node_id, kind, term, at, text)


def in_order(members: Iterable[Sequence[LogEntry]]) -> list[LogEntry]:
    """Merge the members' entries. Those of one member stay in their order."""

    def compare(one: LogEntry, other: LogEntry) -> int:
        if one.term is not None and other.term is not None and one.term != other.term:
            return one.term - other.term
        return -1 if one.at < other.at else 1

    return list(heapq.merge(*members, key=cmp_to_key(compare)))


def _with_terms(entries: Iterable[LogEntry]) -> list[LogEntry]:
    """Give each of one member's entries that lacks a term that of the entry before it."""
    filled = []
    term = None
    for entry in entries:
        term = entry.term or term
        filled.append(replace(entry, term=term))
    return filled


def _newest(
    entries: list[LogEntry], count: int, max_bytes: int, *, marks_gap: bool
) -> list[LogEntry]:
    """Return the last entries that are within both limits."""
    kept: list[LogEntry] = []
    for entry in reversed(entries):
        max_bytes -= len(msgspec.json.encode(entry)) + len(",")
        if len(kept) == count or max_bytes < 0:
            if marks_gap and kept:
                kept.append(_gap_before(kept[-1]))
            break
        kept.append(entry)
    return kept[::-1]


def _gap_before(entry: LogEntry) -> LogEntry:
    return replace(entry, kind="gap", text="")


def _archive(service: str, unit: str, namespace: str) -> str:
    if unit:
        option = [f"--namespace=+{namespace}"] if namespace else []
        return shlex.join(["journalctl", *option, "-u", unit])
    if is_container():
        return guard_log_command()
    return f"{guard_log_command()} --grep 'service={service} '"
