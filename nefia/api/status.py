"""The result of the action `status`: one node's view of itself and its cluster."""

from collections.abc import Iterable, Iterator

from msgspec import UNSET, Struct, UnsetType

from nefia.api.backup_record import BackupRecord
from nefia.api.eligibility import Fitness
from nefia.api.fields import always_sent
from nefia.api.history import LastFailover
from nefia.api.remarks import Coded, Remark
from nefia.api.services import Flows, ServiceStatus

NOTHING_LISTENS = "nothing listens there"
"""The end of a link's `error` if the machine has refused the connection."""


class Healing(Struct):
    """The entries that this node has lost to corruption."""

    first: int
    """The index of the first."""
    last: int | None
    """The index of the last, or null if the node does not know it."""


class Election(Struct):
    """The votes that this node asks for."""

    kind: str
    """`pre-vote` or `vote`."""
    granted: list[str]
    """The voters that agree."""
    refused: list[str]
    """The voters that do not."""
    silent: list[str]
    """The voters that have not answered."""


class PeerLink(Struct, kw_only=True):
    """This node's connections to another node."""

    id: str
    """The other node."""
    address: str
    """Where it is dialled."""
    connected: bool
    """At least one connection is up."""
    since_ms: int
    """How long `connected` has had this value."""
    heard_ms: int | None
    """On the leader, the age of the last reply."""
    error: str
    """Why the last attempt failed, or the last connection ended."""
    said_goodbye: bool
    """Its daemon was stopped."""
    dials_in: bool | None = None
    """It has a connection to this node that it has made itself."""
    parted: bool = False
    """`nefia cluster recover` has separated it from this node."""


class SnapshotOffer(Struct, kw_only=True):
    """What a member can contribute to a repair. If it has not answered, there is only `problem`."""

    id: str
    """The member."""
    state_index: int | UnsetType = UNSET
    """It can rebuild the state up to this entry."""
    first_index: int | UnsetType = UNSET
    """The first entry in its log."""
    last_index: int | UnsetType = UNSET
    """The last entry in its log."""
    sending: bool | UnsetType = UNSET
    """It is sending a snapshot."""
    problem: str
    """Why it sends none."""


class Repair(Struct):
    """A repair that needs another member's snapshot."""

    lacks_snapshot: bool
    """This node has lost its own."""
    wanted_index: int | None
    """The entry that a snapshot must reach, if this node needs one."""
    members: list[SnapshotOffer]
    """The answers to this node's request."""
    waiting: list[str]
    """The members that ask this node for one."""


class Evidence(Struct, kw_only=True, omit_defaults=True):
    """The facts from which `nefia why` explains why there is a leader, or none."""

    voters: list[str]
    """The members that vote."""
    learners: list[str]
    """The members that do not vote yet."""
    quorum: int
    """How many voters make a majority."""
    may_lead: bool
    """False on a witness."""
    fitness: Fitness = always_sent(Fitness())
    """This node's eligibility to lead."""
    heartbeat_timeout_ms: int
    """The `heartbeat_timeout` in force."""
    lease_left_ms: int | None
    """On a leader that others could replace, the rest of its lease."""
    may_resume: bool = always_sent(False)
    """This node's lease has lapsed, and may come back."""
    write_out_ms: int | None
    """The age of the pending write to the disk."""
    healing: Healing | None = always_sent(None)
    """What this node's log lacks, until it is repaired."""
    healing_members: tuple[str, ...] = always_sent(())
    """On the leader, the members under repair."""
    election: Election | None
    """The current round of votes."""
    peers: list[PeerLink]
    """The links to the other nodes."""
    stalled: tuple[str, ...] = always_sent(())
    """The members whose disks are stalled."""
    starved: tuple[str, ...] = ()
    """The members that get too little CPU time. That can make a disk seem stalled."""
    not_storing: tuple[str, ...] = ()
    """The members that answer, but have stopped storing new entries."""
    repair: Repair | None = None
    """Present while this node or another waits for a snapshot."""
    decision: str | None = None
    """On a leader with a fault or a better standby, whether it makes way, as a sentence."""


class Disk(Struct):
    """The file system of the data directory."""

    free_bytes: int
    """Its free space."""
    size_bytes: int
    """Its size."""


class StateSize(Struct, kw_only=True):
    """The size of the replicated state, as it counts against `state_limit`."""

    limit_bytes: int | None
    """The limit in force, or null if none was ever set."""
    used_bytes: int
    """The sum of the parts."""
    ratio: float
    """How full the state is. It is 1 at the limit, or at a fixed bound if that is nearer."""
    tasks_bytes: int
    """The part of the tasks."""
    sessions_bytes: int
    """The part of the sessions."""
    request_ids_bytes: int
    """The part of the remembered answers."""
    tunnels_bytes: int
    """The part of the tunnels' peers."""
    kv_bytes: int = 0
    """The part of the key-value store."""
    memory_bytes: int | None
    """The memory that this node may use, if it is known."""


