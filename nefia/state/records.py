"""The immutable values of the replicated state, and the outcomes of changes.

Snapshots hold these records and the digest covers them. Everything else in the state machine is
derived from them. The digest includes the names of the classes, so they must not be renamed. A new
field must come last and have a default (see `nefia.state.codec`). All times are milliseconds of
cluster time, and 0 means not yet.

A record's `check` raises InvalidArgument or TooLarge for a value that no change can produce. It
runs on every record that comes from outside. `consistency` checks the relations between records.
"""

from __future__ import annotations

from base64 import b32encode
from collections import Counter
from enum import StrEnum
from hashlib import sha256
from json.encoder import encode_basestring
from typing import TypeAlias

from attrs import frozen
from msgspec import Struct
from msgspec.structs import force_setattr

from nefia.api import access
from nefia.api.portal import Reason
from nefia.base.errors import BY_CODE, InvalidArgument, NefiaError, TooLarge
from nefia.state import limits, validation
from nefia.state.limits import DEFAULT_RETENTION_MS, DEFAULT_SESSION_GC_MS
from nefia.state.tunnels import validation as tunnel_validation
from nefia.state.validation import between, sorted_labels

RECORD_OVERHEAD_BYTES = 2048
"""A record's size for the fixed bounds, without its free text: names, ids and index entries."""

ANSWER_OVERHEAD_BYTES = 400
"""A record's size in an answer, without its texts: keys, numbers and timestamps."""

OUTCOME_OVERHEAD_BYTES = 512
"""The overhead of a remembered outcome, and of each task in it. Names are shared, not copied."""

MAX_JSON_BYTES_PER_CHARACTER = 6
"""A control character is `\\u0000` in JSON."""


def _answer_bytes(*texts: str) -> int:
    """Return a record's size in an answer. In JSON each text adds quotes and a comma or colon."""
    escaped = encode_basestring("".join(texts)).encode(errors="backslashreplace")
    return ANSWER_OVERHEAD_BYTES + len(escaped) + 3 * len(texts)


