"""The effects that the state machine asks `loop` to perform, in order.

A *census* looks for what is left of the services: processes, links and addresses. To *fence* a
service is to end it by force.

Three fields recur:

* `run` identifies one run of a service: from its start, or from the removal of its leftovers, until
  nothing of it is left.
* `number` identifies one step. The loop passes it back to `TenureMachine.done`.
* `not_after` is the time from which a step must not begin. It is compared with the clock once more,
  as the last thing before the step. A `CallAction` may wait long for its thread, and the lease may
  be renewed meanwhile. So for a call, any finite value means the lease's current end.
"""

import math
from collections.abc import Iterator, Mapping
from itertools import count
from typing import TypeAlias

from attrs import define, field, frozen

from nefia.base.accounts import Account
from nefia.config.schema.service_base import Declared
from nefia.guard.console import Streams
from nefia.guard.ipc import Answered, FromGuard
from nefia.guard.plan import Do, Plan

TOO_LATE = "the lease has ended"
"""The error of a step that did not begin. It fails the start even if the step may fail."""
FIRST_CENSUS_PAUSE_SECONDS = 0.005
MAX_CENSUS_PAUSE_SECONDS = 0.1
"""The pause after a census that still finds something doubles each time, between these limits."""


@frozen(kw_only=True)
class Spawn:
    """Run a command."""

    run: int
    number: int
    service: str
    argv: tuple[str, ...]
    environment: Mapping[str, str]
    not_after: float
    is_main: bool = False
    """This is the service's long-running process. `TenureMachine.executed` reports its exec."""
    is_hook: bool = False
    account: Account | None = None
    directory: str | None = None
    declared: Declared = field(factory=Declared)
    is_confined: bool = False
    secrets: tuple[tuple[str, str], ...] = ()
    streams: Streams | None = None


@frozen
class CallAction:
    """Perform a step that is a function call."""

    run: int
    number: int
    step: Do
    not_after: float


@frozen
class Terminate:
    """Ask all processes of a run to end, or a worker and not its jobs (`stop_relay`)."""

    run: int
    spares_children: bool = False
    stop_signal: str = "TERM"


@frozen
class Hurry:
    """Send SIGINT to the processes of a worker that have got its stop signal.

    A queue worker counts it as a second signal. A second SIGTERM could merge with the first.
    """

    run: int


@frozen
class Kill:
    """Send SIGKILL to all processes of a run."""

    run: int


@frozen
class KillAll:
    """Send SIGKILL to all descendants of the guard, even to those of no known run."""

    spared: frozenset[int] = frozenset()
    """The runs whose processes are left alone, because they have another deadline."""


@frozen
class SetKillTimer:
    """Have the kernel kill the guard, and the watchdog fence, at `when`. Infinity disarms both."""

    when: float


@frozen
class FenceResources:
    """Call `Plan.silence` and `Plan.fence`, which remove the parts that are not processes."""

    run: int
    plan: Plan
    is_repeat: bool = False
    """The next census comes after its pause, and not as soon as the call returns."""


@frozen
class RenewLease:
    """Call `Plan.renew`, and then `Plan.maintain`."""

    run: int
    plan: Plan
    lease_end: float
    extension: float


@frozen
class TakeCensus:
    """Take a `Census`, and report it to `TenureMachine.seen`."""

    plans: Mapping[int, Plan]
    """The plans whose `is_present` is to be asked, by run."""


@frozen
class MeasureSync:
    """Find out how much a mount has yet to write, and report that to `TenureMachine.measured`."""

    run: int
    mount_point: str


@frozen
class SendProof:
    """Send the secret of a finished tenure to the other members."""

    secret: bytes


@frozen
class SendToDaemon:
    """Send a message to the daemon."""

    message: FromGuard


@frozen
class NoteStart:
    """Mark in a service's output that a run begins, with these variables."""

    service: str
    environment: Mapping[str, str]


@frozen
class NoteEnd:
    """Mark in a service's output that nothing is left of its run, not even its clean-up."""

    service: str
    was_stop_cut_short: bool


@frozen
class LogEvent:
    """Write an event to the log."""

    event: str
    details: Mapping[str, object]


Effect: TypeAlias = (
    Spawn
    | CallAction
    | Terminate
    | Hurry
    | Kill
    | KillAll
    | SetKillTimer
    | FenceResources
    | RenewLease
    | TakeCensus
    | MeasureSync
    | SendProof
    | SendToDaemon
    | NoteStart
    | NoteEnd
    | LogEvent
)


@frozen
class Census:
    """A snapshot of what is left of the services."""

    running: frozenset[int] = frozenset()
    """The runs that have a process other than a zombie."""
    present: frozenset[int] = frozenset()
    """The runs that have something else left, such as an interface or an address."""
    has_unattributed: bool = False
    """The guard has a descendant that belongs to no known run."""
    pending: frozenset[int] = frozenset()
    """The runs with a call that still waits in the kernel, and may yet add something."""

    @property
    def is_empty(self) -> bool:
        return not (self.running or self.present or self.has_unattributed or self.pending)

    def has(self, run: int) -> bool:
        return run in self.running or run in self.present

    def without(self, runs: frozenset[int]) -> Census:
        running, present = self.running - runs, self.present - runs
        return Census(running, present, self.has_unattributed, self.pending - runs)


@define(eq=False)
class EffectQueue:
    """The state that `TenureMachine` shares with `Lifecycles`: the time and the effects."""

    now: float
    """The time of the latest input."""
    connected: bool = False
    """A daemon is connected. Without one, messages are dropped."""
    census_at: float = math.inf
    """The time at which the next census is due."""
    numbers: Iterator[int] = field(factory=lambda: count(1))
    """The numbers of runs and steps."""
    _census_pause: float = FIRST_CENSUS_PAUSE_SECONDS
    _effects: list[Effect] = field(factory=list)

    def take(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects

    def add(self, *effects: Effect) -> None:
        self._effects += effects

    def send(self, message: FromGuard) -> None:
        if self.connected:
            self.add(SendToDaemon(message))

    def answer(self, seq: int | None, error: str = "") -> None:
        """Answer a request. `seq` is None if there was no request, or its daemon has gone."""
        if seq is not None:
            self.send(Answered(seq, error))

    def log(self, event: str, **details: object) -> None:
        self.add(LogEvent(event, details))

    def census_soon(self) -> None:
        self.census_at = self.now
        self._census_pause = FIRST_CENSUS_PAUSE_SECONDS

    def census_later(self) -> None:
        self.census_at = self.now + self._census_pause
        self._census_pause = min(2 * self._census_pause, MAX_CENSUS_PAUSE_SECONDS)
