"""The protocols between the supervisor, the services and the guard.

A service ends in one of two ways. A planned stop has `stop_timeout`. After a lost lease, the
service must be gone within the stop budget (`heartbeat_timeout - leader_lease`): the first half is
for a graceful stop, and the second for fencing. The guard keeps virtual IPs and tunnels for a part
of that budget, in case the lease returns (`guard.state_machine`).
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from typing import Protocol, TypeAlias, runtime_checkable

import trio
from attrs import field, frozen

from nefia.api.remarks import Remark
from nefia.api.remarks.data import DataUndeclared
from nefia.api.services import ServiceDetail
from nefia.base.errors import GuardLost, ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.schema.service_base import ServiceBase
from nefia.guard import CLUSTER_ID, NODE_ID, REASON, ROLE, TERM
from nefia.guard.ipc import TailPart
from nefia.node.outages.attendance import Attendance
lazy from nefia.services.saving import SavingServices
lazy from nefia.services.shares.claims import ShareClaims

BATCH_SECONDS = 1.0
"""A worker that exits with 0 sooner than this has failed, since it probably cannot work at all."""


class BatchEnded(ServiceFailed):
    """A worker has exited with 0 so that it is started afresh, as with `rq worker --max-jobs`.

    `Service.failed` returns it, but it is no failure of a service that has become ready.
    """


class ServiceState(Enum):
    """The state of a service on this node, as `nefia service list` shows it."""

    STOPPED = "stopped"
    WAITING = "waiting"
    """It waits for the tenure to begin, or for its next attempt."""
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"


class Remains(Enum):
    """What may be left of a service that the guard was asked to run."""

    SERVICE = "service"
    CLEAN_UP = "clean-up"
    """The service is gone, but its `on_demote` or `PostDown` may still run."""


class Sockets:
    """The sockets on which the services' programs reach their daemon. A simulated one has none."""

    def variables(self, service: ServiceBase | None) -> Mapping[str, str]:
        """Return the variables that name them. A reload may change those."""
        return {}

    def path_for(self, service: ServiceBase) -> str:
        """Return the path of the socket that `open_for` opens."""
        return ""

    async def open_for(self, service: ServiceBase) -> None:
        """Serve a service's grants during the run that is about to start. Raises ServiceFailed."""


NO_SOCKETS = Sockets()


async def _nothing_lost() -> str:
    return ""


@frozen
class Tenure:
    """One period in which this node may run the services. It ends with the lease at the latest."""

    node_id: str
    cluster_id: str
    term: int
    """The fencing token, which is larger for every new leader."""
    reason: str
    """The reason why this node leads."""
    memory: Mapping[str, str] = field(factory=dict)
    """The values that this service stored in earlier tenures."""
    sockets: Sockets = field(default=NO_SOCKETS, eq=False, repr=False)
    why_data_lost: Callable[[], Awaitable[str]] = field(default=_nothing_lost, eq=False, repr=False)
    """`DataSource.why_lost` for this service, whose start may ask it between two of its steps."""

    def environment(self, role: str, service: ServiceBase | None = None) -> dict[str, str]:
        """Return the variables that every command of a service gets."""
        return {
            NODE_ID: self.node_id,
            CLUSTER_ID: self.cluster_id,
            ROLE: role,
            TERM: str(self.term),
            REASON: self.reason,
            **self.sockets.variables(service),
        }


class Supervisable(Protocol):
    """The settings that the supervisor needs. Every `ServiceConfig` has them."""

    @property
    def name(self) -> str: ...
    @property
    def kind(self) -> str: ...
    @property
    def is_external(self) -> bool: ...
    @property
    def is_vital(self) -> bool: ...
    @property
    def start_timeout(self) -> float: ...
    @property
    def stop_timeout(self) -> float: ...
    @property
    def on_failure(self) -> str | None: ...
    @property
    def requires(self) -> tuple[str, ...] | None: ...