class _Value(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base of the numerous records. Like a command, it is encoded as the list of its fields.

    The garbage collector does not track them. They cannot form cycles, and scanning a million tasks
    would stop the event loop for a tenth of a second.
    """


class Session(_Value, frozen=True):
    """An SSH session."""

    id: str
    host: str
    root: str
    cwd: str
    user: str
    shell: str
    labels: dict[str, str]
    created_ms: int
    last_used_ms: int
    ttl_end_ms: int
    """The end of the session's lifetime. It is fixed when the session is opened."""
    idle_timeout_ms: int
    """The session also expires this long after `last_used_ms`."""

    def __post_init__(self) -> None:
        force_setattr(self, "labels", sorted_labels(self.labels))

    def check(self) -> None:
        validation.session_id(self.id)
        validation.not_empty("host", self.host, limits.MAX_HOST_BYTES)
        validation.printable("user", self.user)
        for text in (self.root, self.cwd, self.shell):
            validation.free_text("a path", text)
        validation.labels(self.labels)
        between("idle_timeout_ms", self.idle_timeout_ms, 0, limits.MAX_LIFETIME_MS)
        if not 0 <= self.created_ms <= self.last_used_ms <= limits.MAX_TIME_MS:
            raise InvalidArgument(f"Session {self.id} was used before it was opened.")
        between("ttl_end_ms", self.ttl_end_ms, self.created_ms, limits.MAX_TIME_MS)

    @property
    def expires_ms(self) -> int:
        """The time at which the session expires unless it is used before."""
        return min(self.ttl_end_ms, self.last_used_ms + self.idle_timeout_ms)

    @property
    def answer_bytes(self) -> int:
        """A close upper bound of the session's size in an answer."""
        texts = self.id, self.host, self.root, self.cwd, self.user, self.shell
        return _answer_bytes(*texts, *self.labels, *self.labels.values())

    @property
    def size_bytes(self) -> int:
        """The session's size for the fixed bounds."""
        paths = len(self.root) + len(self.cwd) + len(self.shell)
        labels = sum(len(name) + len(text) for name, text in self.labels.items())
        return RECORD_OVERHEAD_BYTES + MAX_JSON_BYTES_PER_CHARACTER * (paths + labels)


class TaskState(StrEnum):
    PENDING = "pending"
    LEASED = "leased"
    DONE = "done"
    DEAD = "dead"
    CANCELLED = "cancelled"


PENDING, LEASED, DONE, DEAD, CANCELLED = TaskState
"""These names are faster to look up than the members of the enumeration."""
_FINISHED = frozenset({TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED})


class Task(_Value, frozen=True):
    """One task of a queue."""

    number: int
    queue: str
    host: str
    """The host that the task is for; "" if it is for any worker."""
    payload: bytes
    """JSON text in UTF-8."""
    priority: int
    run_at_ms: int
    """The time from which a pending task is ready."""
    attempt: int
    """The number of claims since the task was pushed or last retried."""
    max_attempts: int
    key: str
    """The idempotency key within the queue; "" if there is none."""
    state: TaskState
    worker: str
    """The worker of the newest claim."""
    token: int
    """The fencing token of the newest claim; 0 if there was none."""
    lease_expires_ms: int
    """The end of the newest claim's lease. An ack, fail, cancel or retry sets it to 0. It stays
    when the lease runs out, so that a late worker can be told what happened."""
    result: bytes
    """JSON text in UTF-8; empty unless the task is done."""
    error: str
    created_ms: int
    updated_ms: int
    finished_ms: int
    """The time at which the task became done, dead or cancelled."""

    def check(self) -> None:
        validation.task_options(self.queue, self.host, self.priority, 0, self.max_attempts)
        validation.json_text("payload", self.payload, limits.MAX_PAYLOAD_BYTES)
        validation.json_depth("payload", self.payload)
        if self.result:
            validation.json_text("result", self.result, limits.MAX_RESULT_BYTES)
            validation.json_depth("result", self.result)
        if self.key:
            validation.printable("key", self.key, limits.MAX_KEY_BYTES)
        if self.error:
            validation.text_bytes("error", self.error, limits.MAX_ERROR_BYTES)
        if self.worker:
            validation.printable("worker", self.worker)
        self.check_times()
        if not self._is_possible:
            raise InvalidArgument(f"No task can be as task {self.number} is: {self.state.value}.")

    def check_times(self) -> None:
        """Check only the times. That suffices in a remembered outcome, which may lack the texts."""
        times = self.created_ms, self.updated_ms, self.run_at_ms, self.lease_expires_ms
        if min(times) < 0 or max(times) > limits.MAX_TIME_MS:
            raise InvalidArgument(f"Task {self.number} has a time that is none.")

    @property
    def _is_possible(self) -> bool:
        """True if the task's numbers are consistent with each other and with its state."""
        claimed = self.token > 0
        return (
            0 < self.number <= limits.MAX_COUNTED
            and 0 <= self.token <= limits.MAX_COUNTED
            and 0 <= self.attempt <= self.max_attempts
            and 0 <= self.created_ms <= self.updated_ms
            and bool(self.worker) is claimed
            and (claimed or not (self.attempt or self.lease_expires_ms))
            and self.finished_ms == (self.updated_ms if self.is_finished else 0)
            and bool(self.result) is (self.state is TaskState.DONE)
            and (self.state is not TaskState.LEASED or self.attempt > 0)
        )

    @property
    def id(self) -> str:
        return str(self.number)

    @property
    def is_finished(self) -> bool:
        """This goes by the state, since `finished_ms` can be 0 at the start of cluster time."""
        return self.state in _FINISHED

    @property
    def answer_bytes(self) -> int:
        """A close upper bound of the task's size in an answer."""
        texts = self.queue, self.host, self.key, self.worker, self.error
        return _answer_bytes(*texts) + len(self.payload) + len(self.result)

    @property
    def size_bytes(self) -> int:
        """The task's size for the fixed bounds."""
        texts = len(self.payload) + len(self.result)
        return RECORD_OVERHEAD_BYTES + texts + MAX_JSON_BYTES_PER_CHARACTER * len(self.error)


@frozen
class QueueStats:
    """The number of a queue's tasks in each state, and the age of its backlog."""

    pending: int
    leased: int
    done: int
    dead: int
    cancelled: int
    oldest_pending_ms: int | None
    """When the oldest pending task was pushed; None if none is pending."""
    ready: int
    """The number of pending tasks that are ready."""
    oldest_ready_ms: int | None
    """When the oldest ready task became ready; None if none is ready."""


@frozen
class QueueRates:
    """Tasks per minute over the last minute, as this node has counted (`index.RateCounter`)."""

    pushed: float
    claimed: float
    completed: float
    failed: float
    """Attempts that failed or whose lease ran out."""


class PeerState(StrEnum):
    ACTIVE = "active"
    DISABLED = "disabled"
    EXPIRED = "expired"
    REMOVED = "removed"


class TunnelPeer(_Value, frozen=True):
    """A peer of the tunnel `service`.

    It overrides a peer with the same key in the tunnel's file. That is why the record stays after
    the peer has expired or was removed.
    """

    service: str
    name: str
    public_key: str
    allowed_ips: tuple[str, ...]
    sealed_key: bytes = b""
    """The encrypted preshared key (`tls.tunnel_keys`); may be empty."""
    endpoint: str = ""
    """Where the hub contacts the peer before it has heard from it; may be empty."""
    keepalive_seconds: int = 0
    expires_ms: int = 0
    """0 means never."""
    is_removed: bool = False
    is_undone: bool = False
    """True if restoring an earlier snapshot undid the peer. The record then only keeps its
    addresses from being assigned again."""

    def check(self, level: int = 3) -> None:
        tunnel_validation.check_peer(self, level)
        tunnel_validation.check_link(self.sealed_key, self.endpoint, self.keepalive_seconds, level)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)

    def state(self, now: int) -> PeerState:
        """Return the peer's state. It is never DISABLED: that is a separate `DisabledKey`
        record.
        """
        if self.is_removed:
            return PeerState.REMOVED
        is_over = self.is_undone or 0 < self.expires_ms <= now
        return PeerState.EXPIRED if is_over else PeerState.ACTIVE


