"""Syncs the shared file systems of the services that have stopped. Like `lifecycle`, this is pure.

Suppose that a database writes to a share through a mapping, and exits. Its pages are still in this
machine's cache, and the kernel would write them up to 30 s later, over what the next leader has
written by then. So the end of a service begins a sync of each of its shares. No tenure is proven or
released until all have succeeded.

A sync is a command, since it can wait for ever. It belongs to no tenure: the next one on this node
shares the same cache, and need not wait for it.

    RUNNING ── exits with 0 ──> DONE
       │  └─── fails ─────────> FAILED ── the daemon is told ──> OWED ── it asks again ──> RUNNING
       └─ no progress ─> STALLED ── exits ──> DONE or FAILED
"""

import math
from collections.abc import Iterable
from enum import Enum, auto

from attrs import define, field

from nefia.guard.effects import EffectQueue, MeasureSync, Spawn
from nefia.guard.ipc import Share

STALL_SECONDS = 10.0
"""A sync that makes no progress for this long counts as failed, although it goes on."""
MEASURE_SECONDS = 1.0
STALLED = f"it has made no progress for {STALL_SECONDS:g} s"
OUTPUT_NAME = "shares:sync"
"""The name under which the commands' output is logged. No service can have it."""
_SCRIPT = """
sync "$@" && exec stat -f "$0" > /dev/null
findmnt --nocanonicalize --mountpoint "$0" > /dev/null
[ $? = 1 ] && exec sync
"""
"""A killed process may have left a request, such as a rename, in a socket's queue. No sync waits
for that. `stat -f` always asks the server, and so queues behind it.

A share that is no longer mounted may have lost its directory. Only a sync of all file systems
then reaches what a lazy unmount has left."""


class _Phase(Enum):
    RUNNING = auto()
    STALLED = auto()
    FAILED = auto()
    OWED = auto()
    DONE = auto()


@define(eq=False)
class _Sync:
    """The newest sync of one share."""

    run: int
    """Identifies both its command and that command's processes."""
    progressed_at: float
    measure_at: float
    phase: _Phase = _Phase.RUNNING
    backlog: float = math.inf
    """The lowest result of `MeasureSync` so far."""
    is_outdated: bool = False
    """Another service has ended since it began, so another sync has to follow."""
    error: str = ""
    seqs: list[int] = field(factory=list)
    """The requests to answer when it ends or stalls."""

    @property
    def has_command(self) -> bool:
        return self.phase in (_Phase.RUNNING, _Phase.STALLED)

    @property
    def due(self) -> float:
        if self.phase is not _Phase.RUNNING:
            return math.inf
        return min(self.measure_at, self.progressed_at + STALL_SECONDS)


class Syncs:
    """The syncs of one guard."""

    def __init__(self, out: EffectQueue) -> None:
        self._out = out
        self._syncs: dict[Share, _Sync] = {}

    @property
    def due(self) -> float:
        return min((each.due for each in self._syncs.values()), default=math.inf)

    @property
    def runs(self) -> frozenset[int]:
        return frozenset(each.run for each in self._syncs.values() if each.has_command)

    @property
    def unsynced(self) -> tuple[Share, ...]:
        """The shares for which a stopped service's writes may still be in the cache."""
        return tuple(share for share, it in self._syncs.items() if it.phase is not _Phase.DONE)

    @property
    def are_under_way(self) -> bool:
        """True while any of them is worth waiting for."""
        return any(each.phase is _Phase.RUNNING for each in self._syncs.values())

    def begin(self, shares: Iterable[Share]) -> None:
        """Sync the shares of a service that has just ended."""
        for share in shares:
            sync = self._syncs.get(share)
            if sync and sync.has_command:
                sync.is_outdated = True
            elif sync is None or sync.phase is not _Phase.FAILED:
                # The kernel reports a lost write only once, so a failure stays until it is told.
                self._spawn(share)

    def ask(self, seq: int, share: Share) -> None:
        """Answer once the share is synced. Begin that if no sync of this guard has done it."""
        sync = self._syncs.get(share)
        if sync is None or sync.phase is _Phase.OWED:
            sync = self._spawn(share)
        sync.seqs.append(seq)
        self._answer(sync)

    def forget_requests(self) -> None:
        for sync in self._syncs.values():
            sync.seqs.clear()

    def done(self, number: int, *, failed: bool, detail: str) -> None:
        for share, sync in self._syncs.items():
            if sync.run != number:
                continue
            if failed:
                self._fail(share, _Phase.FAILED, detail)
            elif sync.is_outdated:
                self._spawn(share).seqs = sync.seqs
            else:
                sync.phase = _Phase.DONE
                sync.error = ""
                self._answer(sync)

    def measured(self, run: int, backlog: int) -> None:
        for sync in self._syncs.values():
            if sync.run == run and backlog < sync.backlog:
                if sync.backlog < math.inf:
                    sync.progressed_at = self._out.now
                sync.backlog = backlog

    def tick(self) -> None:
        now = self._out.now
        for share, sync in self._syncs.items():
            if now < sync.due:
                continue
            if now >= sync.progressed_at + STALL_SECONDS:
                self._fail(share, _Phase.STALLED, STALLED)
            else:
                sync.measure_at = now + MEASURE_SECONDS
                self._out.add(MeasureSync(sync.run, share.mount_point))

    def _spawn(self, share: Share) -> _Sync:
        run = next(self._out.numbers)
        now = self._out.now
        sync = self._syncs[share] = _Sync(run, progressed_at=now, measure_at=now + MEASURE_SECONDS)
        which = ("-f", share.directory) if share.directory else ()
        self._out.add(
            Spawn(
                run=run,
                number=run,
                service=OUTPUT_NAME,
                argv=("sh", "-c", _SCRIPT, share.mount_point, *which),
                environment={},
                not_after=math.inf,
            )
        )
        return sync

    def _fail(self, share: Share, phase: _Phase, error: str) -> None:
        sync = self._syncs[share]
        sync.phase = phase
        sync.error = error
        self._out.log("sync_failed", share=share.mount_point, detail=error)
        self._answer(sync)

    def _answer(self, sync: _Sync) -> None:
        """The kernel reports a lost write only once, so no retry may hide that from the daemon."""
        if sync.phase is _Phase.RUNNING or not sync.seqs:
            return
        for seq in sync.seqs:
            self._out.answer(seq, sync.error)
        sync.seqs.clear()
        if sync.phase is _Phase.FAILED:
            sync.phase = _Phase.OWED
