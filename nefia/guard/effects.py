"""Effects."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TypeAlias

from attrs import define, field, frozen

from nefia.guard.ipc import Account, Answered, FromGuard
from nefia.guard.plan import Do, Plan

FIRST_CENSUS_PAUSE_SECONDS = 0.005
MAX_CENSUS_PAUSE_SECONDS = 0.1
"""How soon the next census follows one that still finds something; it doubles each time."""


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
class CallAction:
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
class FenceResources:
    """End by force what is not a process."""

    run: int
    plan: Plan


@frozen
class RenewLease:
    """Tell the plan the end of the lease."""

    run: int
    plan: Plan
    lease_end: float


@frozen
class TakeCensus:
    """Take a `Census` and report it with `TenureMachine.seen`. `plans` are those to ask, by run."""

    plans: Mapping[int, Plan]


@frozen
class SendProof:
    """Give the secret of a tenure that is over to the other members."""

    secret: bytes


@frozen
class SendToDaemon:
    """Send this to the daemon."""

    message: FromGuard


@frozen
class LogEvent:
    """For the log."""

    event: str
    details: Mapping[str, object]


Effect: TypeAlias = (
    Spawn
    | CallAction
    | Terminate
    | Kill
    | KillAll
    | SetKillTimer
    | FenceResources
    | RenewLease
    | TakeCensus
    | SendProof
    | SendToDaemon
    | LogEvent
)


@frozen
class Census:
    """What is there. `running`: runs with a process that is not a zombie; `present`: runs of which
    something else is left; `has_unattributed`: a descendant belongs to no run."""

    running: frozenset[int] = frozenset()
    present: frozenset[int] = frozenset()
    has_unattributed: bool = False

    @property
    def is_empty(self) -> bool:
        return not (self.running or self.present or self.has_unattributed)

    def has(self, run: int) -> bool:
        return run in self.running or run in self.present


@define(eq=False)
class EffectQueue:
    """What the machine and its services share: the present time, and what comes of the input.

    `census_at`: when the next census is due. `connected`: whether there is a daemon to tell.
    """

    now: float
    connected: bool = False
    census_at: float = math.inf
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
        """None: nobody has asked, or who has is gone."""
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