class DisabledKey(_Value, frozen=True):
    """A key that no tunnel admits, whether its peer is in a file or in the state."""

    public_key: str

    def check(self) -> None:
        tunnel_validation.check_public_key(self.public_key)


class PeerSighting(_Value, frozen=True):
    """Where and when the tunnel `service` last had a handshake with a peer."""

    service: str
    public_key: str
    endpoint: str
    handshake: int
    """Seconds of wall-clock time since 1970, as wg shows it."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        tunnel_validation.check_public_key(self.public_key)
        tunnel_validation.check_link(b"", self.endpoint, 0, level=3)
        between("handshake", self.handshake, 0, limits.MAX_UTC_MS // 1000)


class ClientSettings(_Value, frozen=True):
    """What a client's configuration says besides keys and addresses. None means not set here."""

    routes: tuple[str, ...] | None = None
    """The networks that it reaches through the hub, besides the tunnel's own."""
    dns: tuple[str, ...] | None = None
    mtu: int | None = None
    keepalive: int | None = None
    """In seconds; 0 means none."""

    def check(self) -> None:
        tunnel_validation.check_client(self.routes or (), self.dns or (), self.mtu, self.keepalive)

    @property
    def texts(self) -> tuple[str, ...]:
        return *(self.routes or ()), *(self.dns or ())


class Identity(_Value, frozen=True):
    """A person, as an OpenID provider identifies one."""

    issuer: str
    subject: str

    def check(self) -> None:
        tunnel_validation.check_person(self.issuer, self.subject)

    @property
    def id(self) -> str:
        """Eight characters for names and lists. No permission depends on them."""
        digest = sha256(f"{self.issuer}\n{self.subject}".encode(errors="replace")).digest()
        return b32encode(digest[:5]).decode().lower()