class Service(Protocol):
    """One service of this node. The supervisor calls one method at a time, except for `fence`."""

    @property
    def config(self) -> Supervisable: ...

    async def start(self, tenure: Tenure) -> None:
        """Start the service, and return once it is ready.

        Raises ServiceFailed. The call is cancelled at `start_timeout`.
        """

    async def failed(self) -> ServiceFailed:
        """Wait until the started service ends by itself, which may be never."""

    async def stop(self, reason: str) -> None:
        """Stop gracefully, and return when the service is gone. A timeout cancels the call."""

    def fence(self) -> None:
        """End the service by force, without waiting. It is safe to call at any time."""

    def adopt(self, config: ServiceConfig) -> bool:
        """Use a configuration of the same name if that needs no restart, or return False."""

    async def refresh(self) -> bool:
        """Apply the adopted configuration, and the changed files, to the running service.

        Returns False if a change needs a restart. Raises ServiceFailed.
        """

    async def reload(self) -> str | None:
        """Apply changed files without an interruption. Raises ServiceFailed.

        Returns None, or the reason why it has done nothing.
        """

    def status(self) -> ServiceDetail:
        """Return the details and warnings of its kind, for the status and `nefia service list`."""


class GuardedService(Service, Protocol):
    """A service that the guard runs."""

    async def finish(self) -> None:
        """Run the steps of the start that follow the daemon's own part. Raises ServiceFailed."""


@runtime_checkable
class Interruptible(Protocol):
    """A service whose planned stop waits for work in progress: a worker."""

    def interrupt(self, reason: str) -> None:
        """Give up that work, without waiting. `stop` may be in progress, or else has to follow."""


@runtime_checkable
class Migrates(Protocol):
    """A service that may have the key `migrate`: a command."""

    async def migrate(self, tenure: Tenure) -> None:
        """Run that command inside the service's fence, and leave nothing. Raises ServiceFailed."""


@runtime_checkable
class ReloadsFiles(Protocol):
    """A service that may take changed `files` without a restart, and so in its turn: a unit."""

    async def would_reload(self) -> bool:
        """Return whether `refresh` would reload it now. Raises ServiceFailed."""


@runtime_checkable
class UsesFiles(Protocol):
    """A service that can tell whether its files have changed, even while it does not run."""

    async def has_its_files(self) -> bool:
        """Return whether they are those of its last start. Raises ServiceFailed."""


@runtime_checkable
class RestartsForPush(Protocol):
    """A service that can tell beforehand whether a push restarts it (`switch`)."""

    def can_adopt(self, config: ServiceConfig) -> bool:
        """Return what `adopt` would, without changing anything."""

    async def restarts_for_files(self) -> bool:
        """Return whether a change of the files that it uses needs a restart."""


@runtime_checkable
class MayRunOnce(Protocol):
    """A service whose settings do not show whether it is a server or a kind of hook: a unit."""

    def runs_once(self) -> bool:
        """Return whether its start does a job and ends, as with `Type=oneshot`."""


@runtime_checkable
class StartsInParts(Protocol):
    """A service whose start has several parts: a Compose project, or a command."""

    def unready_part(self) -> str:
        """Say which part is not ready yet, or not again, or return ""."""


@runtime_checkable
class WritesAnywhere(Protocol):
    """A service that nothing confines to its declared directories: a unit."""

    def has_undeclared_data(self) -> bool:
        """Return whether it has the fault `data_undeclared`, by the last look."""

    async def undeclared_data(self) -> DataUndeclared | None:
        """Look where it writes now, and where it has saved."""

    async def needs_a_stop(self) -> bool:
        """Return whether it may save in an undeclared directory, which only a stop would show."""


@runtime_checkable
class CallsDevices(Protocol):
    """A service that calls its clients' devices when it starts: a tunnel."""

    async def attendance(self, since: float, deadline: float) -> Attendance | None:
        """Count the answers by `deadline`. Return None if it has called nobody `since` then."""


