"""What is to be done: a service's plan, and what of it the guard's machine wants done now.

A plan is data: what to run, what to do, and how to end it by force. The guard performs it, one
plan's steps in order, and knows nothing of kinds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeAlias

from attrs import define, field, frozen

from nefia.guard.ipc import Account, Answered, FromGuard

FIRST_LOOK_SECONDS = 0.005
MAX_LOOK_SECONDS = 0.1
"""How soon the next census follows one that still finds something; it doubles each time."""


@frozen
class Run:
    """A command; an exit code other than 0 fails the plan, unless it `may_fail`.

    `what` names it in messages, if not its words do.
    """

    argv: tuple[str, ...]
    may_fail: bool = False
    what: str = ""


@frozen
class Do:
    """A few system calls that take no longer than a millisecond or so; OSError fails the plan.

    `what` names it in messages, such as "remove the link wg0".
    """

    what: str
    action: Callable[[], None]
    may_fail: bool = False


Step: TypeAlias = Run | Do


def _nothing() -> None:
    pass


def _never() -> bool:
    return False


def _no_lease(_end: float) -> None:
    pass


def _no_status() -> dict[str, Any]:
    return {}


@frozen(kw_only=True)
class Plan:
    """Of one service in one tenure.

    `leftovers` run before anything else, and when a guard starts: they remove what an earlier
    guard may have left. `start` come next, in order; then `main`, a child that is to stay (its end
    is the service's failure). `finish` are steps of the start that wait for the daemon's word.

    A planned stop runs `stop`, then ends `main` (SIGTERM, and SIGKILL when its time is over).
    `fence` ends by force what is not a process, such as a link: no exec, no allocation to speak
    of, no disk, and right whatever has been started; all processes are killed besides. It is
    repeated until nothing `is_present`, and called once after a planned stop too. `after` are
    clean-up steps, in both cases the last; those that the tenure's end cuts off begin again.

    `is_present`: whether something of it other than a process is still there.
    `renew` is told the end of the lease after each step of the start, and each later end, for what
    the kernel can enforce by itself.
    `status` and `is_present` are asked from the guard's only thread: neither may wait.
    `account`: whom its commands run as, in an environment of their own; None: as the guard.
    `environment`: variables that all of its commands get in addition.
    """

    leftovers: Iterable[Step] = ()
    start: tuple[Step, ...] = ()
    main: tuple[str, ...] = ()
    finish: tuple[Step, ...] = ()
    stop: tuple[Step, ...] = ()
    fence: Callable[[], None] = _nothing
    after: tuple[Step, ...] = ()
    is_present: Callable[[], bool] = _never
    renew: Callable[[float], None] = _no_lease
    status: Callable[[], dict[str, Any]] = _no_status
    account: Account | None = None
    environment: Mapping[str, str] = field(factory=dict)


# What the machine asks its driver for: frozen values, performed in their order.
#
# `run` is the number of one life of a service: from its start, or the removal of its leftovers,
# until nothing of it is left. `number` is that of one step, which `TenureMachine.done` repeats.
# `not_after` is compared with the clock once more, as the last thing before the step: from then on
# it may not begin.


@frozen(kw_only=True)
class Spawn:
    """Run a command. `is_main`: it is to stay; `TenureMachine.executed` says that it runs."""

    run: int
    number: int
    service: str
    argv: tuple[str, ...]
    environment: Mapping[str, str]
    not_after: float
    is_main: bool = False
    account: Account | None = None


@frozen
class Act:
    """Perform a step that is no command."""

    run: int
    number: int
    step: Do
    not_after: float


@frozen
class Terminate:
    """SIGTERM to all processes of a run."""

    run: int


@frozen
class Kill:
    """SIGKILL to all processes of a run."""

    run: int


@frozen
class KillAll:
    """SIGKILL to all descendants, whatever they belong to."""


@frozen
class SetKillTimer:
    """Have the kernel kill the guard at this time, unless it is set again. Infinity: never."""

    when: float


@frozen
class FenceOff:
    """End by force what is not a process."""

    run: int
    plan: Plan


@frozen
class RenewPlan:
    """Tell the plan the end of the lease."""

    run: int
    plan: Plan
    lease_end: float


@frozen
class Look:
    """Take a `Census` and report it with `TenureMachine.seen`. `plans` are those to ask, by run."""

    plans: Mapping[int, Plan]


@frozen
class Prove:
    """Give the secret of a tenure that is over to the other members."""

    secret: bytes


@frozen
class Tell:
    """Send this to the daemon."""

    message: FromGuard


@frozen
class LogEvent:
    """For the log."""

    event: str
    details: Mapping[str, object]


Effect: TypeAlias = (
    Spawn
    | Act
    | Terminate
    | Kill
    | KillAll
    | SetKillTimer
    | FenceOff
    | RenewPlan
    | Look
    | Prove
    | Tell
    | LogEvent
)


@frozen
class Census:
    """What is there. `running`: runs with a process that is not a zombie; `present`: runs of which
    something else is left; `strangers`: whether a descendant is there that belongs to no run."""

    running: frozenset[int] = frozenset()
    present: frozenset[int] = frozenset()
    strangers: bool = False

    @property
    def is_empty(self) -> bool:
        return not (self.running or self.present or self.strangers)

    def has(self, run: int) -> bool:
        return run in self.running or run in self.present


@define(eq=False)
class Output:
    """What the machine and its services share: the present time, and what comes of the input.

    `look_at`: when the next census is due. `connected`: whether there is a daemon to tell.
    """

    now: float
    connected: bool = False
    look_at: float = math.inf
    _look_pause: float = FIRST_LOOK_SECONDS
    _effects: list[Effect] = field(factory=list)

    def take(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects

    def add(self, *effects: Effect) -> None:
        self._effects += effects

    def tell(self, message: FromGuard) -> None:
        if self.connected:
            self.add(Tell(message))

    def answer(self, seq: int | None, error: str = "") -> None:
        """None: nobody has asked, or who has is gone."""
        if seq is not None:
            self.tell(Answered(seq, error))

    def note(self, event: str, **details: object) -> None:
        self.add(LogEvent(event, details))

    def look_soon(self) -> None:
        self.look_at = self.now
        self._look_pause = FIRST_LOOK_SECONDS

    def look_again(self) -> None:
        self.look_at = self.now + self._look_pause
        self._look_pause = min(2 * self._look_pause, MAX_LOOK_SECONDS)