class PeerProfile(_Value, frozen=True):
    """What feature level 4 adds to the `TunnelPeer` with this service and key.

    It is a record of its own, because a new field would change the digest of every older peer.
    """

    service: str
    public_key: str
    owner: str = ""
    group: str = ""
    client: ClientSettings = ClientSettings()
    """The settings in which the peer does not follow its `TunnelDefaults`."""
    removed_ms: int = 0
    """When the peer was removed or undone. It is 0 if that happened below feature level 4."""
    identity: Identity | None = None
    """Who has made it in the portal, as an own device. That person's sign-ins renew it."""
    is_expiry_fixed: bool = False
    """True if an administrator has set the expiry of such a peer, so that no sign-in does."""
    is_group_fixed: bool = False

    def check(self) -> None:
        if self.identity:
            self.identity.check()
        validation.not_empty("service", self.service)
        tunnel_validation.check_public_key(self.public_key)
        tunnel_validation.check_owner_and_group(self.owner, self.group)
        self.client.check()
        between("removed_ms", self.removed_ms, 0, limits.MAX_TIME_MS)


class TunnelDefaults(_Value, frozen=True):
    """What applies to the peers of the tunnel `service`, unless they have their own settings."""

    service: str
    client: ClientSettings = ClientSettings()
    lifetime_ms: int = 0
    """How long a new peer is admitted; 0 means forever."""
    reuse_after_ms: int = 0
    """How long after its removal a peer's address may be assigned again; 0 means never."""
    reuse_since_ms: int = 0
    """When reuse was switched on. A removal of unknown time counts from then."""

    def check(self) -> None:
        validation.not_empty("service", self.service)
        self.client.check()
        validation.lasts("lifetime", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)
        validation.lasts("reuse_addresses_after", self.reuse_after_ms, 0, limits.MAX_LIFETIME_MS)
        between("reuse_since_ms", self.reuse_since_ms, 0, limits.MAX_TIME_MS)


class GrantKind(StrEnum):
    INVITATION = "invitation"
    USED_INVITATION = "used_invitation"
    LINK = "link"
    """Its holder can sign in once, as an administrator."""
    SIGN_IN = "sign_in"


class Grant(_Value, frozen=True):
    """What the holder of a secret may do in the portal of the tunnel `service`."""

    hash: str
    """The SHA-256 of the secret, in hex. With 128 random bits, it needs no salt."""
    kind: GrantKind
    service: str
    name: str
    """The name of the invited peer, or else of the person."""
    created_ms: int = 0
    expires_ms: int = 0
    identity: Identity | None = None
    """The person, after OpenID Connect. Any other sign-in is an administrator's."""
    claims: tuple[str, ...] = ()
    """Those of the person's claim values that the configuration named at the sign-in."""
    public_key: str = ""
    """The key with which an invitation was used."""
    invited_by: str = ""
    owner: str = ""
    """This and the rest are the settings of an invited peer, as in `AddTunnelPeerV4`."""
    group: str = ""
    client: ClientSettings = ClientSettings()
    lifetime_ms: int = 0
    never_expires: bool = False

    def check(self) -> None:
        validation.not_empty("service", self.service)
        tunnel_validation.check_grant(self.hash, self.name, self.claims)
        if self.kind is GrantKind.INVITATION:
            tunnel_validation.check_name(self.name)
        for label in ("created_ms", "expires_ms"):
            between(label, getattr(self, label), 0, limits.MAX_TIME_MS)
        if self.identity:
            self.identity.check()
        if self.public_key:
            tunnel_validation.check_public_key(self.public_key)
        validation.printable("invited_by", self.invited_by)
        tunnel_validation.check_owner_and_group(self.owner, self.group)
        self.client.check()
        validation.lasts("expires", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)

    @property
    def id(self) -> str:
        return self.hash[:12]

    @property
    def person(self) -> str | None:
        return self.identity.id if self.identity else None

    @property
    def answer_bytes(self) -> int:
        return _answer_bytes(self.name, self.invited_by, self.owner, self.group, *self.client.texts)


