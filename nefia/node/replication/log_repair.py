"""Fills a gap in the log from another member while there is no leader to do it.

Suppose that corruption has cost this node entries 50 to 59, but it still has 60 to 70. If no other
live node has entry 70, only this node can win an election. Yet it may not campaign with a gap.

Entry 60 serves as the *anchor*: a member that has it with the same term also has the missing
entries (log matching, Raft paper 5.3). Entries that all members have compacted come as a snapshot
instead (`node.snapshot.repair`).
"""

from collections.abc import Callable, Iterable

import structlog
from attrs import frozen

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import DataDamaged, DiskFailed, NefiaError
from nefia.net.call import Call, Form
from nefia.net.calls import Calls
from nefia.net.channel import MAX_FRAME_BYTES
from nefia.node.replication.replica import FETCH_BYTES, Replica
from nefia.raft.entries import Entry, EntryId, Gap
from nefia.raft.repair import tail_gap
from nefia.raft.validation import why_unsupported
from nefia.state.codec import decode_entries, encode_entries
from nefia.storage.interface import LogStore

LEADER_WAIT_SECONDS = 3.0
"""The time to wait for a leader before each round of requests to the members."""
ASK_SECONDS = 5.0
MAX_FILL_BYTES = 64 * 1024 * 1024
"""The limit on fetched entries held in memory. The rest of a larger gap is filled next time."""

_log = structlog.get_logger("nefia.node")


@frozen
class MissingEntries:
    """Requests the entries `first` to `last`, provided that entry `last` has `term`."""

    first: int
    last: int
    term: int


ENTRIES: Form[tuple[Entry, ...]] = Form(encode_entries, decode_entries)
MAX_ENTRIES_BYTES = MAX_FRAME_BYTES - 1
MISSING_ENTRIES = Call(1, MissingEntries, ENTRIES, max_bytes=64, max_answer_bytes=MAX_ENTRIES_BYTES)


class LogRepair:
    """Requests the entries that this node's log lacks, and answers the requests of others.

    `linked()` names the nodes that this one has links to, since its log may have lost some members.
    """

    def __init__(
        self,
        replica: Replica,
        store: LogStore,
        clock: NodeClock,
        calls: Calls,
        linked: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.unfilled_index = 0
        """The first missing entry, if no member could supply it in the last round."""
        self._linked = linked
        self._replica = replica
        self._store = store
        self._clock = clock
        self._calls = calls
        calls.serve(MISSING_ENTRIES, self._answer)

    async def run(self) -> None:
        """Run until the log is repaired. Filling a gap ends `Replica.run`, to reload the log."""
        raft = self._replica.raft
        while raft.hard_state.repair is not None:
            await sleep(self._clock, LEADER_WAIT_SECONDS)
            if raft.election.hears_leader or raft.write_in_flight:
                continue
            end = raft.log.end
            stored = await self._store.load(0)
            if stored.last_index > end.index and await self._halt(end):
                self._replica.end(DataDamaged("a snapshot has closed the gap; reloading the log"))
                return
            gap = stored.corruption
            if not isinstance(gap, Gap):
                gap = tail_gap(raft.hard_state.repair, end.index)
            peers = {*raft.log.configuration.ids, *self._linked()} - {raft.node_id}
            for peer in sorted(peers):
                entries = await self._missing(peer, gap, end) if gap else []
                if entries and await self._halt(end):
                    await self._fill(peer, entries)
                    return
            self.unfilled_index = end.index + 1

    async def _missing(self, peer: str, gap: Gap, end: EntryId) -> list[Entry]:
        """Fetch the gap's entries from `peer`. `end` is the last entry before the gap."""
        anchor = gap.behind
        first = end.index + 1
        # If the gap is at the end of the log, a leader may have replaced the entries before it. So
        # fetch the entry at `end` too, and compare it.
        is_at_end_of_log = gap.behind == gap.end
        if is_at_end_of_log and end.index > self._replica.raft.commit_index:
            first -= 1
        found = await self._entries(peer, first, anchor)
        if not found and anchor.index > end.index + 1:
            # The last lost entry is an equally good anchor. If its term is unknown, that of the
            # next entry will do, because adjacent entries of one term come from one leader.
            term = await self._store.term_before(anchor) or anchor.term
            found = await self._entries(peer, first, EntryId(term, anchor.index - 1))
        if found and first == end.index and found.pop(0).term != end.term:
            return []
        return found if found and found[0].term >= end.term else []

    async def _entries(self, peer: str, begin: int, anchor: EntryId) -> list[Entry]:
        """Fetch the entries from `begin` on, if `peer` has the entry `anchor`."""
        found: list[Entry] = []
        size_bytes = 0
        while size_bytes < MAX_FILL_BYTES and (first := begin + len(found)) <= anchor.index:
            request = MissingEntries(first, anchor.index, anchor.term)
            try:
                entries = await self._calls.ask(peer, MISSING_ENTRIES, request, ASK_SECONDS)
            except NefiaError as error:
                _log.info("gap_not_filled", peer=peer, reason=str(error))
                break
            if not entries or entries[0].index != first:
                break
            if why := why_unsupported(entries, self._replica.raft):
                _log.warning("gap_not_filled", peer=peer, reason=f"{peer} answers with {why}")
                break
            found += entries
            size_bytes += sum(entry.size_bytes for entry in entries)
        return found

    async def _halt(self, end: EntryId) -> bool:
        """Halt the core, so that it writes nothing more.

        Returns False if the log no longer ends at `end` or a write is pending, because the fetched
        entries may then not fit.
        """
        raft = self._replica.raft

        def halt(now: float) -> bool:
            if raft.write_in_flight or end != raft.log.end:
                return False
            raft.write_failed(now)
            return True

        return await self._replica.ask(halt)

    async def _fill(self, peer: str, entries: list[Entry]) -> None:
        await self._store.fill(entries)
        _log.info("gap_filled", peer=peer, first=entries[0].index, last=entries[-1].index)
        self._replica.end(
            DataDamaged(f"{peer} has supplied the missing entries; reloading the log")
        )

    async def _answer(self, peer: str, wanted: MissingEntries) -> tuple[Entry, ...]:
        """Return the first requested entries, or none if this log does not have the anchor."""
        log = self._replica.raft.log
        entries: tuple[Entry, ...] = ()
        try:
            entries = await self._store.read(wanted.first, wanted.last, FETCH_BYTES)
        except KeyError:
            pass  # They are compacted, or not written yet.
        except (DiskFailed, DataDamaged) as error:
            self._replica.fail(error)
        # The disk may still hold entries that have just been replaced.
        positions = [(wanted.last, wanted.term), *[(each.index, each.term) for each in entries]]
        is_same = all(log.term_at(index) == term for index, term in positions)
        return entries if is_same else ()
