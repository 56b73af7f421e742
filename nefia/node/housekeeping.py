"""The leader's periodic changes: it advances cluster time and sets the retention.

The state machine reads no clock, and learns the time only from entries. In an idle cluster, the
lease on a task would therefore never expire. So the leader commits a *time entry* when one is due.

The *retention* says when finished tasks and expired sessions are deleted.
"""

import math
from contextlib import suppress

from attrs import frozen

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.node.replication.replica import Replica
from nefia.state.commands import AdvanceTime, SetRetention

RETRY_SECONDS = 1.0
TIME_ENTRY_SECONDS = 60.0
"""The longest interval between time entries while anything can expire. A power failure of all nodes
sets cluster time back by at most this much."""
MIN_ADVANCE_SECONDS = 1.0
"""The shortest interval between time entries. Other changes advance the time too."""


@frozen
class Housekeeping:
    """Runs in the leadership scope. `retention` comes from this node's configuration."""

    replica: Replica
    clock: NodeClock
    retention: SetRetention

    async def set_retention(self) -> None:
        """Commit this node's retention settings if they differ from those in force."""
        while True:
            with suppress(NefiaError):
                if (await self.replica.inherited_state()).retention != self.retention:
                    await self.replica.change(self.retention)
                return
            await sleep(self.clock, RETRY_SECONDS)

    async def advance_time(self) -> None:
        """Commit a time entry whenever something is due to expire, until cancelled."""
        while True:
            await self._until_due()
            # After a refusal, either leadership ends or the next attempt follows soon.
            with suppress(NefiaError):
                await self.replica.change(AdvanceTime())
            await sleep(self.clock, MIN_ADVANCE_SECONDS)

    async def _until_due(self) -> None:
        """Wait until something is due to expire, or the last time entry is too old."""
        applier = self.replica.applier
        while True:
            machine = applier.machine  # A rebuild of the state replaces it.
            now = self.clock.now()
            due_ms = machine.next_expiry_ms()
            latest_ms = machine.time_ms + TIME_ENTRY_SECONDS * 1000
            next_ms = math.inf if due_ms is None else min(due_ms, latest_ms)
            wait_ms = next_ms - self.replica.cluster_ms(now)
            if wait_ms <= 0:
                return
            with self.clock.deadline_scope(now + wait_ms / 1000):
                await applier.applied.wait()
                # Changes may come by the thousand, and an occasional check is enough.
                await sleep(self.clock, MIN_ADVANCE_SECONDS)
