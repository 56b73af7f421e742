"""The messages between the daemon and its guard: one JSON object each, over SOCK_SEQPACKET.

A *tenure* is one period in which the node may run the services. The daemon sends `Begin`, a `Start`
for each service, and a `Renew` whenever its lease is extended. When the tenure ends, the guard
sends `Ending`, `Fenced` and `Over`. If the lease has merely run out, which is a *lapse*, the guard
may briefly *keep* the services that the kernel can silence by itself.

A guard may still be running after an upgrade, so `GuardHello` carries the version. A request has a
`seq`, which its `Answered` repeats. All times are seconds on CLOCK_BOOTTIME, which all processes of
a machine share.
"""

from typing import Literal, TypeAlias, TypedDict

import msgspec
from msgspec import Struct

from nefia.base.accounts import Account
from nefia.base.errors import NefiaError
from nefia.guard.console import Streams

VERSION = 15
"""Raise this with every change to a message. `GuardHello` must stay as it is."""
SOCKET_NAME = "guard.sock"
LOCK_NAME = "guard.lock"
PREDECESSOR_TIMEOUT_SECONDS = 60.0
"""How long a new guard waits for its predecessor and that one's processes to end. It says hello
only afterwards."""
MAX_MESSAGE_BYTES = 128 * 1024
"""This is less than a Unix socket takes at once by default (net.core.wmem_default), and more than
any service needs. The largest part is a tunnel's hooks, at most `MAX_HOOK_BYTES`."""
MAX_TAIL_ENTRIES = 1_000
MAX_TAIL_BYTES = MAX_MESSAGE_BYTES - 16 * 1024
"""The limits of a `TailPart`."""
MAX_LEASE_SECONDS = 120.0
"""A lease that ends further ahead is a bug, since `leader_lease` is at most a minute."""

Section: TypeAlias = dict[str, object]
"""One service of nefia.yaml as plain values; see `kinds.factory`."""


class GuardMessageMalformed(NefiaError):
    """A message is too long, or is not one of this version."""

    code = "guard_message_malformed"


class _Message(Struct, frozen=True, tag_field="is", forbid_unknown_fields=True, gc=False):
    pass


# From the daemon.


class Configure(_Message, frozen=True, tag="configure"):
    """Remove an earlier guard's leftovers of these services, and then send `Over`.

    If a tenure is still ending, the guard waits for that first.
    """

    seq: int
    services: list[Section]
    unfinished: tuple[Start, ...] = ()
    """The hooks that an earlier guard started before it died. This guard runs their `on_demote`."""


class Begin(_Message, frozen=True, tag="begin"):
    """Begin a tenure. After a lapse it may be of the same term, and takes the kept services."""

    seq: int
    term: int
    lease_end: float
    stop_budget: float
    """In seconds. Half of it after the tenure's end, the remaining services are fenced."""


class Recipients(_Message, frozen=True, tag="recipients"):
    """Set the members to which the secret of a finished tenure is sent; see `base.commitment`."""

    addresses: list[tuple[str, int]]
    """IP addresses and ports."""


class Renew(_Message, frozen=True, tag="renew"):
    """Extend the lease. The guard answers with `LeaseHeld`, unless it is too late for that."""

    lease_end: float


class End(_Message, frozen=True, tag="end"):
    """End the tenure now. `Over` follows, at once if there is no tenure."""

    seq: int
    reason: str
    force: bool = False
    """Fence now, even if a graceful stop has begun, because a successor may already serve."""
    is_lapse: bool = False
    """Act as if the lease had run out: keep what can be kept, and let the term begin again."""


