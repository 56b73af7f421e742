"""The members of a cluster, and the results of changing them or their leader."""

from msgspec import UNSET, Struct, UnsetType

from nefia.api.eligibility import Fitness
from nefia.api.losses import Loss
from nefia.api.services import ServiceStatus


class MemberAddress(Struct):
    id: str
    """The member's id."""
    address: str
    """The `host:port` at which the other nodes reach the member."""
    voter: bool
    """True for a voter, and false for a learner."""


class Member(Fitness, kw_only=True):
    id: str
    """The member's id."""
    address: str
    """The `host:port` at which the other nodes reach the member."""
    state: str
    """The member's role, such as `Leader`, `Follower` or `Learner`, or else `Unreachable`."""
    local: bool
    """True for the node that was asked."""
    voter: bool
    """True for a voter, and false for a learner."""
    reachable: bool
    """True if the member answers."""
    last_contact_ms: int | None = None
    """The time since the member has last answered the leader."""
    match_index: int | None = None
    """The index of the last log entry that the member is known to have."""
    lag: int | None = None
    """The number of the leader's log entries that the member lacks."""
    feature_level: int = 0
    """The feature level that the member has last announced, or 0 if that is unknown."""
    version: str | None = None
    """The member's version of nefia, if the member is connected."""
    build: str | None = None
    """The id of the member's build of nefia."""
    key: str | UnsetType = UNSET
    """The fingerprint of the member's newest TLS key. Absent without TLS."""
    disk_stalled: bool | UnsetType = UNSET
    """True while the member's disk has stalled, and otherwise absent."""
    lacks_cpu: bool | UnsetType = UNSET
    """True if the member's writes are late for lack of CPU time, and otherwise absent. It then
    replaces `disk_stalled`."""
    estimate_ms: int | UnsetType | None = UNSET
    """The time that a learner may still need to catch up. Absent for a voter."""


class Members(Struct, kw_only=True):
    members: list[Member]
    """All members, sorted by id."""
    source: str = ""
    """The id of the node whose view of the members this is."""
    note: str | None = None
    """The reason why this list is not the leader's view."""
    warning: str | None = None
    """The configuration drift that the node `source` sees."""
    services: list[ServiceStatus] = []
    """The services of the node `source`."""


class Changed(Struct):
    changed: bool
    """True if the request has changed something, and false if there was nothing to do."""


class Quorum(Struct, kw_only=True):
    voters: list[str]
    """The ids of the voters."""
    learners: list[str]
    """The ids of the learners."""
    quorum: int
    """The number of voters that make a majority."""
    answering: list[str]
    """The ids of the voters that answer and store entries. A voter that the change adds counts as
    answering."""
    failure_tolerance: int
    """The number of answering voters that may still fail without the loss of the majority."""


class MembershipChanged(Changed, kw_only=True):
    before: Quorum | UnsetType = UNSET
    """The voters and the quorum as they are. Only a dry run has this."""
    after: Quorum | UnsetType = UNSET
    """The voters and the quorum as they would be after the change. Only a dry run has this."""


class PeerAdded(MembershipChanged, kw_only=True):
    member: MemberAddress | UnsetType | None = UNSET
    """The added member, or null if it has been removed again. Absent in a dry run."""


class PeerRemoved(MembershipChanged, kw_only=True):
    locked_keys: int | UnsetType = UNSET
    """With `revoke`, the number of revoked keys."""
    shared_keys: int | UnsetType = UNSET
    """With `revoke`, the number of the member's keys that stay valid because other members use
    them."""
    warning: str | UnsetType = UNSET
    """A warning that the voters which are left survive no failure. Absent if they survive one. A
    dry run has it too."""
    losses: list[Loss] | UnsetType = UNSET
    """What the removal has lost, or may have lost. In a dry run, what it would lose. Absent if
    there is nothing."""


class Transferred(Struct):
    leader_id: str | None
    """The id of the new leader."""
    term: int
    """The new leader's term."""
    phases: dict[str, int] = {}
    """The duration of each step: `record_ms`, `stop_ms`, `catch_up_ms` and `election_ms`. If
    workers ran, `jobs_ms` comes first, during which the other services still served. There are no
    steps if the target was the leader already."""
    cut_short_by: str = ""
    """The reason why any running jobs were interrupted: a failure, or a worker's `stop_timeout`. It
    is "" if none was interrupted."""


class SnapshotTaken(Struct):
    index: int
    """The index of the last log entry that the snapshot covers."""
    term: int
    """The term of the last log entry that the snapshot covers."""
    bytes: int
    """The size of the snapshot's data."""
