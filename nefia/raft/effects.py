"""The output of the core. The core decides, and the driver performs.

The order within one `Effects` does not matter: the core holds back every message that depends on a
write until the driver has reported that write as durable (`Raft.persisted`).
"""

from enum import Enum
from typing import TypeAlias

from attrs import define, field, frozen

from nefia.api.remarks import Cause
from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry, HardState, Loss, SnapshotMeta
from nefia.raft.messages import Message


@frozen
class Write:
    """Make this durable atomically, then call `Raft.persisted(now, sequence)`.

    At most one write is in flight at a time.
    """

    sequence: int
    hard_state: HardState | None = None
    """The new hard state, or None if it is unchanged."""
    entries: tuple[Entry, ...] = ()
    """These replace the log from `entries[0].index` on."""
    snapshot: SnapshotMeta | None = None
    """If set, it replaces the whole log before `entries` are written."""
    compact: SnapshotMeta | None = None
    """If set, the log's new base. The entries up to it may be deleted."""
    loss: Loss | None = None
    """The committed entries that this write drops. The driver sets it (`node.monitors.losses`)."""


@frozen
class Fetch:
    """Read the entries `first` to `last` from storage, then call `Raft.fetched`.

    The driver may return fewer entries, but at least one.
    """

    node_id: str
    """A follower that is far behind, or this node for committed entries that left memory."""
    first: int
    last: int


@frozen
class SendSnapshot:
    """Send `node_id` a snapshot that reaches `minimum_index`, then call `Raft.snapshot_sent`."""

    node_id: str
    minimum_index: int


@frozen
class ReadReady:
    """The read requested under `token` may be answered once `index` is applied (6.4)."""

    token: int
    index: int


# Notices report events to logs, the status and waiting callers. The log's safety does not depend on
# them.


class Role(Enum):
    """A node's role (paper, figure 4).

    A pre-candidate collects pre-votes (9.6), and users see it as a candidate. The states `Learner`,
    `Uninitialized` and `Removed` that users see are followers (`Raft.state_name`).
    """

    FOLLOWER = "Follower"
    PRE_CANDIDATE = "PreCandidate"
    CANDIDATE = "Candidate"
    LEADER = "Leader"


@frozen
class RoleChanged:
    """The role changed."""

    old: Role
    new: Role
    term: int
    leader: str | None
    reason: Cause


@frozen
class LeaderChanged:
    term: int
    leader: str | None


@frozen
class ConfigurationChanged:
    """A configuration took effect in the log, or was `committed` and cannot be undone."""

    index: int
    configuration: Configuration
    committed: bool


@frozen
class Superseded:
    """`node_id` is in a later `term` than the one that this node led, and nobody was asked to
    campaign. A successor may already serve, as after a pause that this node's clock did not show.
    """

    node_id: str
    term: int


@frozen
class TransferSent:
    """`target` has every entry and was sent TimeoutNow. This node's lease has ended (3.10)."""

    target: str


@frozen
class TransferAborted:
    """A leadership transfer failed, and this node still leads."""

    target: str
    reason: str


@frozen
class Removed:
    """The committed configuration at `index` removed this node."""

    index: int


@frozen
class RepairStarted:
    """The leader learned that a member has lost part of its log and is repairing it."""

    node_id: str


@frozen
class RepairFinished:
    """This node or another member has finished its repair."""

    node_id: str


@frozen
class LogWentBack:
    """A voter lacks entries that it has acknowledged to this leader, and reports no corruption."""

    loss: Loss


Notice: TypeAlias = (
    RoleChanged
    | LeaderChanged
    | ConfigurationChanged
    | Superseded
    | TransferSent
    | TransferAborted
    | Removed
    | RepairStarted
    | RepairFinished
    | LogWentBack
)


@define
class Effects:
    """The output since the last `Raft.take`. Each effect is delivered once."""

    send: list[Message] = field(factory=list)
    write: Write | None = None
    restore: SnapshotMeta | None = None
    """Replace the state with this snapshot's before applying `committed`."""
    committed: list[Entry] = field(factory=list)
    """The entries to apply, in order."""
    reads: list[ReadReady] = field(factory=list)
    fetch: list[Fetch] = field(factory=list)
    snapshots: list[SendSnapshot] = field(factory=list)
    notices: list[Notice] = field(factory=list)
