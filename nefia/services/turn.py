"""What a leader waits for before its tenure may begin, in which it runs the services.

The services of earlier leaders must be gone, the guard must be ready, and the node must not be
drained. A leader that is about to hand over waits too. `services.tenure` calls these waits.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import structlog
import trio

from nefia.base.clock import NodeClock
from nefia.node.node import Node
from nefia.services.interface import Guard

BETTER_LEADER_SECONDS = 1.0
"""A leader that is about to transfer leadership to a better voter starts nothing for this long."""
BETTER_LEADER = "leadership is about to move to an eligible node"
LONG_TENURE = (
    "it may still run on an earlier leader with a longer heartbeat_timeout, so its start is delayed"
)
NO_GUARD = "the guard is missing or still cleaning up; see nefia why"
DRAINED = "this node is drained; run nefia cluster resume to use it again"

_log = structlog.get_logger("nefia.services")


class Turn:
    """The waits of one node. `guard` returns its guard, which a reload may add."""

    def __init__(self, node: Node, clock: NodeClock, guard: Callable[[], Guard | None]) -> None:
        self.waits_for = ""
        """The reason why this leader has not begun its tenure, for the status."""
        self._node = node
        self._replica = node.replica
        self._clock = clock
        self._guard = guard

    @contextmanager
    def waiting_for(self, reason: str) -> Iterator[None]:
        before = self.waits_for
        self.waits_for = reason
        try:
            yield
        finally:
            self.waits_for = before

    async def await_previous_tenures(self) -> None:
        """Wait until the tenures of all earlier leaders are over.

        After a switchover, the old leader has recorded that itself. Otherwise this waits for a
        proof from the old leader's guard, or until the old services must have been fenced.
        """
        raft = self._replica.raft
        machine = await self._replica.inherited_state()
        if raft.leader is None:  # The lease has just ended, which cancels this task.
            await trio.sleep_forever()
        if not machine.service_lease.is_released_for(raft.term):
            before = machine.service_lease.term
            wait_seconds = max(0.0, raft.leader.predecessors_end_at - self._clock.now())
            _log.info("services_wait", for_term=before, seconds=round(wait_seconds, 3))
            # The usual wait is part of any failover, and no cause for an alarm.
            reason = LONG_TENURE if wait_seconds > 2 * raft.options.heartbeat_timeout else ""
            with (
                self.waiting_for(reason),
                self._clock.deadline_scope(raft.leader.predecessors_end_at),
            ):
                await self._node.fence_proofs.wait_for_proof(
                    machine.service_lease.commitment_for(raft.term)
                )
                _log.info("tenure_proven_over", term=before)

    async def await_better_leader(self) -> None:
        """Wait briefly while another voter is a better leader and may be about to take over."""
        due = self._clock.now() + BETTER_LEADER_SECONDS
        with self.waiting_for(BETTER_LEADER), self._clock.deadline_scope(due):
            while self._node.placement.has_better_leader:
                await self._node.member_health.changed.wait()

    async def await_guard(self) -> None:
        """Wait for a guard that has cleaned up. Meanwhile an eligible node may take over."""
        if (guard := self._guard()) is not None:
            with self.waiting_for(NO_GUARD):
                await guard.over()

    async def await_readiness(self) -> None:
        """Wait until the guard has cleaned up and this node is not drained."""
        await self.await_guard()
        while self._is_drained:  # Checked last, since the wait for a guard may be long.
            with self.waiting_for(DRAINED):
                await self._node.member_health.changed.wait()
            await self.await_guard()

    @property
    def _is_drained(self) -> bool:
        return self._replica.raft.node_id in self._node.member_health.placement.drained
