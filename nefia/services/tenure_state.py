"""The states of a node's tenure, and the only place where they change.

`services.tenure` decides what happens and does the work. This module says where the node stands.
A node that is elected, serves and switches over takes the upper path. A node that loses its lease
for a moment takes the lower one:

    IDLE ─begin─► ACQUIRING ─acquired─► RUNNING ─end─► ENDING ─stopped─► IDLE

    RUNNING ─lapse─► LAPSING ─stopped─► LAPSED ─begin─► REACQUIRING ─acquired─► RUNNING

A tenure can also end or lapse while it is being acquired. `_TRANSITIONS` has every step.

Each phase of a lapse has a twin in the upper path. The difference is that the node may still resume
its term, so the guard may keep its virtual IPs and tunnels. Once that is ruled out (`give_up`),
LAPSING becomes ENDING, LAPSED becomes IDLE, and REACQUIRING becomes ACQUIRING.

A planned stop is no phase, because it can be requested in any phase and outlasts the tenure. It
holds for the rest of its term, in which nothing starts again. Before it comes the wait for the
workers' jobs, which can still be called off. `node.job_wait` has the states of that wait.
"""

from enum import Enum, auto

import trio
from attrs import define


class Phase(Enum):
    IDLE = auto()
    """There is no tenure. The node follows, or it leads and waits for its turn."""
    ACQUIRING = auto()
    """The leader waits for the guard to accept the tenure, and then for `acquired` to commit."""
    RUNNING = auto()
    """The services may run. The wait for jobs and a planned stop take place in this phase."""
    ENDING = auto()
    """The tenure has ended, and what is left of its services has the stop budget to go."""
    LAPSING = auto()
    """Like ENDING, but only the lease has ended, and so the guard keeps what it can."""
    LAPSED = auto()
    """Like IDLE, but kept services may still run, and a new lease in their term prolongs them."""
    REACQUIRING = auto()
    """Like ACQUIRING, but in a resumed term. The new tenure will take over the kept services."""


class _Event(Enum):
    BEGIN = auto()
    ACQUIRED = auto()
    END = auto()
    LAPSE = auto()
    STOPPED = auto()
    GIVE_UP = auto()


_TRANSITIONS = {
    Phase.IDLE: {
        _Event.BEGIN: Phase.ACQUIRING,
    },
    Phase.ACQUIRING: {
        _Event.ACQUIRED: Phase.RUNNING,
        _Event.END: Phase.ENDING,
        _Event.LAPSE: Phase.LAPSING,
    },
    Phase.RUNNING: {
        _Event.END: Phase.ENDING,
        _Event.LAPSE: Phase.LAPSING,
    },
    Phase.ENDING: {
        _Event.STOPPED: Phase.IDLE,
    },
    Phase.LAPSING: {
        _Event.STOPPED: Phase.LAPSED,
        _Event.GIVE_UP: Phase.ENDING,
    },
    Phase.LAPSED: {
        _Event.BEGIN: Phase.REACQUIRING,
        _Event.GIVE_UP: Phase.IDLE,
    },
    Phase.REACQUIRING: {
        _Event.ACQUIRED: Phase.RUNNING,
        _Event.END: Phase.ENDING,
        _Event.LAPSE: Phase.LAPSING,
        _Event.GIVE_UP: Phase.ACQUIRING,
    },
}


@define
class PlannedStop:
    """A request to stop the services gracefully, as before a switchover or the daemon's exit."""

    term: int
    reason: str
    is_abandoned: bool = False
    """Whoever asked for the stop has been cancelled, as when the client of a switchover hangs up.
    Nobody will now pass the leadership on, so the leader resigns once the services are gone."""
    successor: str | None = None
    """The node that an abandoned switchover had named. The leader resigns in its favour."""
    found_no_services: bool = False
    """The node had no services, so nobody resigned after the stop. If a reload adds one in this
    term, the leader must resign then, or that service would never start."""


class TenureState:
    """The state of one node. An event that its phase does not allow is a bug."""

    def __init__(self) -> None:
        self.phase = Phase.IDLE
        self.guard_has_accepted = False
        """The guard has accepted the current tenure, and so needs its renewals.

        It becomes true while the tenure is acquired. The exception is a node without a guard: if a
        reload adds the first service that needs one, the guard joins a tenure that already runs.
        """
        self.planned_stop: PlannedStop | None = None
        self._term_of_last_lapse = 0
        self._stop_planned = trio.Event()
        self._stopped = trio.Event()
        self._stopped.set()

    def _take(self, event: _Event) -> None:
        allowed = _TRANSITIONS[self.phase]
        assert event in allowed, f"a tenure that is {self.phase.name} cannot take {event.name}"
        self.phase = allowed[event]

    # The tenure.

    def begin(self) -> None:
        self._take(_Event.BEGIN)
        self._stopped = trio.Event()

    def guard_accepted(self) -> None:
        assert self.phase in (Phase.ACQUIRING, Phase.REACQUIRING, Phase.RUNNING)
        self.guard_has_accepted = True

    def acquired(self) -> None:
        self._take(_Event.ACQUIRED)

    def end(self) -> None:
        self._take(_Event.END)
        self.guard_has_accepted = False

    def lapse(self, term: int) -> None:
        self._take(_Event.LAPSE)
        self.guard_has_accepted = False
        self._term_of_last_lapse = term

    def stopped(self) -> None:
        """Note that all but the kept services are gone, or that their stop budget is spent."""
        self._take(_Event.STOPPED)
        self._stopped.set()

    def give_up(self) -> None:
        """Note that the lapsed tenure, if there is one, will not go on."""
        if self.lapsed_term:
            self._take(_Event.GIVE_UP)

    @property
    def is_running(self) -> bool:
        return self.phase is Phase.RUNNING

    @property
    def is_stopped(self) -> bool:
        """True between tenures. Kept services may still run."""
        return self.phase in (Phase.IDLE, Phase.LAPSED)

    @property
    def lapsed_term(self) -> int:
        """The term of a lapsed tenure, until the next one runs or is given up. Otherwise 0."""
        if self.phase in (Phase.LAPSING, Phase.LAPSED, Phase.REACQUIRING):
            return self._term_of_last_lapse
        return 0

    async def wait_until_stopped(self) -> None:
        await self._stopped.wait()

    # The planned stop.

    def plan_stop(self, term: int, reason: str) -> PlannedStop:
        """Request a planned stop. A further request in the same term only changes the reason."""
        if self.planned_stop is not None and self.planned_stop.term == term:
            self.planned_stop.reason = reason
        else:
            self.planned_stop = PlannedStop(term, reason)
        self._stop_planned.set()
        return self.planned_stop

    def forget_stop_of_other_term(self, term: int) -> None:
        """Let services start again, because the node now leads `term`."""
        if self.planned_stop is not None and self.planned_stop.term != term:
            self.planned_stop = None
            self._stop_planned = trio.Event()

    async def wait_for_planned_stop(self) -> None:
        await self._stop_planned.wait()
