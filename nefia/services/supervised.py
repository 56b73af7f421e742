"""What the supervisor knows about one service."""

from collections.abc import Iterable
from enum import Enum, auto
from functools import cached_property

import trio
from attrs import define, field

from nefia.api.services import MIGRATE_RUNS
from nefia.config.schema.service_base import ServiceBase
from nefia.config.service_graph import ServiceGraph, graph_of
from nefia.services import phases
from nefia.services.interface import Interruptible, MayRunOnce, Service, ServiceState, StartsInParts
from nefia.services.kinds import kind_of
from nefia.services.phases import Phase
from nefia.state.cluster.placement import AUTO_FAILURES


def check_says(error: str) -> str:
    return f"its check says: {error}"


class Files(Enum):
    """Whether a service is known to use its files as they are now. `reload` has the transitions."""

    CURRENT = auto()
    STALE = auto()
    """The configuration was reloaded after the service's current start had begun."""
    COMPARING = auto()
    AWAITS_TURN = auto()
    """It takes its changed files without a restart, once the earlier services have theirs."""


@define(eq=False, slots=False)
class Supervised:
    """A service with its phase on this node. Only the supervisor and its reload change it."""

    service: Service
    companion_of: Supervised | None = None
    """The service to which a feature has added this one, as a tunnel gets its name server."""
    is_wanted: bool = True
    """False if an operator has stopped it (`state.cluster.placement`)."""

    phase: Phase = Phase.IDLE
    activity: trio.CancelScope = field(factory=trio.CancelScope)
    """The scope of the work of this phase. The next phase cancels it."""
    since: float = 0.0
    """The time of the last change of `state`, on the node's clock."""
    term: int = 0
    """The term in which it was last started or scheduled."""
    stop_reason: str = ""
    """Why it is asked to stop, or "" if nobody has asked since its start."""
    lingers_since: float | None = None
    """Since when it should be gone, while the guard still finds parts of it.

    That is no phase, since it can last through several. A process that hangs in the kernel is still
    there during the back-off, and during the next attempt.
    """
    files: Files = Files.CURRENT
    position: int = 0
    """Its place in the list before the last reload. Outgoing services leave in reverse order."""
    awaits_migration: bool = False
    """Its last start has begun with a migration, which still runs or has failed."""
    check_error: str = ""
    """Why its check has not passed yet in its current start."""

    # Its record in this tenure.

    error: str = ""
    """The last error, which stays when the service runs again."""
    failures: int = 0
    """The failures that count towards the back-off."""
    has_failed: bool = False
    """It has failed, and has not been ready since."""
    has_run: bool = False
    """It has been ready at least once."""

    def clear_record(self) -> None:
        self.error = ""
        self.failures = 0
        self.has_failed = False
        self.has_run = False
        self.awaits_migration = False

    # What its configuration says.

    @property
    def name(self) -> str:
        return self.service.config.name

    @property
    def is_external(self) -> bool:
        return self.service.config.is_external

    @property
    def is_vital(self) -> bool:
        return self.service.config.is_vital and self.companion_of is None

    @cached_property
    def is_worker(self) -> bool:
        return isinstance(self.service, Interruptible)

    @property
    def carries_clients(self) -> bool:
        return kind_of(self.service.config).carries_clients

    @property
    def runs_once(self) -> bool:
        """True for a unit with `Type=oneshot`, which later services need as they need a hook."""
        return isinstance(self.service, MayRunOnce) and self.service.runs_once()

    # What follows from its phase.

    @property
    def state(self) -> ServiceState:
        state = phases.STATES[self.phase]
        if state is ServiceState.STOPPED and self.lingers_since is not None:
            return ServiceState.STOPPING
        return state

    @property
    def waits_for(self) -> str:
        """Why it is still starting, or which part of it has yet to recover."""
        if self.phase not in (Phase.STARTING, Phase.RUNNING):
            return ""
        if self.phase is Phase.STARTING and self.awaits_migration:
            return MIGRATE_RUNS
        if self.phase is Phase.STARTING and self.check_error:
            return check_says(self.check_error)
        return self.service.unready_part() if isinstance(self.service, StartsInParts) else ""

    @property
    def awaits_files(self) -> bool:
        """True while it runs, and may yet have to apply changed files. Later services wait."""
        return self.phase is Phase.RUNNING and self.files is not Files.CURRENT

    @property
    def is_as_wanted(self) -> bool:
        return self.state is (ServiceState.RUNNING if self.is_wanted else ServiceState.STOPPED)

    @property
    def may_have_jobs(self) -> bool:
        return self.is_worker and self.phase in phases.MAY_HAVE_JOBS

    @property
    def awaits_jobs(self) -> bool:
        """True if it is down only until jobs have ended. That excuses no lasting failure."""
        keeps_failing = self.has_failed and self.failures >= AUTO_FAILURES
        return self.phase in phases.AWAITING_JOBS and not keeps_failing

    @property
    def serves(self) -> bool:
        """True unless it causes downtime."""
        return self.is_as_wanted or self.awaits_jobs


def graph_of_supervised(listed: Iterable[Supervised]) -> ServiceGraph:
    """Return the graph of these services. It lacks those of a program that embeds the node."""
    configs = (each.service.config for each in listed)
    return graph_of(each for each in configs if isinstance(each, ServiceBase))