class AccessRule(_Value, frozen=True):
    """Lets the peers of `group` open connections. `api.access.Rule` describes the other fields."""

    group: str
    to: str
    ports: str = ""

    def shown(self) -> access.Rule:
        return access.Rule(self.to, self.ports or None)


class TunnelAccess(_Value, frozen=True):
    """The peers of the tunnel `service` may reach nothing but what this record allows."""

    service: str
    default: str = access.NONE
    """What peers without a group may reach: `any`, `none` or `group:NAME`."""
    rules: tuple[AccessRule, ...] = ()

    def check(self) -> None:
        validation.not_empty("service", self.service)
        access.check_default(self.default)
        if len(self.rules) > access.MAX_RULES:
            raise TooLarge(f"A tunnel may have {access.MAX_RULES} access rules.")
        for rule in self.rules:
            ports = (rule.ports,) if rule.ports else ()
            tunnel_validation.check_rules(rule.group, (rule.to,), ports)
        for count in Counter([rule.group for rule in self.rules]).values():
            tunnel_validation.check_group_size(count)

    @property
    def groups(self) -> set[str]:
        """The groups that have rules."""
        return {rule.group for rule in self.rules}

    def rules_of(self, group: str) -> list[AccessRule]:
        """Return the rules for a peer of this group, or for one without a group."""
        if not group and self.default == access.ANY:
            return [AccessRule("", access.ANY)]
        group = group or access.named_group(self.default)
        return [rule for rule in self.rules if rule.group == group]

    def shown_for(self, group: str) -> tuple[access.Rule, ...]:
        return tuple([rule.shown() for rule in self.rules_of(group)])


TunnelRecord: TypeAlias = (
    Grant | TunnelPeer | DisabledKey | PeerSighting | PeerProfile | TunnelDefaults | TunnelAccess
)


# The outcomes of changes. Each is encoded with its tag first, and a tag is never reused.


class SessionOutcome(_Value, frozen=True, tag=1):
    """The session after the change, or its last value if it was closed."""

    session: Session


class TasksOutcome(_Value, frozen=True, tag=2):
    """The tasks after the change, and for each of them whether it was changed or added."""

    tasks: tuple[Task, ...]
    changed: tuple[bool, ...]


class TimeOutcome(_Value, frozen=True, tag=3):
    """The outcome of a change that has no result, such as advancing the time."""


class SweepOutcome(_Value, frozen=True, tag=10):
    """How many tasks a sweep matched and changed. `cursor` is None if no more match."""

    matched: int
    affected: int
    cursor: str | None


HINTS = {
    "not_found": "Check the id. Finished tasks and expired sessions are removed after a while.",
    "lease_lost": "Claim again; another worker may have the task by now.",
    "overloaded": "Retry later with the same request id.",
    "internal": "Nothing was changed, and the cluster still works. Report this with the log.",
}
"""The hint for each refusal code."""


class Refusal(_Value, frozen=True, tag=4):
    """The outcome of a change that was refused and had no effect."""

    code: str
    """An error code of `nefia.base.errors`."""
    message: str
    """Complete sentences for the user. A remembered refusal is part of the digest, so its text must
    be the same in all versions. Refusals with the code `overloaded` are never remembered."""

    def to_error(self) -> NefiaError:
        return BY_CODE[self.code](self.message, changed=False, hint=HINTS.get(self.code, ""))


class ApplicationOutcome(_Value, frozen=True, tag=5):
    """The result from the embedding program's state machine."""

    result: bytes


class TunnelOutcome(_Value, frozen=True, tag=6):
    """The peer after the change, and whether the change altered it."""

    peer: TunnelPeer
    changed: bool


class Denial(_Value, frozen=True, tag=11):
    """The outcome of a change that the holder of a `Grant` may not make. It had no effect."""

    reason: Reason


