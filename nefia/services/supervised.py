"""What the supervisor knows about one service."""

from __future__ import annotations

import trio
from attrs import define, field

from nefia.services.interface import Interruptible, Service, ServiceState
from nefia.services.kinds import kind_of
from nefia.services.phases import Event, Phase, after


@define(eq=False)
class Supervised:
    """A service with its state on this node."""

    service: Service
    state: ServiceState = ServiceState.STOPPED
    phase: Phase = Phase.IDLE
    since: float = 0.0
    """The time of the last change of state, on the node's clock."""
    term: int = 0
    """The term in which it was last started or scheduled."""
    error: str = ""
    """The last error, which stays when the service runs again."""
    failures: int = 0
    """The failures that count towards the back-off."""
    has_failed: bool = False
    """It has failed, and has not been ready since."""
    check_error: str = ""
    """The last error of its check during the current start."""
    is_wanted: bool = True
    """False if an operator has stopped it (`state.cluster.placement`)."""
    restart: trio.Event = field(factory=trio.Event)
    """Set when an operator restarts, stops or starts it. It also ends a back-off."""
    unblocks_next: trio.Event = field(factory=trio.Event)
    """Set once the later services need not wait for it any more in this tenure."""
    scope: trio.CancelScope | None = None
    """The scope of the task that keeps it running, once it has one in this tenure."""
    task_lock: trio.Lock = field(factory=trio.Lock)
    """Held by that task."""
    has_run: bool = False
    """It has been ready at least once in this tenure."""
    is_stale: bool = False
    """The configuration was reloaded after its current start had begun."""
    is_kept: bool = False
    """It runs on although its tenure has lapsed, and no new one has begun."""
    is_in_planned_stop: bool = False
    """It is stopping, and not because it has failed."""
    companion_of: Supervised | None = None
    """The service to which a feature has added this one, as a tunnel gets its name server."""

    def take(self, event: Event) -> None:
        self.phase = after(self.phase, event)

    @property
    def name(self) -> str:
        return self.service.config.name

    @property
    def is_external(self) -> bool:
        return self.service.config.is_external

    @property
    def is_vital(self) -> bool:
        return self.service.config.is_vital and self.companion_of is None

    @property
    def awaits_its_service(self) -> bool:
        return self.companion_of is not None and self.companion_of.state is not ServiceState.RUNNING

    @property
    def is_worker(self) -> bool:
        return isinstance(self.service, Interruptible)

    @property
    def may_have_jobs(self) -> bool:
        is_started = self.state in (ServiceState.STARTING, ServiceState.RUNNING)
        return (is_started or self.is_in_planned_stop) and self.is_worker

    @property
    def carries_clients(self) -> bool:
        return kind_of(self.service.config).carries_clients

    @property
    def is_as_wanted(self) -> bool:
        return self.state is (ServiceState.RUNNING if self.is_wanted else ServiceState.STOPPED)
