"""The tasks that one worker holds, and what is due for each. It does no I/O, and reads no clock.

A commit takes about a millisecond, and an empty task a hundredth of that. So a worker whose last
tasks were very short claims several at once, and reports them together with its next claim. All but
the first are *claimed ahead*. Suppose that the third of 20 takes a minute. The two results before
it are then sent after 25 ms, and the 17 tasks behind it are returned after 30 ms.

| phase    | when `due` has come                                            |
|----------|----------------------------------------------------------------|
| WAITING  | it is returned, unless it is the first task of its claim       |
| RUNNING  | its time limit fails the attempt                               |
| FINISHED | its report is sent, or sent again                              |

The state decides which tasks may be claimed ahead (`state.queue.claims.is_claimed_alone`).
"""

import logging
import math
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from nefia.api.queue import Task
from nefia.base.errors import LeaseLost, NefiaError, Overloaded
from nefia.base.text import format_duration
from nefia.client.reports import SHORTEN_AFTER_SECONDS, AttemptFailed, Outcome

AHEAD_SECONDS = 0.02
"""How much work a claim takes, by the durations of the last claim's tasks."""
MAX_TASKS = 64
"""The most tasks of one claim."""
REPORT_SECONDS = 0.025
"""How long a result waits for those of the next tasks. A crash repeats that much work."""
RETURN_SECONDS = 0.03
"""How long a task that was claimed ahead waits for its turn. The rest of 100 ms is for the commit,
and for the interpreter's lock, which a busy task lets go only every 5 ms."""
RETRY_SECONDS = 1.0
"""The pause before a report or an extension without an outcome is due again."""
CERTAIN_SHARE = 0.95
"""The part of a lease that a worker relies on. The rest allows for clocks that drift."""
EXTEND_SHARE = 1 / 3
"""The part of a lease after which it is extended."""

_log = logging.getLogger("nefia.worker")


def boot_time() -> float:
    """Seconds on a clock that keeps running while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Lease:
    """Tells the function that works on a task whether the task is still this worker's."""

    def __init__(self) -> None:
        self._until = 0.0
        self._time_limit_at = math.inf
        self._was_seen_lost = False
        self._is_outcome_stored = False

    @property
    def held(self) -> bool:
        """False once another worker may have the task."""
        is_held = boot_time() < min(self._until, self._time_limit_at)
        if not is_held:
            self._was_seen_lost = True
        return is_held

    def check(self) -> None:
        """Raise LeaseLost unless the lease is held."""
        if boot_time() >= self._time_limit_at:
            raise LeaseLost(
                "the time limit has ended the lease, so another worker may have the task"
            )
        if not self.held:
            raise LeaseLost("the lease could not be extended, so another worker may have the task")


def is_outcome_stored(lease: Lease) -> bool:
    """Tell whether the state has taken the result of this lease's attempt, or its failure."""
    return lease._is_outcome_stored


class Phase(Enum):
    WAITING = auto()
    RUNNING = auto()
    FINISHED = auto()


@dataclass(eq=False)
class Held:
    """A task, from its claim until its report has an outcome."""

    task: Task
    lease: Lease
    due: float
    phase: Phase = Phase.WAITING
    extend_at: float = math.inf
    begin_by: float = 0.0
    """After this time, the lease must be extended before the task may begin."""
    outcome: Outcome | None = None
    since: float = 0.0
    """When it has got this `outcome`."""
    is_shortened: bool = False

    @property
    def may_have_given_up(self) -> bool:
        """True if the function has seen the lease as lost, and so may have left its work undone."""
        return self.lease._was_seen_lost

    def is_extension_due(self, now: float) -> bool:
        """A task that still waits is either returned soon, or confirmed before it begins."""
        return self.phase is not Phase.WAITING and now >= self.extend_at

    @property
    def next_due(self) -> float:
        return self.due if self.phase is Phase.WAITING else min(self.due, self.extend_at)