Outcome: TypeAlias = (
    SessionOutcome
    | TasksOutcome
    | SweepOutcome
    | TimeOutcome
    | Refusal
    | ApplicationOutcome
    | TunnelOutcome
    | Denial
)


UNNAMED, SEVERAL = False, True
"""The values of `Request.delivery` besides a name. Below feature level 4 there are no others, and
snapshots of those levels store a boolean in this field."""


class Request(_Value, frozen=True):
    """A request id that was used, with the request's fingerprint and outcome."""

    id: str
    fingerprint: bytes
    expires_ms: int
    outcome: Outcome
    delivery: str | bool = UNNAMED
    """The one delivery of a claim that was answered with its tasks (`ClaimTasksV4.delivery`), or
    `SEVERAL` once a retry has got them too. Such a claim is never released."""

    def check(self) -> None:
        validation.not_empty("request_id", self.id, limits.MAX_REQUEST_ID_BYTES)
        between("expires_ms", self.expires_ms, 0, limits.MAX_TIME_MS)
        if isinstance(self.delivery, str):
            validation.not_empty("delivery", self.delivery, limits.MAX_DELIVERY_BYTES)
        match self.outcome:
            case Refusal(code) if code not in BY_CODE:
                raise InvalidArgument(f'"{code}" is no code of an error.')
            case SessionOutcome(session):
                session.check()
            case TunnelOutcome(peer):
                peer.check()
            case TasksOutcome(tasks):
                for task in tasks:
                    task.check_times()

    @property
    def size_bytes(self) -> int:
        """An upper bound of the outcome's size in a snapshot or in memory, ignoring shared data."""
        outcome = self.outcome
        if type(outcome) is TasksOutcome:  # The common case, for which `match` is too slow.
            total = OUTCOME_OVERHEAD_BYTES * (1 + len(outcome.tasks))
            for task in outcome.tasks:
                total += len(task.payload) + len(task.result) + len(task.error)
            return total
        match outcome:
            case SessionOutcome(session):
                return session.size_bytes
            case TunnelOutcome():
                return RECORD_OVERHEAD_BYTES
            case ApplicationOutcome(result):
                return OUTCOME_OVERHEAD_BYTES + len(result)
        return OUTCOME_OVERHEAD_BYTES


@frozen
class Counters:
    """The scalar values of the state."""

    applied_index: int
    time_ms: int
    """Cluster time. It never decreases."""
    last_task: int
    """The newest task number; 0 at first."""
    last_token: int
    """The newest fencing token; 0 at first."""
    ready_before_ms: int
    """A pending task is ready if (`run_at_ms`, `number`) is less than (`ready_before_ms`,
    `ready_before_task`). That pair never decreases."""
    ready_before_task: int
    task_retention_ms: int = DEFAULT_RETENTION_MS
    """This and `session_gc_ms` are set by `commands.SetRetention`."""
    session_gc_ms: int = DEFAULT_SESSION_GC_MS
    tenure_term: int = 0
    """The newest term whose leader started to run the services; 0 if there was none."""
    tenure_held: bool = False
    """True until that leader has recorded that it stopped them."""

    def check(self) -> None:
        for label in ("applied_index", "last_task", "last_token", "tenure_term"):
            between(label, getattr(self, label), 0, limits.MAX_COUNTED)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)
        validation.ready_before_pair(
            self.time_ms, self.last_task, self.ready_before_ms, self.ready_before_task
        )
        between("task_retention_ms", self.task_retention_ms, 1, limits.MAX_RETENTION_MS)
        between("session_gc_ms", self.session_gc_ms, 1, limits.MAX_LIFETIME_MS)


@frozen
class StateLimit:
    """The `state_limit` in force, from feature level 3 on. Without a limit there is no record."""

    limit_bytes: int
    excess_bytes: int = 0
    """How much of the state was above the limit when the limit was set or the state was restored,
    and still is. The reserves start above it (see `memory_limit`)."""

    def check(self) -> None:
        validation.state_limit(self.limit_bytes)
        between("excess_bytes", self.excess_bytes, 0, limits.MAX_COUNTED)


