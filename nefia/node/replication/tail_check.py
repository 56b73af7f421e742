"""After a start, a node compares the end of its log with the other voters before it votes.

A disk can lose the newest write without a trace: zeros look like a write that never happened. The
node may have acknowledged that write, and it could now help to elect a leader without the entries.
So it first copies the entries that continue its log from each voter that it can reach. That may
include voters that cannot lead themselves because their own files are corrupt.

The copy is safe whether or not the entries were committed. It only extends the log, and leaves it
a prefix of some leader's log (log matching, paper 5.3), like an AppendEntries that arrived late.

A voter that stays unreachable for a heartbeat timeout is passed over, even if it was asked before,
because a majority has to be able to start without it. docs/design/guarantees.md states that limit.
"""

from collections.abc import Sequence
from functools import partial
from itertools import takewhile

import structlog
import trio
from attrs import frozen

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import DataDamaged, DiskFailed, NefiaError, NotMember
from nefia.net.call import Call
from nefia.net.mesh import Mesh
from nefia.node.replication.log_repair import ENTRIES, MAX_ENTRIES_BYTES
from nefia.node.replication.replica import FETCH_BYTES, Replica
from nefia.raft.entries import Entry, EntryId
from nefia.raft.validation import why_unsupported
from nefia.storage.interface import LogStore

POLL_SECONDS = 0.01
MAX_PAUSE_SECONDS = 0.2
"""The longest wait for a leader before entries are copied."""
MAX_CHECK_SECONDS = 10.0
"""The check ends after this long, even if a reachable voter has not sent all its entries."""

_log = structlog.get_logger("nefia.node")


@frozen
class EntriesAfter:
    """Asks for the entries that follow the entry with this index and term."""

    index: int
    term: int


ENTRIES_AFTER = Call(5, EntriesAfter, ENTRIES, max_bytes=64, max_answer_bytes=MAX_ENTRIES_BYTES)


class TailCheck:
    """Keeps this node out of elections until the check has ended, and answers other members."""

    def __init__(self, replica: Replica, store: LogStore, clock: NodeClock, mesh: Mesh) -> None:
        self._replica = replica
        self._raft = raft = replica.raft
        self._store = store
        self._clock = clock
        self._mesh = mesh
        self._voters = sorted(raft.log.configuration.voters - {raft.node_id})
        raft.repair.tail_unchecked = bool(self._voters) and not raft.repair.has_amnesia
        mesh.calls.serve(ENTRIES_AFTER, self._answer)

    async def run(self) -> None:
        """Check the end of the log once. Hearing from a leader ends the check early."""
        now = self._clock.now()
        reach_by = now + self._raft.options.heartbeat_timeout
        with self._clock.deadline_scope(max(reach_by, now + MAX_CHECK_SECONDS)):
            async with trio.open_nursery() as nursery:
                for voter in self._voters:
                    nursery.start_soon(self._copy_from, voter, reach_by)
        self._replica.post(self._raft.tail_checked)

    async def _copy_from(self, voter: str, reach_by: float) -> None:
        """Copy the entries that continue this log, until the voter has no more.

        An unreachable voter is retried until the time `reach_by`.
        """
        raft = self._raft
        has_paused = False
        while raft.repair.tail_unchecked:
            repair = raft.hard_state.repair
            end = repair.end if repair else raft.log.end
            entries = None if raft.write_in_flight else await self._ask_while_heard(voter, end)
            if entries is None:
                if self._clock.now() >= reach_by and not raft.write_in_flight:
                    return
                await sleep(self._clock, POLL_SECONDS)
            elif not entries:
                return
            elif repair is not None:
                # A log with a gap cannot be extended. Its repair restarts the node and this check.
                await sleep(self._clock, raft.options.heartbeat_timeout)
            elif not has_paused:
                # If there is a leader, let it send the entries. Only it can tell whether this node
                # had acknowledged them, and must warn of that (`node.monitors.losses`).
                has_paused = True
                await sleep(self._clock, min(raft.options.heartbeat_interval, MAX_PAUSE_SECONDS))
            elif await self._replica.ask(partial(raft.extend, end=end, entries=entries)):
                first = entries[0].index
                last = entries[-1].index
                _log.info("entries_copied", peer=voter, first=first, last=last)

    async def _ask_while_heard(self, voter: str, end: EntryId) -> Sequence[Entry] | None:
        """Like `_ask`, but wait only while the voter answers pings. Its disk may be slow."""
        entries = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_when_silent, voter, nursery.cancel_scope)
            entries = await self._ask(voter, end)
            nursery.cancel_scope.cancel()
        return entries

    async def _cancel_when_silent(self, voter: str, scope: trio.CancelScope) -> None:
        options = self._raft.options
        heard_at = self._clock.now()
        while self._clock.now() - heard_at < options.heartbeat_timeout:
            await sleep(self._clock, options.heartbeat_interval)
            heard_at = max(heard_at, self._mesh.poll().get(voter, heard_at))
        scope.cancel()

    async def _ask(self, voter: str, end: EntryId) -> Sequence[Entry] | None:
        """Return the voter's entries after `end`, or None if it is unreachable."""
        if self._mesh.met(voter) is None:
            return None
        request = EntriesAfter(end.index, end.term)
        try:
            entries = await self._mesh.calls.ask(voter, ENTRIES_AFTER, request, MAX_CHECK_SECONDS)
        except NotMember:
            return ()
        except NefiaError:
            return None
        if not entries or entries[0].index != end.index + 1 or entries[0].term < end.term:
            return ()
        # A term is durable before its entries are written, so no entry of a later term was lost.
        entries = tuple(takewhile(lambda entry: entry.term <= self._raft.term, entries))
        return () if why_unsupported(entries, self._raft) else entries

    async def _answer(self, peer: str, after: EntriesAfter) -> tuple[Entry, ...]:
        """Return the first entries after the requested one, if there are any."""
        entries: tuple[Entry, ...] = ()
        try:
            entries = await self._read_after(after.index, after.term)
        except KeyError:
            pass  # They are compacted, or not written yet.
        except (DiskFailed, DataDamaged) as error:
            self._replica.fail(error)
        return entries

    async def _read_after(self, index: int, term: int) -> tuple[Entry, ...]:
        log = self._raft.log
        durable = self._raft.durability.durable_index
        if log.term_at(index) == term and index < log.last_index:
            if log.first_in_memory <= index + 1 <= durable:  # A read would scan a whole segment.
                return log.in_memory(index + 1, durable, FETCH_BYTES, durable - index)
            entries = await self._store.read(index + 1, log.last_index, FETCH_BYTES)
            # The disk may still hold entries that have just been replaced.
            places = [(index, term), *[(entry.index, entry.term) for entry in entries]]
            is_current = all(log.term_at(at) == stored_term for at, stored_term in places)
            return entries if is_current else ()
        if self._raft.hard_state.repair is None:
            return ()
        # This node's log is corrupt too, but the files that it has set aside may have the entries.
        return await self._store.set_aside_after(EntryId(term, index), FETCH_BYTES)