class HeldTasks:
    """The tasks of a worker, in the order of their claim. `most` is its limit for one claim."""

    def __init__(
        self, lease_seconds: float, time_limit: float | None = None, most: int = MAX_TASKS
    ) -> None:
        self._lease_seconds = lease_seconds
        self._time_limit = time_limit
        self._most = most
        self._all: dict[Held, None] = {}
        self._waiting: deque[Held] = deque()
        self._limit = 1
        self._began_at = 0.0
        self._durations: list[float] = []
        """Those of the tasks that have run since the last claim."""

    def __len__(self) -> int:
        return len(self._all)

    @property
    def next_due(self) -> float:
        return min([each.next_due for each in self._all], default=math.inf)

    @property
    def next_waiting(self) -> Held | None:
        return self._waiting[0] if self._waiting else None

    def has_lease(self, now: float) -> bool:
        return any(now < each.lease._until for each in self._all)

    # Claiming and running.

    def next_limit(self) -> int:
        """Return how many tasks the next claim takes. It at most doubles from claim to claim."""
        if self._durations:
            mean = sum(self._durations) / len(self._durations)
            fitting = int(AHEAD_SECONDS / mean) if mean > 0 else self._most
            self._limit = max(1, min(fitting, 2 * self._limit, self._most))
            self._durations.clear()
        return self._limit

    def add(self, tasks: Sequence[Task], asked_at: float, now: float) -> None:
        """Hold the tasks of a claim that was first sent at `asked_at`."""
        for position, task in enumerate(tasks):
            held = Held(task, Lease(), due=now + RETURN_SECONDS if position else math.inf)
            self.extended(held, asked_at)
            held.begin_by = held.extend_at  # An old claim has too little of its lease left.
            self._all[held] = None
            self._waiting.append(held)

    def begin(self, now: float) -> Held | None:
        """Return the task to run now, if any is left."""
        self._return_if_due(now)
        if not self._waiting:
            return None
        held = self._waiting.popleft()
        held.phase = Phase.RUNNING
        self._began_at = now
        held.due = held.lease._time_limit_at = now + (self._time_limit or math.inf)
        return held

    def finish(self, held: Held, outcome: Outcome, now: float) -> None:
        """Take the outcome of the worker's function, unless the time limit has come first."""
        self._durations.append(now - self._began_at)
        if now >= held.lease._time_limit_at:
            self._time_out(held, now)
            if outcome.report.outcome == "done":
                _log.warning(
                    "task %s has returned after its time limit, so its result is lost", held.task.id
                )
            return
        held.lease._time_limit_at = math.inf
        self._set_outcome(held, outcome, now)
        held.due = now + REPORT_SECONDS

    def return_waiting(self, now: float) -> None:
        while self._waiting:
            self._return_last(now)

    def _return_if_due(self, now: float) -> None:
        while self._waiting and now >= self._waiting[-1].due:
            self._return_last(now)

    def _return_last(self, now: float) -> None:
        held = self._waiting.pop()
        self._set_outcome(held, Outcome.returned(held.task), now)
        held.extend_at = math.inf

    def _time_out(self, held: Held, now: float) -> None:
        if held.phase is Phase.RUNNING and self._time_limit:
            error = (
                f"the attempt has exceeded its time limit of {format_duration(self._time_limit)}"
            )
            _log.warning("task %s: %s", held.task.id, error)
            self._set_outcome(held, Outcome.failed(held.task, AttemptFailed(error)), now)
            held.extend_at = math.inf  # The lease then expires, even if no report gets through.

    def _set_outcome(self, held: Held, outcome: Outcome, now: float) -> None:
        held.phase = Phase.FINISHED
        held.outcome = outcome
        held.since = held.due = now

    # Reporting.

    def due_reports(self, now: float) -> list[Held]:
        """Return all finished tasks if the report on any is due, while the worker is at work."""
        self._return_if_due(now)
        for held in self._all:
            if held.phase is Phase.RUNNING and now >= held.due:
                self._time_out(held, now)
        is_due = any(each.phase is Phase.FINISHED and now >= each.due for each in self._all)
        return self.reports(now) if is_due else []

    def reports(self, now: float) -> list[Held]:
        """Return all finished tasks, whose reports the caller sends now."""
        finished = [each for each in self._all if each.phase is Phase.FINISHED]
        for held in finished:
            held.due = now + RETRY_SECONDS
        return finished

    def reported(self, held: Held, refusal: NefiaError | None, now: float) -> None:
        """Take the answer to a report. The task is held on if its report must be sent again."""
        if held not in self._all:  # The report was sent twice.
            return
        if isinstance(refusal, Overloaded) and self._waits_for_room(held, now):
            return
        del self._all[held]
        if held.outcome is None or held.outcome.report.outcome == "returned":
            return
        if refusal:
            _log.warning("task %s was given up: %s", held.task.id, refusal)
        else:
            held.lease._is_outcome_stored = True

    def _waits_for_room(self, held: Held, now: float) -> bool:
        """The state gets room only when tasks finish, so no worker may wait for ever."""
        assert held.outcome is not None
        patience = SHORTEN_AFTER_SECONDS if held.outcome.short else self._lease_seconds
        if now < held.since + patience:
            return True
        if held.is_shortened:
            return False
        held.is_shortened = True
        self._set_outcome(held, held.outcome.shortened(), now)
        return True

    # Leases.

    def due_extension(self, now: float) -> Held | None:
        """Return a task whose lease the caller extends now."""
        held = next((each for each in self._all if each.is_extension_due(now)), None)
        if held:
            held.extend_at = now + min(RETRY_SECONDS, EXTEND_SHARE * self._lease_seconds)
        return held

    def extended(self, held: Held, asked_at: float) -> None:
        """Note a lease that has begun no earlier than `asked_at`."""
        held.lease._until = asked_at + CERTAIN_SHARE * self._lease_seconds
        held.begin_by = held.lease._until  # With slow commits, no extension would leave more.
        if asked_at < held.lease._time_limit_at:
            held.extend_at = asked_at + EXTEND_SHARE * self._lease_seconds

    def is_confirmed(self, held: Held, now: float) -> bool:
        """Tell whether enough of the lease is certain to begin the task."""
        return now < held.begin_by

    def lost(self, held: Held) -> None:
        """Note that a lease is over. A task that has begun is still reported."""
        held.lease._until = 0.0
        held.extend_at = math.inf
        if held.phase is Phase.WAITING and held in self._all:
            self._waiting.remove(held)
            del self._all[held]
