"""A plan describes how to start, stop and fence one service.

To *fence* a service is to end it by force. `kinds` makes the plans. The rest of the guard performs
their steps in order, and knows nothing about the kinds of service.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import TypeAlias

from attrs import field, frozen

from nefia.base.accounts import Account
from nefia.config.schema.service_base import Declared
from nefia.guard.console import Streams
from nefia.guard.ipc import PlanStatus, Share


class KernelLock(Enum):
    """A lock in the kernel that other programs can hold for long; see `lock_threads`."""

    NFTABLES = "nftables"
    """Each change of the ruleset takes it."""
    NETWORK = "network"
    """The RTNL lock, which most requests about links, addresses and routes take."""
    DISK = "disk"
    """Reading a file waits for as long as its disk does not answer."""
    PROCESSES = "processes"
    """A look at another process's files waits for its exec, and for each of their disks."""
    MOUNTS = "mounts"
    """Reading the list of mounts waits for each mount that is being changed."""


@frozen
class Run:
    """A step that runs a command. An exit code other than 0 fails it."""

    argv: tuple[str, ...]
    may_fail: bool = False
    """A failure is ignored."""
    what: str = ""
    """The step's name in messages. By default they show `argv`."""
    is_hook: bool = False
    """The operator has written it, and may not know that it runs in the guard's sandbox."""
    seconds: float | None = None
    """The time limit of a step of the start or of the clean-up that has its own. `start_timeout`
    begins after it."""
    exit_seconds: float | None = None
    """Once this step of the stop has succeeded, the processes have only this long to exit."""


@frozen
class Do:
    """A step that calls a function. An OSError fails it."""

    what: str
    """The step's name in messages, such as "remove the link wg0"."""
    action: Callable[[], None]
    may_fail: bool = False
    """A failure is ignored."""
    lock: KernelLock | None = None
    """The lock that it may wait for. Without one, it must return within about a millisecond."""


Step: TypeAlias = Run | Do


def _nothing() -> None:
    pass


def _never() -> bool:
    return False


def _no_lease(_end: float, _extension: float) -> None:
    pass


def _no_status() -> PlanStatus:
    return {}


@frozen(kw_only=True)
class Plan:
    """One service in one tenure.

    Its functions run in the guard's loop and must not block, except for those that name a lock.
    """

    leftovers: Iterable[Step] = ()
    """Steps that remove what an earlier guard may have left. They run before `start`, and also when
    a guard starts."""
    leftovers_seconds: float | None = None
    """The time limit for those steps when a guard starts, if the service has one of its own."""
    start: tuple[Step, ...] = ()
    """Steps that start the service."""
    main: tuple[str, ...] = ()
    """A long-running command that follows `start`. If it ends, the service has failed."""
    finish: tuple[Step, ...] = ()
    """Steps of the start that wait for the daemon's `Finish`."""
    main_awaits_finish: bool = False
    """`main` follows `finish`, and not `start`."""
    stop: tuple[Step, ...] = ()
    """Steps of a graceful stop. Then processes get `stop_signal`, and SIGKILL at the deadline."""
    stop_seconds: float | None = None
    """The time limit of a planned stop, if the plan knows it better than the configuration does."""
    stops_unready: bool = False
    """The `stop` steps also end a start, since the stop signal would not reach the service."""
    stops_last: Callable[[], bool] = _never
    """Returns True if the tenure's end is to skip the `stop` steps. `after` then stops the service,
    once all others are gone."""
    stop_signal: str = "TERM"
    """The name of the signal that asks the processes to end, without SIG."""
    stops_its_children: bool = False
    """If true, only `main` gets that signal. SIGKILL still goes to all processes."""
    silence: Callable[[], None] = _nothing
    """Does the part of `fence` that needs no lock, and is called just before it."""
    fence: Callable[[], None] = _nothing
    """Removes by force the parts that are not processes, such as an interface; processes are killed
    separately.

    It must work however far the start has come, without an exec, a disk access or a large
    allocation. It is called after a graceful stop too, and is repeated while `is_present` is true.
    """
    after: tuple[Step, ...] = ()
    """Clean-up steps, always the last. If the tenure's end interrupts them, they begin again."""
    is_present: Callable[[], bool] = _never
    """Returns True while something other than a process is left."""
    renew: Callable[[float, float], None] = _no_lease
    """Is called with the lease's end and an extension in seconds, after each step of the start and
    at each renewal. The kernel is to silence the service at their sum. During the extension, the
    service may go on in case the lease is renewed late (`state_machine`)."""
    has_kernel_lease: Callable[[], bool] = _never
    """Returns True if the kernel holds that lease now, so that the service may use the extension.
    It must not raise."""
    maintain: Callable[[], None] | None = None
    """Is called after `renew`, to put back what others have removed. It must not raise."""
    lock: KernelLock | None = None
    """The lock that `fence` and `maintain` may wait for. With one, `fence` may be left out while
    nothing `is_present`."""
    status: Callable[[], PlanStatus] = _no_status
    """Returns the details for `nefia service list`."""
    account: Account | None = None
    """The user that the commands run as, with a minimal environment. None means the guard's user
    and environment."""
    secrets: tuple[tuple[str, str], ...] = ()
    """Further variables to mask in the commands' output, which the commands do not get."""
    directory: str | None = None
    """The working directory of the commands. None means the guard's."""
    declared: Declared = field(factory=Declared)
    """The directories of the commands' data."""
    shares: tuple[Share, ...] = ()
    """The file systems to sync once the service has ended (`syncs`)."""
    saves_in: tuple[str, ...] = ()
    """The service's directories, if it may go on saving after its tenure (`state_machine`)."""
    may_unmount: bool = False
    """Its clean-up may unmount a later service's share, which fails during a sync."""
    is_confined: bool = False
    """The commands can write no lasting data elsewhere."""
    streams: Streams | None = None
    """Where the commands get their input and output. None means the guard's log."""
    environment: Mapping[str, str] = field(factory=dict)
    """Additional variables for all commands."""