class Garbage(Struct):
    """The connections to the Raft port that were closed for malformed input."""

    connections: int
    """How many."""
    last: str
    """What was wrong with the last."""


class ConfigVersions(Struct):
    """The versions of `nefia config push`."""

    cluster: int
    """The newest."""
    node: int
    """The one in force on this node."""


class Status(Struct, kw_only=True, omit_defaults=True):
    """One node's view of itself and its cluster."""

    node_id: str
    """This node."""
    state: str
    """`Leader`, `Follower`, `Candidate`, `Learner`, `Removed` or `Uninitialized`."""
    is_leader: bool
    """The state is `Leader`."""
    leader_id: str | None
    """The leader, if one is known."""
    leader_addr: str | None
    """The leader's Raft address."""
    term: int
    """Raft's term, which grows with each election."""
    commit_index: int
    """The last entry that is known to be committed."""
    applied_index: int
    """The last entry that this node has applied."""
    last_index: int
    """The last entry in this node's log."""
    feature_level: int
    """The highest level that all members support."""
    cluster_id: str | None
    """The cluster, once this node is a member."""
    lineage: str | None
    """Changes with each `nefia cluster recover`."""
    failure_tolerance: int
    """How many more voters may fail. It is negative without a majority."""
    healthy: bool
    """There is a leader, all voters answer, and this node needs no repair."""
    last_contact_ms: int | None
    """How long ago this node last heard a leader, or led."""
    digest: str
    """A hash of the replicated state, which is equal on nodes with equal `applied_index`."""
    services: list[ServiceStatus]
    """The services on this node."""
    evidence: Evidence
    """The facts behind `nefia why`."""
    service_tolerance: int | None = None
    """How many nodes may fail, whichever they are, while the services go on. Unlike
    `failure_tolerance`, it also needs nodes that could take over."""
    locked_out: bool = False
    """A member has refused this node's key as revoked."""
    hint: str = ""
    """What to do on a node that is not a member yet."""
    disk: Disk | None = None
    """The space for the data directory."""
    state_size: StateSize | None = always_sent(None)
    """The size of the replicated state."""
    failed_index: int | None = always_sent(None)
    """The newest entry with a command that could not be applied."""
    garbage: Garbage | None = None
    """Malformed input on the Raft port."""
    services_left_out: list[str] = []
    """The services that the cluster runs, but that this node's nefia.yaml lacks."""
    last_failover: LastFailover | None = None
    """The newest failover or switchover in the history."""
    last_backup: BackupRecord | None = None
    """The newest backup on record, complete or not."""
    certificate_expires_at: str = ""
    """With TLS, the end of the certificate in use."""
    ca_key_on: str = ""
    """The member that holds the CA key."""
    config_version: ConfigVersions | None = None
    """Present on a server after the first push."""
    flows: Flows | None = None
    """Connection tracking, if a service has `flows`."""
    faults: list[Coded] = []
    """What fails `status --check` besides the warnings, as far as this node alone can tell."""
    remarks: list[Coded] = []
    """All warnings and notices, with their codes."""
    warnings: list[str] = []
    """The sentences of the warnings, which fail `status --check`."""
    warning: str = ""
    """The same in one line."""
    notices: list[str] = []
    """The sentences of the notices and of the ignored warnings."""
    note: str = ""
    """The notices of the services in one line."""

    def show(self, conditions: Iterable[Coded]) -> None:
        """Fill in the faults, warnings and notices. Each sentence is shown once."""
        by_sentence: dict[str, Coded] = {}
        for each in conditions:
            by_sentence.setdefault(each.message, each)
        self.faults = [each for each in by_sentence.values() if each.level == "fault"]
        self.remarks = [each for each in by_sentence.values() if each.level != "fault"]
        self.warnings = [each.message for each in self.remarks if each.level == "warning"]
        self.notices = [each.message for each in self.remarks if each.level != "warning"]
        self.warning = "; ".join(self.warnings)
        notes = (each.detail.note for each in self.services if each.detail)
        self.note = "; ".join(dict.fromkeys(filter(None, notes)))

    def warnings_first(self) -> list[Coded]:
        """Return the remarks: the warnings, and then the notices."""
        return sorted(self.remarks, key=lambda each: each.level != "warning")

    def find[R: Remark](self, kind: type[R]) -> Iterator[R]:
        """Yield the data of the conditions of one kind, even if they are ignored."""
        return filter(None, (each.read(kind) for each in (*self.faults, *self.remarks)))
