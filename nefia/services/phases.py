"""The phases of a service on this node, and the one table of their transitions. It is pure.

`services.supervisor` does the work of each phase, and decides which event comes next. A service
that runs from an election until a switchover takes the first path. A crash adds the second, and
`nefia service restart` the third:

    IDLE ─queue─► QUEUED ─start─► STARTING ─ready─► RUNNING ─leave─► LEAVING ─gone─► IDLE

    RUNNING ─fail─► FAILED ─gone─► BACKING_OFF ─retry─► QUEUED ─start─► STARTING

    RUNNING ─stop─► STOPPING ─gone─► STOPPED ─start─► STARTING

A *worker* is a service with `finishes_jobs`. It stops by a path of its own, which is no downtime:

    RUNNING ─finish_jobs─► FINISHING_JOBS ─gone─► PAUSED

A worker may also exit with 0 after a batch of jobs. Status shows it as `running` throughout:

    RUNNING ─end_batch─► BETWEEN_BATCHES ─ready─► RUNNING

The services leave one by one, and each stays in its phase until its own `leave`. So a service that
crashes while another takes ten minutes to stop is reported and restarted as at any other time.
"""

from enum import Enum, auto

from nefia.services.interface import ServiceState

OPERATOR_RESTARTS = "an operator restarts it"
OPERATOR_STOPS = "an operator stops it"
"""The reasons for a stop that `nefia service` has asked for."""


class Phase(Enum):
    IDLE = auto()
    """Nothing looks after it: there is no tenure, or the service has left."""

    # It waits. In these five phases it starts as soon as the reason for its wait is gone.

    QUEUED = auto()
    """An earlier service holds it up, or one that a reload has removed has yet to stop."""
    HELD_FOR_JOBS = auto()
    """A reload has added or changed it, and a worker that the reload has removed still has jobs."""
    BLOCKED = auto()
    """It cannot start on this node now, as when its interface is down or its name is in use."""
    STOPPED = auto()
    """An operator has stopped it. A restart passes through this phase too."""
    PAUSED = auto()
    """A worker has no jobs left, and takes no new ones because a planned stop is to follow."""

    # It is up.

    STARTING = auto()
    """It has `start_timeout` to start and to pass its check."""
    RUNNING = auto()
    """It is watched: its end is a failure, and so is a check that keeps failing."""
    BETWEEN_BATCHES = auto()
    """A worker has exited with 0. What is left of it is removed, and it is started again."""
    KEPT = auto()
    """A virtual IP or tunnel runs on although the lease has lapsed, in case that returns."""

    # It has failed.

    FAILED = auto()
    """What is left of it is removed."""
    BACKING_OFF = auto()
    """It waits for its next attempt."""

    # It stops as planned, within `stop_timeout`.

    FINISHING_JOBS = auto()
    """A worker takes no new jobs, and exits when the present ones have ended."""
    STOPPING = auto()
    """It stops, and may start again afterwards."""
    LEAVING = auto()
    """It stops for the rest of the tenure."""


class Event(Enum):
    # What a waiting service is to do now. `Supervisor._next_step` chooses one of these.

    QUEUE = auto()
    HOLD_FOR_JOBS = auto()
    BLOCK = auto()
    DISABLE = auto()
    PAUSE = auto()
    START = auto()

    # How the work of a phase has ended.

    READY = auto()
    FAIL = auto()
    END_BATCH = auto()
    GONE = auto()
    """Its stop is over, or it was fenced because the stop took too long."""
    RETRY = auto()

    # Requests. A phase that does not list one ignores it.

    STOP = auto()
    """An operator stops or restarts it, or a reload has changed its files."""
    FINISH_JOBS = auto()
    """Like STOP, for a worker that may have jobs. Workers get it before a planned stop too."""
    LEAVE = auto()
    """Its turn has come in a planned stop of all services, or after a reload has removed it."""

    # What becomes of the tenure.

    KEEP = auto()
    """The lease has lapsed, and the guard keeps the service."""
    RESUME = auto()
    """A new tenure follows that lapse."""
    END = auto()
    """The tenure has ended, and the service is fenced. This leads from every phase to IDLE."""


_REQUESTS = (Event.STOP, Event.FINISH_JOBS, Event.LEAVE)

_NEXT_STEP = {
    Event.QUEUE: Phase.QUEUED,
    Event.HOLD_FOR_JOBS: Phase.HELD_FOR_JOBS,
    Event.BLOCK: Phase.BLOCKED,
    Event.DISABLE: Phase.STOPPED,
    Event.PAUSE: Phase.PAUSED,
    Event.START: Phase.STARTING,
    Event.LEAVE: Phase.IDLE,
}

