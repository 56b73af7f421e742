"""The actions on a node and its cluster: status, members, leadership, services and snapshots."""

from typing import Annotated, Literal, Self, TypeAlias, get_args

from msgspec import UNSET, Meta, Struct, UnsetType

from nefia.api.action import Change, Done, Local, MemberChange, Read, ReadResult
from nefia.api.certificates import Invited
from nefia.api.history import HistoryEvent
from nefia.api.losses import Accept
from nefia.api.members import Changed, Members, PeerAdded, PeerRemoved, SnapshotTaken, Transferred
from nefia.api.services import SETTLE_SECONDS, ServiceStatus
from nefia.api.status import Status
from nefia.api.values import DEFAULT_PAGE_RECORDS, MAX_EVENTS, Name, Reason
from nefia.base.errors import InvalidArgument

MAX_SECOND = 2**33
"""The latest time that `first_second` accepts, in the year 2242."""
MAX_SEALED_KEY_CHARACTERS = 1024

Topic: TypeAlias = Literal["role", "leader", "membership", "service", "queue", "session"]
TOPICS: tuple[Topic, ...] = get_args(Topic)
Via: TypeAlias = Literal["MCP"]

MemberId: TypeAlias = Annotated[Name, Meta(description="The id of the member.")]
NewNodeId: TypeAlias = Annotated[Name, Meta(description="The id of the new node.")]
ServiceName: TypeAlias = Annotated[Name, Meta(description="The name of the service.")]
DryRun: TypeAlias = Annotated[
    bool, Meta(description="Change nothing, but tell the voters and the quorum before and after.")
]


# This node's view.


class GetStatus(Local[Status]):
    """Return this node's view of itself and its cluster."""

    action = "status"
    reads_only = True


class GetMembers(Local[Members]):
    """List the members as the leader sees them, or as this node does if no leader answers."""

    action = "members"
    reads_only = members_may_ask = needs_cluster = True


class Identify(Local[Done]):
    """Name the program that uses this connection. Where the history or the log says who has asked
    for a later change, it then says, for example, "root via MCP on node-1"."""

    action = "identify"
    reads_only = True
    via: Via
    """The name of the program that uses the connection."""


class Settings(Struct):
    settings: dict[str, str]
    """The digest of each setting, by its key."""


class GetSettings(Local[Settings]):
    """Return digests of the settings that must match on all nodes: `raft:`, the services and their
    files. Followers use it to detect configuration drift."""

    action = "settings"
    reads_only = members_may_ask = True


class Watching(Struct, tag_field="event", tag="watching"):
    """The first event of a watch. Its fields have the same meaning as in the status."""

    node_id: str
    state: str
    term: int
    leader_id: str | None
    leader_addr: str | None
    applied_index: int


class Watch(Local[Done]):
    """Stream the events of this node: changes of its role, the leader, the members and the
    services, and each change of a task or session that it applies. Followers report them too."""

    action = "watch"
    reads_only = True
    events: Annotated[tuple[Topic, ...], Meta(min_length=1)] = TOPICS
    """The kinds of events to report."""


class History(ReadResult):
    events: list[HistoryEvent]
    """The events, oldest first."""


class GetHistory(Read[History]):
    """List the cluster's elections, switchovers, membership changes and failures."""

    action = "history"
    limit: Annotated[int, Meta(ge=1, le=MAX_EVENTS)] = DEFAULT_PAGE_RECORDS
    """The number of the newest events to show. By default, 100."""


# Members.


class Founded(Struct):
    cluster_id: str


class Init(Local[Founded]):
    """Create a cluster with this node as its only member. Refused if a peer has a cluster."""

    action = "init"
    needs_cluster = True
    force: bool = False
    """Create the cluster even if a peer has one. On a node whose cluster yields to a peer's
    cluster, keep this node's cluster instead."""


