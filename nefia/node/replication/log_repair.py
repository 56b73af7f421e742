"""Filling a gap in the log while there is no leader to do it (SPEC 6).

A node with a gap may be needed to elect one: where nobody else who is there has its last entries,
only this node can lead, and it may not before it is whole. Any member that has an entry of equal
index and term behind the gap has, up to there, just what is missing (log matching, paper 5.3).
Entries that the members have compacted come as a snapshot instead (`snapshot_repair`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

import structlog
from attrs import frozen

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import DataDamaged, DiskFailed, NefiaError
from nefia.node.replication.replica import FETCH_BYTES, Replica
from nefia.raft.entries import Entry, Gap
from nefia.raft.repair import tail_gap
from nefia.raft.validation import why_unsupported
from nefia.state.codec import Codec, Malformed, decode_entries, encode_entries
from nefia.storage.interface import LogStore

LEADER_WAIT_SECONDS = 3.0
"""So long a leader has to come; then the members are asked, and again each time."""
ASK_SECONDS = 5.0
MAX_FILL_BYTES = 64 * 1024 * 1024
"""Of entries held in memory. What is missing beyond them comes next time."""

_log = structlog.get_logger("nefia.node")


@frozen
class MissingEntries:
    """From `first` on up to `last`, where the log of whoever is asked has `last` with `term`."""

    first: int
    last: int
    term: int


MAX_REQUEST_BYTES = 64

_REQUESTS: Codec[MissingEntries] = Codec({1: MissingEntries}, MAX_REQUEST_BYTES)


class LogRepair:
    """Asks for what this node's log lacks, and answers others. `ask` is the mesh's.

    `linked()` names the nodes that this one is connected to: its log may have lost some members.
    """

    def __init__(
        self,
        replica: Replica,
        store: LogStore,
        clock: NodeClock,
        ask: Callable[[str, bytes, float], Awaitable[bytes]],
        linked: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.unfilled_index = 0
        """The first missing entry, if no member could supply it in the last round."""
        self._linked = linked
        self._replica = replica
        self._store = store
        self._clock = clock
        self._ask = ask

    async def run(self) -> None:
        """Until there is no gap, or it was filled: then `Replica.run` ends, to read it anew."""
        raft = self._replica.raft
        while raft.hard_state.repair is not None:
            await sleep(self._clock, LEADER_WAIT_SECONDS)
            if raft.election.hears_leader or raft.write_in_flight:
                continue
            end = raft.log.last_index, raft.log.last_term
            stored = await self._store.load(0)
            if stored.last_index > end[0] and await self._halt(end):
                self._replica.end(DataDamaged("a snapshot has closed the gap; reloading the log"))
                return
            gap = stored.damage
            if not isinstance(gap, Gap):
                gap = tail_gap(raft.hard_state.repair, end[0])
            peers = {*raft.log.configuration.ids, *self._linked()} - {raft.node_id}
            for peer in sorted(peers):
                entries = await self._missing(peer, gap, end) if gap else []
                if entries and await self._halt(end):
                    await self._fill(peer, entries)
                    return
            self.unfilled_index = end[0] + 1

    async def _missing(self, peer: str, gap: Gap, end: tuple[int, int]) -> list[Entry]:
        """What `peer` has of it, from its beginning on. This log ends with `end` before the gap."""
        (last, term), first = gap.behind, end[0] + 1
        # At the end of the log, a leader may have put other entries before the gap since it arose.
        if gap.behind == gap.place and end[0] > self._replica.raft.commit_index:
            first -= 1
        found = await self._entries(peer, first, last, term)
        if not found and last > end[0] + 1:
            # The last lost entry proves as much. If its term is unknown, that of the next will
            # do, because neighbouring entries of one term are of one leader.
            term = await self._store.term_before(gap.behind) or term
            found = await self._entries(peer, first, last - 1, term)
        if found and first == end[0] and found.pop(0).term != end[1]:
            return []
        return found if found and found[0].term >= end[1] else []

    async def _entries(self, peer: str, begin: int, last: int, term: int) -> list[Entry]:
        """Those from `begin` on, if `peer` has entry `last` with `term`."""
        found: list[Entry] = []
        size_bytes = 0
        while size_bytes < MAX_FILL_BYTES and (first := begin + len(found)) <= last:
            request = _REQUESTS.encode(MissingEntries(first, last, term))
            try:
                entries = decode_entries(await self._ask(peer, request, ASK_SECONDS))
            except (NefiaError, Malformed) as error:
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

    async def _halt(self, end: tuple[int, int]) -> bool:
        """From here on the core writes nothing. False if it has written, so that what is missing
        may be something else: its log no longer ends with `end`, an index and its term."""
        raft = self._replica.raft

        def halt(now: float) -> bool:
            if raft.write_in_flight or end != (raft.log.last_index, raft.log.last_term):
                return False
            raft.write_failed(now)
            return True

        return await self._replica.ask(halt)

    async def _fill(self, peer: str, entries: list[Entry]) -> None:
        await self._store.fill(entries)
        _log.info("gap_filled", peer=peer, first=entries[0].index, last=entries[-1].index)
        self._replica.end(DataDamaged(f"{peer} had what the log lacked, which is read anew now"))

    @staticmethod
    def handles(request: bytes) -> bool:
        """Whether it is one of `run`, and not a line of the admin protocol."""
        return request[:1] == b"\x01"

    async def answer(self, request: bytes) -> bytes:
        """The first of the entries that are missing there; none where this log is another."""
        wanted, log = _REQUESTS.decode(request), self._replica.raft.log
        entries: tuple[Entry, ...] = ()
        try:
            entries = await self._store.read(wanted.first, wanted.last, FETCH_BYTES)
        except KeyError:
            pass  # compacted away, or not written yet
        except (DiskFailed, DataDamaged) as error:
            self._replica.fail(error)
        # The disk may still hold what has just been replaced.
        positions = [(wanted.last, wanted.term), *[(each.index, each.term) for each in entries]]
        is_same = all(log.term_at(index) == term for index, term in positions)
        return encode_entries(entries if is_same else ())
