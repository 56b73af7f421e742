"""What the daemon knows of its guard, and the only place where that changes.

    MISSING ─connected─► CLEANING_UP ─over─► READY ─requested─► BUSY
                              ▲                                  │
                              └──────────────ended───────────────┘

The guard can be lost in any phase, and is then MISSING. It says `Over` whenever it runs nothing but
kept services, and names the last request that it has read. Suppose that such a message is under way
while the daemon asks for a new tenure. It is out of date when it arrives, so only an `Over` that
answers the newest request makes the guard READY.
"""

from enum import Enum, auto

import trio

from nefia.base.errors import GuardLost


class Phase(Enum):
    MISSING = auto()
    """No guard is connected, or it has said that it exits."""
    CLEANING_UP = auto()
    """The guard stops services, or looks for the leftovers of an earlier guard."""
    READY = auto()
    """The guard runs nothing but kept services, so a tenure may begin."""
    BUSY = auto()
    """The guard has a tenure, or has yet to confirm a new list of services."""


class GuardState:
    """The phase of one guard after another. `loss` says why there is none at first."""

    def __init__(self, loss: GuardLost) -> None:
        self.phase = Phase.MISSING
        self.loss: GuardLost | None = loss
        """The reason why the guard is MISSING, and None in any other phase."""
        self.awaited_seq = 0
        """The `seq` of the newest request that the guard answers with `Over`."""
        self._missing = trio.Event()
        self._missing.set()
        self._ready = trio.Event()
        self._availability_changed = trio.Event()

    @property
    def is_available(self) -> bool:
        """True if the guard has a tenure, or could begin one."""
        return self.phase in (Phase.READY, Phase.BUSY)

    # Transitions.

    def connected(self) -> None:
        self.loss = None
        self._enter(Phase.CLEANING_UP)

    def requested(self, seq: int) -> int:
        """Note a request that the guard answers with `Over`, and return its `seq`."""
        self.awaited_seq = seq
        if self.phase is Phase.READY:
            self._enter(Phase.BUSY)
        return seq

    def ended(self) -> None:
        """Note that the guard stops services, so that another `Over` is due."""
        if self.is_available:
            self._enter(Phase.CLEANING_UP)

    def is_awaited(self, seq: int) -> bool:
        """Return True if an `Over` with this `seq` describes the present."""
        return seq == self.awaited_seq and self.phase is not Phase.MISSING

    def over(self) -> None:
        self._enter(Phase.READY)

    def lost(self, loss: GuardLost) -> None:
        self.loss = loss
        self._enter(Phase.MISSING)

    def _enter(self, phase: Phase) -> None:
        was_available = self.is_available
        self.phase = phase
        self._missing = _event_for(phase is Phase.MISSING, self._missing)
        self._ready = _event_for(phase is Phase.READY, self._ready)
        if self.is_available != was_available:
            self._availability_changed.set()
            self._availability_changed = trio.Event()

    # Waits.

    async def wait_until_ready(self) -> None:
        await self._ready.wait()

    async def wait_until_available(self) -> None:
        if not self.is_available:
            await self._availability_changed.wait()

    async def wait_until_unavailable(self) -> None:
        if self.is_available:
            await self._availability_changed.wait()

    async def wait_until_lost(self) -> GuardLost:
        await self._missing.wait()
        assert self.loss is not None
        return self.loss


def _event_for(is_true: bool, event: trio.Event) -> trio.Event:
    """Return an event that is set if `is_true`. Tasks that wait for `event` lose no wake-up."""
    if is_true:
        event.set()
    elif event.is_set():
        return trio.Event()
    return event