TRANSITIONS = {
    Phase.IDLE: _NEXT_STEP,
    Phase.QUEUED: _NEXT_STEP,
    Phase.HELD_FOR_JOBS: _NEXT_STEP,
    Phase.BLOCKED: _NEXT_STEP,
    Phase.STOPPED: _NEXT_STEP,
    Phase.PAUSED: _NEXT_STEP,
    Phase.STARTING: {
        Event.BLOCK: Phase.BLOCKED,  # Its data is not here.
        Event.READY: Phase.RUNNING,
        Event.FAIL: Phase.FAILED,
        Event.STOP: Phase.STOPPING,
        Event.FINISH_JOBS: Phase.FINISHING_JOBS,
        Event.LEAVE: Phase.LEAVING,
    },
    Phase.RUNNING: {
        Event.FAIL: Phase.FAILED,
        Event.STOP: Phase.STOPPING,
        Event.FINISH_JOBS: Phase.FINISHING_JOBS,
        Event.LEAVE: Phase.LEAVING,
        Event.KEEP: Phase.KEPT,
        Event.END_BATCH: Phase.BETWEEN_BATCHES,
    },
    Phase.BETWEEN_BATCHES: {
        Event.BLOCK: Phase.BLOCKED,
        Event.READY: Phase.RUNNING,
        Event.FAIL: Phase.FAILED,
        Event.GONE: Phase.QUEUED,  # It may not start now.
        Event.FINISH_JOBS: Phase.FINISHING_JOBS,
        Event.LEAVE: Phase.LEAVING,
    },
    Phase.KEPT: {
        Event.FAIL: Phase.LEAVING,  # Only the next tenure may start it again.
        Event.STOP: Phase.LEAVING,
        Event.KEEP: Phase.KEPT,
        Event.RESUME: Phase.RUNNING,
    },
    Phase.FAILED: {
        Event.GONE: Phase.BACKING_OFF,
        Event.STOP: Phase.STOPPING,  # A restart skips the back-off.
        Event.LEAVE: Phase.LEAVING,
    },
    Phase.BACKING_OFF: {
        Event.RETRY: Phase.QUEUED,
        Event.STOP: Phase.QUEUED,
        Event.LEAVE: Phase.IDLE,
    },
    Phase.FINISHING_JOBS: {
        Event.GONE: Phase.PAUSED,
        Event.LEAVE: Phase.LEAVING,  # Its jobs are interrupted.
    },
    Phase.STOPPING: {
        Event.GONE: Phase.STOPPED,
        Event.LEAVE: Phase.LEAVING,
    },
    Phase.LEAVING: {
        Event.GONE: Phase.IDLE,
        Event.RESUME: Phase.STOPPING,  # It was kept, and the next tenure has begun during its stop.
    },
}


def after(phase: Phase, event: Event) -> Phase:
    """Return the phase that follows. An event that cannot happen in `phase` is a bug."""
    if event is Event.END:
        return Phase.IDLE
    allowed = TRANSITIONS[phase]
    if event in _REQUESTS:
        return allowed.get(event, phase)
    assert event in allowed, f"a service that is {phase.name} cannot take {event.name}"
    return allowed[event]


# What follows from a phase.

STATES = {
    Phase.IDLE: ServiceState.STOPPED,
    Phase.QUEUED: ServiceState.WAITING,
    Phase.HELD_FOR_JOBS: ServiceState.WAITING,
    Phase.BLOCKED: ServiceState.WAITING,
    Phase.STOPPED: ServiceState.STOPPED,
    Phase.PAUSED: ServiceState.STOPPED,
    Phase.STARTING: ServiceState.STARTING,
    Phase.RUNNING: ServiceState.RUNNING,
    Phase.BETWEEN_BATCHES: ServiceState.RUNNING,
    Phase.KEPT: ServiceState.RUNNING,
    Phase.FAILED: ServiceState.STOPPING,
    Phase.BACKING_OFF: ServiceState.WAITING,
    Phase.FINISHING_JOBS: ServiceState.STOPPING,
    Phase.STOPPING: ServiceState.STOPPING,
    Phase.LEAVING: ServiceState.STOPPING,
}
"""The state that status and the metrics show. `stopped` is shown as `stopping` for as long as the
guard still finds parts of the service."""

WAITING = (Phase.QUEUED, Phase.HELD_FOR_JOBS, Phase.BLOCKED, Phase.STOPPED, Phase.PAUSED)
"""The next step of the service is chosen again whenever a reason for its wait may have changed."""

STARTED = (
    Phase.STARTING,
    Phase.RUNNING,
    Phase.BETWEEN_BATCHES,
    Phase.KEPT,
    Phase.FAILED,
    Phase.FINISHING_JOBS,
    Phase.STOPPING,
    Phase.LEAVING,
)
"""The service may be at work, and have its ports. The phases of a stop are among these, since they
begin a moment before the service is told, and a tunnel then still hands its connections over."""

LET_LATER_ONES_START = (
    Phase.RUNNING,
    Phase.HELD_FOR_JOBS,
    Phase.BLOCKED,
    Phase.STOPPED,
    Phase.PAUSED,
)
"""The service holds up later ones (`start_order`) until it first reaches one of these phases."""

MAY_HAVE_JOBS = (Phase.STARTING, Phase.RUNNING, Phase.BETWEEN_BATCHES, Phase.FINISHING_JOBS)
"""A planned stop waits until no worker is in one of these phases (`node.job_wait`)."""

AWAITING_JOBS = (Phase.FINISHING_JOBS, Phase.PAUSED, Phase.HELD_FOR_JOBS)
"""The service is down only until some jobs have ended. That is no failure, and no downtime. Any
other phase in which a vital service is not `running` is downtime, unless an operator wants it."""