class Invite(Local[Invited]):
    """Create a token with which a new machine can join within an hour, by `nefia cluster join
    ADDRESS --token TOKEN`. It needs TLS, and the CA key on this member."""

    action = "invite"
    id: NewNodeId
    witness: bool = False
    """Invite a witness, which gets no services, none of their files and no operator key."""
    sealed_key: Annotated[Name, Meta(max_length=MAX_SEALED_KEY_CHARACTERS)] = ""
    """The operator key for the new node, encrypted with a secret. `nefia cluster invite` sets this,
    and appends the secret to the token."""
    force: bool = False
    """Hand on this member's settings, although it has edits that no push has copied."""


class AddPeer(MemberChange[PeerAdded]):
    """Add a node as a learner. It becomes a voter once it has caught up."""

    action = "add_peer"
    id: NewNodeId
    addr: Name
    """The new node's `advertise_addr`: the `host:port` at which the other nodes reach it."""
    wait: bool = True
    """Wait until the node is a voter."""
    preflight: bool = True
    """First connect to the node and check that it can join."""
    invitation: str = ""
    """The proof that the node was invited, signed with the CA key. The member that has invited the
    node sets this."""
    first_second: Annotated[int, Meta(ge=0, le=MAX_SECOND)] = 0
    """The time at which the invited node's certificate became valid, in seconds since 1970. Earlier
    certificates for the same id are revoked."""
    if_needed: bool = False
    """If the node is a member already and has another address, refuse the request instead of
    changing that address."""
    dry_run: DryRun = False
    reason: Reason = ""

    @property
    def overrides_checks(self) -> bool:
        return bool(self.first_second or not self.preflight)


class RemovePeer(MemberChange[PeerRemoved]):
    """Remove a member. If it is the only one with the CA key, that is the loss `only_ca_key`. It
    must be accepted, unless the member does not answer or the request has `revoke`."""

    action = "remove_peer"
    id: MemberId
    force: bool = False
    """Remove a working voter although another is down and the next failure would stop the cluster,
    or remove the only node that could run the services. No other removal needs it: while all
    members answer, the cluster can be reduced to one node without it."""
    revoke: bool = False
    """For a lost or stolen machine: also revoke every key that only this member has used, and every
    certificate for its id that became valid before now. The links, invitations and passkeys that
    were made on it end. This also works for a node that was invited but never added."""
    if_needed: bool = False
    """Succeed without a change if the node is not a member."""
    dry_run: DryRun = False
    reason: Reason = ""
    accept: Accept = ()

    @property
    def overrides_checks(self) -> bool:
        return self.force or self.revoke


# Leadership.


class TransferLeader(Change[Transferred]):
    """Switch over to another leader. If `to` is the leader, nothing changes and `phases` is
    empty."""

    action = "transfer_leader"
    is_slow = needs_cluster = True
    to: Name | None = None
    """The id of the next leader. By default it is the best eligible voter that has caught up."""
    reason: Reason = ""
    force: bool = False
    """Switch over even if the next leader has other settings or another version of a script, or if
    undeclared data stays behind."""


class CancelTransfer(Change[Changed]):
    """Call off a `transfer_leader` that waits for running jobs, which then fails with `conflict`.
    If the services are already stopping, or move for another reason, the cancellation itself fails
    with `conflict`. That error's `changed` is true if the switchover was called off all the same.
    If no switchover is under way, nothing changes."""

    action = "cancel_transfer"
    needs_cluster = True
    reason: Reason = ""


class Drain(Change[Changed]):
    """Keep the services off a member until `resume`, across failovers and restarts. A drained
    member leads only while no other node can. From feature level 12 on, the answer comes once its
    running jobs have ended, which may take the `stop_timeout` of its services."""

    action = "drain"
    is_slow = needs_cluster = True
    id: MemberId
    force: bool = False
    """Drain the member even if no other member can run the services, which then stop, or if the
    others have another version of a script."""
    reason: Reason = ""


class Resume(Change[Changed]):
    """Let a drained member run the services again."""

    action = "resume"
    needs_cluster = True
    id: MemberId
    reason: Reason = ""


# Services.


class Services(ReadResult):
    node_id: str
    """The node whose services these are."""
    services: list[ServiceStatus]