@frozen
class Memory:
    """A value that `service` stored under `key` at `time_ms`, with `commands.Remember`."""

    service: str
    key: str
    value: str
    time_ms: int

    def check(self) -> None:
        validation.remembered_value(self.service, self.key, self.value)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)


@frozen
class Event:
    """One event of the cluster's history."""

    number: int
    """Events are numbered consecutively."""
    index: int
    """The index of the event's log entry."""
    term: int
    """The term of the leader that recorded it."""
    kind: str
    """The kind of a `commands.RecordEvent`, such as "elected", or of a configuration's `Note`."""
    node_id: str
    detail: str
    """What has happened: a code with its data, or a clause (`cluster.events`)."""
    reason: str
    """The reason that the operator gave."""
    time_ms: int
    utc_ms: int
    """The wall-clock time, according to the leader of that time."""
    asked_by: str = ""
    """The user who asked for it, and on which member; empty for nefia's own actions."""

    def check(self) -> None:
        validation.event_fields(self)
        between("number", self.number, 1, limits.MAX_COUNTED)
        between("index", self.index, 1, limits.MAX_COUNTED)
        between("time_ms", self.time_ms, 0, limits.MAX_TIME_MS)

    @property
    def answer_bytes(self) -> int:
        """An upper bound of the event's size in an answer, which has a sentence and its data."""
        texts = self.kind, self.node_id, self.detail, self.reason, self.asked_by
        return 2 * _answer_bytes(*texts)


STATEMENT_KINDS = ("ca", "config")
MAX_STATEMENT_BYTES = 256 * 1024
SIGNATURE_BYTES = 64


@frozen
class Statement:
    """An instruction to all nodes, signed with the operator key (`tls.operator_key`)."""

    kind: str
    """One of `STATEMENT_KINDS`."""
    version: int
    """Each statement has a higher one than the previous statement of its kind."""
    signed_s: int
    """When it was signed, in seconds of wall-clock time since 1970."""
    body: bytes
    """Its content, which the state does not interpret. It holds no secret."""
    signature: bytes

    def check(self) -> None:
        if self.kind not in STATEMENT_KINDS:
            raise InvalidArgument(f"The kind of a statement is one of {STATEMENT_KINDS}.")
        between("version", self.version, 1, limits.MAX_COUNTED)
        between("signed_s", self.signed_s, 0, limits.MAX_UTC_MS // 1000)
        validation.at_most("statement", len(self.body), MAX_STATEMENT_BYTES)
        validation.at_most("signature", len(self.signature), SIGNATURE_BYTES)


@frozen
class ApplicationState:
    """The record that nefia keeps about the embedding program's state machine."""

    machine: str
    """The machine's name."""
    applied: int
    """The number of commands that it has applied."""
    chain: bytes
    """A hash chain over those commands, their times and results. It represents the machine in the
    digest."""


@frozen
class ApplicationPart:
    """A part of the embedded machine's snapshot. `more` is true if its chunk continues."""

    data: bytes
    more: bool = False


Record: TypeAlias = (
    Counters
    | StateLimit
    | Session
    | Task
    | Request
    | Event
    | Memory
    | Statement
    | TunnelRecord
    | ApplicationState
    | ApplicationPart
)

KINDS: dict[str, type[Record]] = {
    "counters": Counters,
    "session": Session,
    "task": Task,
    "request": Request,
    "event": Event,
    "memory": Memory,
    "tunnel_peer": TunnelPeer,
    "disabled_key": DisabledKey,
    "peer_sighting": PeerSighting,
    "application": ApplicationState,
    "application_part": ApplicationPart,
    "state_limit": StateLimit,
    "statement": Statement,
    "peer_profile": PeerProfile,
    "tunnel_defaults": TunnelDefaults,
    "grant": Grant,
    "tunnel_access": TunnelAccess,
}
"""The name of each kind of record in a snapshot."""