class DataSource:
    """Knows where the services' data is, by their names. This base class knows of no data."""

    def has_data(self, name: str) -> bool:
        """Return whether the service has `data` or `shared_data`."""
        return False

    async def examine(self, name: str) -> str:
        """Look at the service's directories now. Return why it must not start on them, or ""."""
        return ""

    def obstacle(self, name: str) -> str:
        """Return the last result of `examine`, for as long as it holds."""
        return ""

    async def why_lost(self, name: str) -> str:
        """Return why a directory is no longer the one that `examine` has found, or ""."""
        return ""

    async def until_lost(self, name: str) -> str:
        """Wait until `why_lost` has a reason, and return it."""
        await trio.sleep_forever()
        raise AssertionError

    async def note_local_directories(self, name: str) -> None:
        """Note what the directories in `accept_local_data` are, just before the service starts."""

    async def until_local_replaced(self, name: str) -> str:
        """Wait until the running service can no longer write to one of them, and say why."""
        await trio.sleep_forever()
        raise AssertionError

    async def until_moved(self, name: str) -> str:
        """Wait until the running service has lost its data to another node, and say so."""
        await trio.sleep_forever()
        raise AssertionError

    async def until_saved(self, name: str) -> None:
        """Wait until a stopped service no longer saves on its holder, if that node answers."""

    def pinned_here(self) -> list[str]:
        """Return the services whose `data` this node holds."""
        return []

    async def shares_on_own_disk(self) -> list[str]:
        """Return the accepted `shared_data` that is really on this machine's own disk."""
        return []


NO_VERSION = 0
"""Stands for the files of a cluster that has had no push."""


class VersionSource:
    """Knows what the pushed versions ask of a start. This base class is for a node without pushes.

    Such a node cannot tell new code from old, so its services migrate before each start.
    """

    def migration_due(self, name: str) -> int | None:
        """Return the version for which the service's `migrate` has yet to succeed, if any."""
        return NO_VERSION

    async def note_migration(self, name: str, version: int, *, only_begins: bool = False) -> bool:
        """Commit that it begins or has succeeded. Return False if another version has come."""
        return True

    def is_changed(self, name: str) -> bool:
        """Return whether the service may have new code, which must wait for earlier migrations."""
        return True

    async def clearance(self, service: Supervisable) -> str:
        """Record what the cluster must know before a start. Return why it may not begin, or ""."""
        return ""

    def takes_blame(
        self, name: str, error: str, *, is_replaced: bool, was_ever_ready: bool
    ) -> bool:
        """Note a service's failure. Return True if a version is to blame, and not this node.

        `is_replaced` says that a reload has come since the start of what has failed.
        """
        return False

    async def until_judged(self, name: str) -> None:
        """Wait for the verdict on a version that this service has failed, if one is due."""

    def excuses_check(self, name: str, since: float, *, is_start: bool = False) -> bool:
        """Return whether a check that has failed `since` then says nothing about its service."""
        return False

    def note_redirect(self, name: str, location: str) -> None:
        """Note whether the service's last `check_http` was sent on to its own path, and where."""


class HealthSource:
    """Judges the health of services from outside. This base class finds all of them healthy."""

    data = DataSource()
    versions = VersionSource()

    async def check(self, config: Supervisable, tenure: Tenure) -> str:
        """Run the service's check. Return its error, or "" if it passes or there is none."""
        return ""

    async def failure(self, config: Supervisable, tenure: Tenure) -> str:
        """Wait until the service stops working, and return the reason."""
        await trio.sleep_forever()
        raise AssertionError

    def has_passed_since(self, name: str, since: float) -> bool:
        """Return whether a running service has no check, or its last began `since` then and passed.

        If not, it gets a further check soon, whose failure does not count against it.
        """
        return True

    def check_error(self, name: str) -> str:
        """Return why the last check of a running service has failed, or ""."""
        return ""

    def obstacle(self, config: Supervisable) -> str:
        """Return the reason why the service cannot start here now, or ""."""
        return ""

    def hold(self) -> str:
        """Return the reason why no service may start here now, or "". Running ones go on."""
        return ""


