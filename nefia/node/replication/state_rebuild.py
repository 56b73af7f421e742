"""Rebuilds the state after a committed command has raised an exception.

Such a command is a bug that validation has missed. It raises on every node, since all apply the
same log, and would raise again at each start. It may have changed the state halfway, so a new state
is built from the newest earlier snapshot and the log. This time the command has no effect
(`Machine.apply`), and the entries committed meanwhile follow. The leader keeps leading throughout.
"""

from contextlib import suppress
from functools import partial

import structlog
import trio

from nefia.base.errors import DataDamaged, DiskFailed, NefiaError
from nefia.node.replication.replica import FETCH_BYTES, Replica
from nefia.node.snapshot.snapshotter import Snapshotter
from nefia.raft.entries import Entry
from nefia.state.application import hosted
from nefia.state.machine import CommandFailed, Machine
from nefia.storage.interface import LogStore
from nefia.storage.startup import newest_valid_snapshot

MAX_REPLAYED_ENTRIES = 64
"""The limit on the entries of one read. Heartbeats get a turn after each entry."""

_log = structlog.get_logger("nefia.node")


class StateRebuilder:
    """Waits for `Applier.failed` and rebuilds the state."""

    def __init__(self, replica: Replica, store: LogStore, snapshotter: Snapshotter) -> None:
        self._replica = replica
        self._applier = replica.applier
        self._store = store
        self._snapshotter = snapshotter
        self._host = replica.applier.machine.host

    async def run(self) -> None:
        applier = self._applier
        while True:
            await applier.failed.wait()
            applier.failed = trio.Event()
            try:
                while applier.failure is not None:
                    await self._rebuild(applier.failure)
            except (DataDamaged, DiskFailed) as error:
                self._replica.fail(error)
                return
            _log.info("state_mended", index=applier.machine.applied_index)
            with suppress(NefiaError):  # A snapshot spares later starts this rebuild.
                await self._snapshotter.take()

    async def _rebuild(self, failure: CommandFailed) -> None:
        """Replay the log. Stop early if another command fails or a snapshot is installed."""
        applier = self._applier
        machine = await self._state_before(failure.index)
        while applier.failure is failure:
            entries = await self._entries_from(machine.applied_index + 1)
            try:
                for entry in entries:
                    applier.apply_to(machine, entry)
                    await trio.lowlevel.checkpoint()
                    if applier.failure is not failure:
                        return
            except CommandFailed as another:
                applier.fail(another)
                return
            if machine.applied_index >= applier.committed_index:
                applier.replace_machine(machine)

    async def _state_before(self, index: int) -> Machine:
        """Load the newest state on disk that precedes entry `index`."""
        base_index = self._replica.raft.log.base_index
        build = partial(Machine.from_records, host=self._host)
        _, machine = await newest_valid_snapshot(self._store, base_index, build, before=index)
        return machine or Machine(application=hosted(self._host))

    async def _entries_from(self, first: int) -> tuple[Entry, ...]:
        """Return the next committed entries from `first` on, if there are any."""
        log, last = self._replica.raft.log, self._applier.committed_index
        if first > last:
            return ()
        last = min(last, first + MAX_REPLAYED_ENTRIES - 1)
        if first >= log.first_in_memory:
            return log.in_memory(first, last, FETCH_BYTES, MAX_REPLAYED_ENTRIES)
        try:
            return await self._store.read(first, last, FETCH_BYTES)
        except KeyError:
            raise DataDamaged(f"entry {first} is in no snapshot and not in the log") from None
