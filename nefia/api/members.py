"""The members of a cluster, and the results of changing them or their leader."""

from __future__ import annotations

from msgspec import UNSET, Struct, UnsetType

from nefia.api.eligibility import Fitness
from nefia.api.services import ServiceStatus


class MemberAddress(Struct):
    id: str
    """The member's id."""
    address: str
    """The `host:port` at which the others reach it."""
    voter: bool
    """False for a learner."""


class Member(Fitness, kw_only=True):
    id: str
    """The member's id."""
    address: str
    """The `host:port` at which the others reach it."""
    state: str
    """Its role, such as `Leader`, `Follower` or `Learner`, or `Unreachable`."""
    local: bool
    """True for the node that was asked."""
    voter: bool
    """False for a learner."""
    reachable: bool
    """True if it answers."""
    last_contact_ms: int | None = None
    """The age of its last answer to the leader."""
    match_index: int | None = None
    """The last entry that it is known to have."""
    lag: int | None = None
    """How many of the leader's entries it lacks."""
    feature_level: int = 0
    """The feature level that it has last announced, or 0 if that is unknown."""
    version: str | None = None
    """Its version of nefia, if it is connected."""
    build: str | None = None
    """The id of that build."""
    key: str | UnsetType = UNSET
    """With TLS, the fingerprint of its newest key."""
    disk_stalled: bool | UnsetType = UNSET
    """Present while its disk has stalled."""
    lacks_cpu: bool | UnsetType = UNSET
    """Present instead of `disk_stalled` if its writes are late for lack of CPU time."""
    estimate_ms: int | UnsetType | None = UNSET
    """For a learner, how long it may take to catch up."""


class Members(Struct, kw_only=True):
    members: list[Member]
    """All members, sorted by id."""
    source: str = ""
    """The node whose view this is."""
    note: str | None = None
    """Why this is not the leader's view."""
    warning: str | None = None
    """The configuration drift that `source` sees."""
    services: list[ServiceStatus] = []
    """The services of `source`."""


class Changed(Struct):
    changed: bool
    """False if there was nothing to do."""


class Quorum(Struct, kw_only=True):
    voters: list[str]
    """The ids of the voters."""
    learners: list[str]
    """The ids of the learners."""
    quorum: int
    """How many voters are a majority."""
    answering: list[str]
    """The voters that answer and store entries. A new one counts."""
    failure_tolerance: int
    """How many more of them may fail."""


class MembershipChanged(Changed, kw_only=True):
    before: Quorum | UnsetType = UNSET
    """In a dry run, the cluster as it is."""
    after: Quorum | UnsetType = UNSET
    """In a dry run, the cluster as it would be."""


class PeerAdded(MembershipChanged, kw_only=True):
    member: MemberAddress | UnsetType | None = UNSET
    """The member, or null if it has been removed again. A dry run has none."""


class PeerRemoved(MembershipChanged, kw_only=True):
    locked_keys: int | UnsetType = UNSET
    """With `revoke`, the number of revoked keys."""
    shared_keys: int | UnsetType = UNSET
    """With `revoke`, the number of its keys that stay valid because other members use them."""
    warning: str | UnsetType = UNSET
    """Present if the voters that are left survive no failure. A dry run has it too."""


class Transferred(Struct):
    leader_id: str | None
    """The new leader."""
    term: int
    """Its term."""
    phases: dict[str, int] = {}
    """How long each step took: `record_ms`, `stop_ms`, `catch_up_ms` and `election_ms`. If workers
    ran, `jobs_ms` comes first, during which the other services still served. It is empty if the
    target was the leader already."""
    cut_short_by: str = ""
    """Why running jobs were interrupted: a failure, or a worker's `stop_timeout`. Otherwise ""."""


class SnapshotTaken(Struct):
    index: int
    """The last entry that the snapshot covers."""
    term: int
    """The term of that entry."""
    bytes: int
    """The size of the snapshot's data."""