class TenureTask(Protocol):
    """A task that runs during each tenure. No service starts before it has called `started`."""

    async def __call__(self, task_status: trio.TaskStatus[None]) -> None: ...


SetDeadline: TypeAlias = Callable[[float], None]
"""Receives the time by which the services inside this process must be gone, whenever that changes.

The time is on CLOCK_BOOTTIME. It is infinity if no other node can become leader.
"""


class Guard(Protocol):
    """The guard process, as its daemon sees it. All times are seconds on CLOCK_BOOTTIME.

    The daemon relies on an end of the lease only once the guard has acknowledged it (`lease_end`).
    """

    @property
    def lease_end(self) -> float:
        """The latest end of the lease that the guard has acknowledged, or -infinity."""

    @property
    def shares(self) -> ShareClaims:
        """The shares for which this machine may still have writes in its cache."""

    @property
    def saving(self) -> SavingServices:
        """The services that still save after their tenure."""

    no_nftables: str
    """The reason why the guard could give virtual IPs no lease in the kernel, or ""."""

    applied_files: Callable[[], Mapping[str, str]]
    """Returns the digests of the files in this node's version, for a start to compare."""

    on_lease: Callable[[float], None]
    """Called with each newly acknowledged lease end, even if the tenure has ended meanwhile."""

    @property
    def remains(self) -> Mapping[str, Remains]:
        """The services whose end no guard has confirmed, by name."""

    @property
    def kept(self) -> frozenset[str]:
        """The services that have outlasted the last lapse, and that the guard has not ended since.

        Until the guard has answered a lapse, these are all that it might keep.
        """

    on_remains: Callable[[], None]
    """Called when `kept` changes, and when a service has left `remains` or has entered it without a
    start."""

    async def begin(self, term: int, lease_end: float, stop_budget: float) -> str:
        """Begin a tenure, and return the guard's commitment for it (`nefia.base.commitment`).

        It includes the kept services. Raises GuardLost if the guard is missing, is still cleaning
        up, or has ended that term by anything but a lapse.
        """

    def renew(self, lease_end: float) -> None:
        """Extend the lease without waiting. The guard acknowledges it through `on_lease`.

        After a lapse, it only extends the time of the kept services.
        """

    def lapse(self, reason: str) -> None:
        """Like `end`, but keep the services that can be kept, and let the term begin again."""

    def end(self, reason: str, *, force: bool = False) -> None:
        """End the tenure without waiting. All external services have only the stop budget.

        With `force` they are fenced at once, even if the tenure has ended before.
        """

    async def over(self) -> None:
        """Wait until there is a guard that runs nothing but `kept`, so that a tenure may begin."""

    async def available(self) -> None:
        """Wait until there is a guard that has a tenure, or could begin one."""

    async def unavailable(self) -> None:
        """Wait until the guard is missing or is cleaning up."""

    @property
    def why_missing(self) -> str:
        """The reason why there is no guard, with a hint if there is one; empty if there is one."""

    async def lost(self) -> GuardLost:
        """Wait until the guard has gone, and return the reason."""

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        """Set the configured services, whose leftovers the guard removes."""

    def set_fence_peers(self, addresses: Sequence[tuple[str, int]]) -> None:
        """Set the IP addresses and ports to which the guard proves that a tenure is over."""

    def service(self, config: ServiceConfig) -> GuardedService:
        """Return the service object for an external kind, which this guard runs."""

    async def tail(self, name: str, after: int, count: int) -> TailPart | None:
        """Return a service's recent output, as `AskTail` describes. Raises GuardLost."""

    def remarks(self) -> list[Remark]:
        """Return the warnings about services that may not be running."""
