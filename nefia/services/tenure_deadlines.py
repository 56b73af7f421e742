"""The deadlines that the daemon derives from the lease, for the tenure that runs.

With the default timeouts, and a lease that is not renewed:

      0 ms   The lease ends. The tenure's scope is cancelled, and the services begin to stop.
    250 ms   Half of the stop budget is spent. The services inside this process are fenced.
    375 ms   If an embedded service still runs, the kernel kills this process (`GONE_AT`).
    500 ms   The stop budget is spent, and another node may start the services.

The guard has deadlines of its own for the services that it runs (`guard.state_machine`).
"""

import math

import trio

from nefia.base.clock import NodeClock
from nefia.raft.core import Raft
from nefia.services.interface import SetDeadline

GONE_AT = 0.75
"""The fraction of the stop budget after which the kernel kills a process whose embedded service
still runs. The daemon fences at half of the budget, which can log the reason."""
ANSWER_WITHIN = 0.2
"""The fraction of the lease in which a guard that works acknowledges a renewal."""


class TenureDeadlines:
    """The deadlines of one node. They apply to one tenure after another."""

    def __init__(self, raft: Raft, clock: NodeClock, set_deadline: SetDeadline) -> None:
        self._raft = raft
        self._clock = clock
        self._set_deadline = set_deadline
        self._scope: trio.CancelScope | None = None
        """The scope of the running tenure."""
        self._gone_by = math.inf
        """The time by which the services inside this process must be gone; see `SetDeadline`."""
        self._inner_stop = trio.CancelScope()
        """The scope in which the services inside this process stop after a lost lease."""
        self._inner_stop_due = math.inf
        self.unanswered_since = math.inf
        """The time of the oldest renewal that the guard has not acknowledged."""

    # The lease.

    def open_scope(self, lease_end: float) -> trio.CancelScope:
        """Return the scope in which a tenure runs. The end of its lease cancels it."""
        self._scope = self._clock.deadline_scope(lease_end)
        self._move_gone_by(lease_end)
        self.unanswered_since = math.inf
        return self._scope

    def close_scope(self) -> None:
        self._scope = None

    def prolong(self, lease_end: float) -> None:
        """Move the deadlines of the running tenure, if there is one."""
        if self._scope is not None:
            self._clock.move_deadline(self._scope, lease_end)
            self._move_gone_by(lease_end)

    @property
    def has_expired(self) -> bool:
        """True if the end of the lease has cancelled the running tenure."""
        return self._scope is not None and self._scope.cancel_called

    def _move_gone_by(self, lease_end: float) -> None:
        if len(self._raft.log.configuration.voters) == 1:
            self._gone_by = math.inf  # No other node can become the leader.
        else:
            self._gone_by = lease_end + GONE_AT * self._raft.options.stop_budget
        self._set_deadline(self._gone_by)

    # The stop of the services inside this process.

    def reset_inner_stop(self) -> None:
        """Prepare for a new tenure. Its stop is shielded, since it follows a cancellation."""
        self._inner_stop = trio.CancelScope(shield=True)
        self._inner_stop_due = math.inf

    def stop_inner_by(self, when: float) -> None:
        """Bring the end of that stop forward. The stop may be under way, or yet to begin."""
        self._inner_stop_due = min(self._inner_stop_due, when)
        self._clock.move_deadline(self._inner_stop, self._inner_stop_due)

    def inner_stop(self, ended_at: float) -> trio.CancelScope:
        """Return the scope for the graceful stop after a tenure that has ended at `ended_at`."""
        self.stop_inner_by(min(ended_at + self._raft.options.stop_budget / 2, self._gone_by))
        return self._inner_stop

    # The guard's answers.

    def renewal_sent(self) -> None:
        self.unanswered_since = min(self.unanswered_since, self._clock.now())

    def renewal_acknowledged(self) -> None:
        self.unanswered_since = math.inf

    @property
    def overdue_since(self) -> float | None:
        """The time of a renewal that the guard should have acknowledged by now, if there is one."""
        seconds = ANSWER_WITHIN * self._raft.options.leader_lease
        if self._clock.now() >= self.unanswered_since + seconds:
            return self.unanswered_since
        return None