class ServiceChanged(Changed):
    service: ServiceStatus
    """The service's status. The service may not have reached the requested state yet."""
    cut_short_by: str = ""
    """The reason why any running jobs of the worker were interrupted: its `stop_timeout`. It is ""
    if the worker has ended in time."""


class ServiceList(Read[Services]):
    """List the leader's services. A follower lists its own instead if `consistency` is `local`, or
    if the request has neither `forward` nor `consistency`."""

    action = "service_list"


class ServiceStop(Change[ServiceChanged]):
    """Stop a service. It stays stopped, also after a failover, until `service_start`."""

    action = "service_stop"
    is_slow = True
    leader_waits_seconds = SETTLE_SECONDS
    name: ServiceName
    reason: Reason = ""


class ServiceStart(Change[ServiceChanged]):
    """Start a service that `service_stop` has stopped."""

    action = "service_start"
    is_slow = True
    leader_waits_seconds = SETTLE_SECONDS
    name: ServiceName
    reason: Reason = ""


class ServiceRestart(Change[Done]):
    """Restart a service on the leader. The answer does not wait for the restart."""

    action = "service_restart"
    name: ServiceName


class Reloaded(Struct):
    not_reloaded: str | UnsetType = UNSET
    """The reason why the service has nothing to reload. Absent if it was reloaded."""


class ServiceReload(Change[Reloaded]):
    """Make a service on the leader reload its files without stopping."""

    action = "service_reload"
    name: ServiceName


# The replicated state as a whole.


class TakeSnapshot(Local[SnapshotTaken]):
    """Take a snapshot of this node's state, and compact its log."""

    action = "snapshot"


class Restored(Struct):
    changed: bool
    """True if this was the last step, which has replaced the state."""


class SnapshotRestore(Change[Restored]):
    """Apply one of the steps that `nefia snapshot restore` sends. The last step replaces the state.
    The first must accept the loss `present_state`."""

    action = "snapshot_restore"
    step: str
    """An encoded command, in base64."""
    old_rights: bool = False
    """It is refused: a restore leaves the VPN's rights as they are."""
    accept: Accept = ()

    def check(self) -> Self:
        if self.old_rights:
            raise no_old_rights('"old_rights"')
        return self


def no_old_rights(option: str) -> InvalidArgument:
    return InvalidArgument(
        f"{option} is gone: a restore changes nothing of the VPN",
        hint="to get a snapshot's access rules back, run nefia snapshot inspect FILE --policy > "
        "old.yaml, and then nefia tunnel access apply old.yaml --overwrite",
    )


class RecordsPage(ReadResult):
    records: list[str]
    """Encoded records, in base64."""
    cursor: str | None
    """The position at which the next page begins. Null on the last page."""
    has_peers: bool = False
    """The cluster has a record of a VPN peer, if only of a removed one."""


class SnapshotRecords(Read[RecordsPage]):
    """Return a page of the key-value store's records, for the preview of `nefia snapshot
    restore`."""

    action = "snapshot_records"
    cursor: Annotated[str, Meta(max_length=16)] = "0"
    """The `cursor` of the page before."""

    def check(self) -> Self:
        if not self.cursor.isdecimal():
            raise InvalidArgument('"cursor" does not come from an earlier page.')
        return self


class Applied(Struct):
    result: str
    """The result that the state machine has returned, in base64."""


class Apply(Change[Applied]):
    """Apply a command to the state machine of the program that embeds this node. A plain daemon
    has none, and answers `other_machine`."""

    action = "apply"
    machine: Name
    """The name of the state machine."""
    command: str
    """The command for the state machine: up to 512 KiB of any bytes, in base64."""


class Committed(Struct):
    version: int


class PutStatement(Change[Committed]):
    """Commit a statement that `nefia config push` or `nefia cert rotate-ca` has signed with the
    operator key. The statement's version must be higher than the cluster's."""

    action = "put_statement"
    statement: str
    """The encoded statement, in base64."""