class HubFacts(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The parts of a tunnel's file that the guard needs. The daemon reads the file for it."""

    listen_port: int | None = None
    script: str = ""
    """A shell script that creates the interface and runs the hooks."""
    stages: tuple[str, ...] = ()
    """The stages of the script that do anything. Without `create`, the guard adds the link."""


class ProjectFacts(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """What the guard needs of a Compose project. The daemon asks Compose for it."""

    name: str
    file: bytes
    """The one Compose file to start and to stop, compressed with zlib."""
    variables: dict[str, str]
    """The variables from which Compose takes secrets and configs."""
    secrets: tuple[tuple[str, str], ...]
    """The variables to mask in the containers' output."""
    stop_seconds: float
    """The time limit of its planned stop."""


class Share(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A mounted file system that has some of a service's `shared_data`."""

    mount_point: str
    directory: str
    """A directory in it that root can open. If it is empty, all file systems are synced."""


class Start(_Message, frozen=True, tag="start"):
    """Start a service. The answer comes when it is ready or has failed to start."""

    seq: int
    service: Section
    environment: dict[str, str]
    hub: HubFacts | None = None
    """Present for a tunnel."""
    project: ProjectFacts | None = None
    """Present for a Compose project."""
    account: Account | None = None
    """Present for a `command`, a `hook` or a Compose project."""
    is_confined: bool = False
    """The `command` may write only to its declared directories (`config.confinement`)."""
    triggers: tuple[str, ...] = ()
    """The socket, path and timer units of a `systemd` service that have failed at its start gate.
    They are started with it."""
    is_oneshot: bool = False
    """The unit of a `systemd` service has Type=oneshot."""
    shares: tuple[Share, ...] = ()
    """They are synced when the service has ended."""
    streams: Streams | None = None
    """Present for the `command` of `nefia service exec`. The guard then reports `Exited`."""


class Finish(_Message, frozen=True, tag="finish"):
    """Continue a start after the daemon has done its part. It is answered as `Start` is."""

    seq: int
    name: str


class Stop(_Message, frozen=True, tag="stop"):
    """Stop a service gracefully, within `stop_timeout`. The answer comes when it is gone."""

    seq: int
    name: str
    reason: str


class Interrupt(_Message, frozen=True, tag="interrupt"):
    """Make a worker give up its jobs and exit. It is killed if that takes long.

    It may come before or after the worker's `Stop`. There is no answer.
    """

    name: str
    reason: str


class Fence(_Message, frozen=True, tag="fence"):
    """End a service by force. There is no answer."""

    name: str


class Sync(_Message, frozen=True, tag="sync"):
    """Ask for an answer once a share has all that the services wrote before they ended."""

    seq: int
    share: Share
    is_in_use: bool = False
    """A service still runs on it, so no earlier sync counts."""


class ForbidSaving(_Message, frozen=True, tag="forbid_saving"):
    """Kill these services if they save, and let them not save in this term: their data moves."""

    seq: int
    names: tuple[str, ...]


class Ask(_Message, frozen=True, tag="ask"):
    """Ask for the `Statuses` of the running services."""

    name: str = ""
    """Empty for all services."""


class AskTail(_Message, frozen=True, tag="ask_tail"):
    """Ask for the last `count` entries of a service's output, after the entry numbered `after`."""

    seq: int
    name: str
    after: int
    count: int


class AskOpenFiles(_Message, frozen=True, tag="ask_open_files"):
    """Ask for the files that a unit holds open for writing, outside the `allowed` paths."""

    seq: int
    unit: str
    allowed: tuple[str, ...]


ToGuard: TypeAlias = (
    Configure
    | Recipients
    | Begin
    | Renew
    | End
    | Start
    | Finish
    | Stop
    | Interrupt
    | Fence
    | Sync
    | ForbidSaving
    | Ask
    | AskTail
    | AskOpenFiles
)


# From the guard.


class GuardHello(_Message, frozen=True, tag="hello"):
    """The guard's first message."""

    version: int
    pid: int
    refused: str
    """The reason why the guard closes the connection; empty if it accepts the daemon."""


TailKind: TypeAlias = Literal["line", "start", "end"]


class TailEntry(Struct, frozen=True, array_like=True, gc=False):
    """A masked line of a service's output, or the mark of its start or end."""

    number: int
    kind: TailKind
    term: int
    """0 if it is unknown."""
    time: float
    """By the wall clock."""
    text: str


class TailPart(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The entries that `AskTail` has asked for."""

    entries: list[TailEntry]
    has_gap: bool
    """Entries between `after` and these are left out."""


class OpenFile(Struct, frozen=True, array_like=True, gc=False):
    """A file that `AskOpenFiles` has found. Its name need not be UTF-8."""

    path: bytes
    directory: bytes
    """The directory that probably has all of the program's files."""


class Answered(_Message, frozen=True, tag="answered"):
    """The answer to the request with the same `seq`."""

    seq: int
    error: str
    """Empty on success."""
    tail: TailPart | None = None
    """The answer to `AskTail`, unless this guard has never run the service."""
    open_files: tuple[OpenFile, ...] = ()
    """The answer to `AskOpenFiles`."""


class Pledged(_Message, frozen=True, tag="pledged"):
    """The commitment for the new tenure. It precedes the answer to `Begin`."""

    pledge: str


class LeaseHeld(_Message, frozen=True, tag="lease"):
    """The guard has accepted this end of the lease, and will not act on an earlier one."""

    lease_end: float


class Failed(_Message, frozen=True, tag="failed"):
    """A service that was ready has ended by itself."""

    name: str
    detail: str


class Exited(_Message, frozen=True, tag="exited"):
    """A command with `streams` has ended, in whichever phase. `code` is negative for a signal."""

    name: str
    code: int


class Gone(_Message, frozen=True, tag="gone"):
    """A census has found nothing of a service. It is sent again after the service's clean-up."""

    name: str
    is_cleaned_up: bool
    error: str = ""
    """Why the clean-up has failed, if it has."""
    stop_error: str = ""
    """Why the stop that a `Stop` asked for has failed or had to kill, if it did."""


class Ending(_Message, frozen=True, tag="ending"):
    """The tenure has ended, and all services but the kept ones are being stopped."""

    reason: str
    leaving: bool
    """The guard is going to exit."""
    kept: tuple[str, ...] = ()
    """The services that go on for now. If they have to stop too, another `Ending` follows."""


class Fenced(_Message, frozen=True, tag="fenced"):
    """The services that `Ending` was for are gone, or fenced. Only their clean-up remains."""


class Over(_Message, frozen=True, tag="over"):
    """The guard runs nothing any more but the kept services, so a tenure may begin."""

    seq: int
    """The `seq` of the last `Configure`, `Begin` or `End` that the guard had received."""
    kept: tuple[str, ...] = ()


class Saving(_Message, frozen=True, tag="saving"):
    """The services that still save after their tenure, each with its directories.

    It is sent at each change, and follows the hello if there are any. No `Over` waits for them.
    """

    services: dict[str, tuple[str, ...]]


class Unsynced(_Message, frozen=True, tag="unsynced"):
    """The shares that an earlier daemon's services have left unsynced. It follows the hello."""

    shares: tuple[Share, ...]


class FencingSupport(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The mechanisms that this machine gives the guard to end processes."""

    no_cgroup: str = ""
    """The reason why services have no cgroups; empty if they have."""
    unit: str = ""
    """The systemd unit whose main process the guard is; empty if there is none."""
    no_watchdog: str = ""
    """The reason why the guard has no watchdog although it has run a command."""


class PlanStatus(TypedDict, total=False):
    """The fields of `api.services.ServiceDetail` that the guard knows."""

    lease_in_kernel: bool
    lacks_nat: bool
    lifetime_s: int
    failure: str
    error: str


class Statuses(_Message, frozen=True, tag="statuses"):
    """The answer to `Ask`."""

    services: dict[str, PlanStatus]
    """The result of `Plan.status`, by service."""
    means: FencingSupport = FencingSupport()
    no_nftables: str = ""
    """The reason why the configured virtual IPs could get no lease in the kernel, if any."""


FromGuard: TypeAlias = (
    GuardHello
    | Answered
    | Pledged
    | LeaseHeld
    | Failed
    | Exited
    | Gone
    | Ending
    | Fenced
    | Over
    | Saving
    | Unsynced
    | Statuses
)

_encoder = msgspec.json.Encoder(enc_hook=str)
_to_guard: msgspec.json.Decoder[ToGuard] = msgspec.json.Decoder(ToGuard)
_from_guard: msgspec.json.Decoder[FromGuard] = msgspec.json.Decoder(FromGuard)


def encode(message: ToGuard | FromGuard) -> bytes:
    """Encode a message. Raises GuardMessageMalformed if it is too long."""
    data = _encoder.encode(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise GuardMessageMalformed(f"a message of {len(data)} bytes is too long for the guard")
    return data


def decode_to_guard(data: bytes) -> ToGuard:
    """Raises GuardMessageMalformed."""
    try:
        return _to_guard.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise GuardMessageMalformed(f"not a message for the guard: {error}") from None


def decode_from_guard(data: bytes) -> FromGuard:
    """Raises GuardMessageMalformed."""
    try:
        return _from_guard.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise GuardMessageMalformed(f"not a message of the guard: {error}") from None
