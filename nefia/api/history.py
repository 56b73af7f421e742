"""The events of the cluster's history: what each can say, and how one is shown.

Each kind of event is a subclass of `Happening`. Its `tag` is its *code*, its fields are its data,
and `says` or `__str__` makes a sentence from them. `Drained(node="node-2")`, for example, has the
code `drained`, and says "node-2 is drained". A client gets it as a `HistoryEvent`, with a time and
a number. Alerts and the HTTP listener show only the texts that are marked `Public`.

The history stores these codes and fields, so neither may be renamed. A new event needs a new
feature level, because the members below it could not make its sentence.
"""

from typing import Any, ClassVar, Literal, TypeAlias

from msgspec import Struct, ValidationError, convert, field
from msgspec.structs import astuple

from nefia.api.fields import Public, derived_from
from nefia.api.remarks import Coded
from nefia.api.remarks.causes import AnyCause, Requested
from nefia.api.remarks.node import LowDisk, MemberKnowsOfLoss, MemberNotFenced, StateNearlyFull
from nefia.api.remarks.worded import Seconds, Size, Worded
from nefia.api.setting_words import setting_in_words, setting_text
from nefia.base.feature_levels import (
    CODED_LEVEL,
    SAFE_DEFAULTS_LEVEL,
)
from nefia.base.text import format_duration, format_size


class Happening(Worded):
    """What an event says about its node. Its sentence is the event's `detail`."""

    group: ClassVar[str] = ""
    """The kind of the event, if that is not its code."""
    coded_from: ClassVar[int] = CODED_LEVEL
    """The feature level from which all members know its code. Below, its sentence is stored."""

    @classmethod
    def kind(cls) -> str:
        return cls.group or cls.code()

    @property
    def stored_kind(self) -> str:
        return self.kind()

    @property
    def reason(self) -> str:
        """The event's `reason`, unless an operator has given one."""
        return ""


class Undescribed(Happening, tag="unrecognized"):
    """Another version has recorded the event, and only this text is known."""

    says = "{text}"
    of_kind: Public[str]
    """The `kind` of the event."""
    text: str

    @property
    def stored_kind(self) -> str:
        return self.of_kind


# Leadership.


class Elected(Happening, tag="elected"):
    """The node has won an election."""

    says = "{cause}"
    cause: AnyCause


class Resumed(Happening, tag="resumed"):
    """The leader had lost its majority for a moment, and leads the same term again."""

    says = "{cause}"
    cause: AnyCause


class Resigned(Happening, tag="resigned"):
    """The node has given up the leadership without a switchover."""

    says = "{cause}"
    cause: AnyCause


class Switchover(Happening, tag="transfer"):
    """`leader` begins a switchover to the node, or to the best one if the event has no node."""

    says = "from {leader}"
    leader: Public[str]
    cause: AnyCause

    @property
    def reason(self) -> str:
        return self.cause.reason if isinstance(self.cause, Requested) else str(self.cause)


class SwitchoverCalledOff(Happening, tag="transfer_cancelled"):
    """An operator has called off a switchover before any service but the workers was stopped."""

    says = "the switchover is called off"


class DevicesBack(Struct, frozen=True):
    """How the devices of all tunnels have answered the calls of a new hub."""

    connected: Size
    """The devices that were connected to the old hub, as far as the cluster knew. A device that
    has left in the last few minutes counts too."""
    answered: Size
    """How many of them have completed a handshake with the new hub before the event was
    recorded, which waits about 3 s for them. Others may have returned later."""
    within_ms: Size | None = None
    """The time from the start of the downtime to the last answer. Null if no device has answered,
    or if the downtime is unknown."""

    def __str__(self) -> str:
        devices = "device" if self.connected == 1 else "devices"
        within = "" if self.within_ms is None else f" within {_in_seconds(self.within_ms)}"
        return f"{self.answered} of {self.connected} {devices} answered{within}"


class Failover(Happening, tag="failover"):
    """The services have moved, by a failover or a switchover."""

    old: Public[str] = field(name="from")
    """The node that ran the services before."""
    new: Public[str] = field(name="to")
    """The node that has taken them over."""
    causes: tuple[AnyCause, ...]
    """Why the old leadership has ended, and why a later one has before its services ran."""
    downtime_ms: Size | None = None
    """Null if no member knows when the services last ran."""
    down: Public[tuple[str, ...]] = ()
    """The services that did not run yet when the event was recorded."""
    devices: DevicesBack | None = None
    """Null if no device was connected, if the new hub stopped before it had counted them, or if
    the event is from before 0.7.0."""

    def __str__(self) -> str:
        took = "" if self.downtime_ms is None else _in_seconds(self.downtime_ms)
        outcome = f"services down {took or 'for an unknown time'}"
        if self.down:
            after = f" after {took}" if took else ""
            outcome = f"still down{after}: {', '.join(self.down)}"
        if self.devices:
            outcome += f"; {self.devices}"
        return f"{self.old} to {self.new}: {', then '.join(map(str, self.causes))}; {outcome}"


def _in_seconds(ms: int) -> str:
    decimals = 2 if ms < 1000 else 1
    return f"{ms / 1000:.{decimals}f} s"


# Members.


class MembersChanged(Happening):
    voters: Public[tuple[str, ...]]
    """All voters after the change."""
    learners: Public[tuple[str, ...]] = ()

    def __str__(self) -> str:
        learners = f"; learners: {', '.join(self.learners)}" if self.learners else ""
        return f"voters: {', '.join(self.voters) or 'none'}{learners}"


class Founded(MembersChanged, tag="founded"):
    """The node has created the cluster."""


class Added(MembersChanged, tag="added"):
    """The node was added."""


class Promoted(MembersChanged, tag="promoted"):
    """The node has become a voter."""


class Met(MembersChanged, tag="met"):
    """The node has reported a new data directory or version."""


class Removed(MembersChanged, tag="removed"):
    """The node was removed."""


class Recovered(MembersChanged, tag="recovered"):
    """The cluster was recovered on the node."""


class Moved(Happening, tag="moved"):
    says = "now at {address}"
    address: Public[str]


class NodeInvited(Happening, tag="invited"):
    """A user has created a token with which a machine can join as the node."""

    node: Public[str]
    witness: bool

    def __str__(self) -> str:
        return f"{self.node} was invited{' as a witness' if self.witness else ''}"


class InvitationUsed(Happening, tag="invitation_used"):
    """A machine has used the token. It gets a certificate that is valid from `first_second`, and
    the services' files unless it is a witness. It names `address` as its own."""

    says = "the invitation of {node} was used from {remote}, for the address {address}"
    node: Public[str]
    remote: str
    address: Public[str]
    first_second: Size


class Drained(Happening, tag="drained"):
    group = "maintenance"
    says = "{node} is drained"
    node: Public[str]


class Undrained(Happening, tag="undrained"):
    group = "maintenance"
    says = "{node} is resumed"
    node: Public[str]


# The health of a member.


class Unreachable(Happening, tag="unreachable"):
    """The node has been silent for more than this long."""

    seconds: Seconds

    def __str__(self) -> str:
        return f"silent for more than {format_duration(self.seconds)}"


class Returned(Happening, tag="returned"):
    says = "{node} is reachable again"
    node: Public[str]


class Unfit(Happening, tag="unfit"):
    """The node is not eligible to lead."""

    says = "{cause}"
    cause: AnyCause


class FitAgain(Happening, tag="fit"):
    says = "{node} is eligible to lead again"
    node: Public[str]


class DiskLow(Happening, tag="disk_low"):
    """The disk with the node's data directory is nearly full."""

    free_bytes: Size
    size_bytes: Size

    def __str__(self) -> str:
        return LowDisk(self.free_bytes, self.size_bytes).fact()


class MemoryLow(Happening, tag="memory_low"):
    """The node has too little memory."""

    says = "{cause}"
    cause: AnyCause


class CertificateExpiring(Happening, tag="certificate_expiring"):
    """A certificate that the node uses expires soon, or is not valid."""

    says = "{warning}"
    warning: Public[str]


class LogCorrupted(Happening, tag="log_damaged"):
    says = "it is being repaired from the other members"


class LogWasCorrupted(Happening, tag="log_was_damaged"):
    group = "log_damaged"
    says = "it was repaired from the other members"


class LogRepaired(Happening, tag="log_healed"):
    """The repair of the node's log has finished."""

    says = ""


class EntriesLost(Happening, tag="entries_lost"):
    says = MemberKnowsOfLoss.says
    node: Public[str]


class FencingFailed(Happening, tag="fencing_failed"):
    says = MemberNotFenced.says
    node: Public[str]


# The replicated state.


class StateDiffers(Happening, tag="state_differs"):
    """The node's state differs from the majority's."""

    says = "at entry {index}"
    index: int
    """The entry at which the digests were compared."""


class StateLimitSet(Happening, tag="state_limit"):
    """The state limit has changed."""

    limit_bytes: Size

    def __str__(self) -> str:
        return f"set to {format_size(self.limit_bytes)}"


class StateFull(Happening, tag="state_full"):
    """The state has reached this part of its limit, or of a fixed bound if that is null."""

    ratio: float
    """1 at the limit."""
    limit_bytes: Size | None
    parts: Public[str]
    """What takes the room, in words, with the largest part first."""
    queue: Public[str] = ""
    """The largest queue. Empty unless the tasks are the largest part."""
    task_state: Public[str] = ""
    """The state of most tasks in that queue."""
    is_half: bool = False
    """True if `ratio` is that of the finished tasks and keys that must stay, to their half."""

    def __str__(self) -> str:
        return str(StateNearlyFull(*astuple(self)))


class CommandFailed(Happening, tag="command_failed"):
    says = "{action} could not be applied, and has changed nothing"
    action: Public[str]


# Conditions.

OwnEvent: TypeAlias = (
    Unreachable
    | Returned
    | Unfit
    | FitAgain
    | DiskLow
    | MemoryLow
    | CertificateExpiring
    | LogWasCorrupted
    | EntriesLost
    | FencingFailed
    | StateFull
)
"""The events that say by themselves that a certain condition has begun or ended."""
ConditionKey: TypeAlias = tuple[str, ...]
"""A condition's code, and then its subject."""


class ConditionChange(Happening):
    condition: Coded
    """The fault, warning or notice."""
    subject: Public[tuple[str, ...]]
    """The names that tell it from other conditions with its code, such as a node and a service."""
    alerts: bool = False
    """True if somebody is to be told of this event."""
    event: OwnEvent | None = None
    """Always null where it is shown: a condition with an event of its own is shown as that."""

    @property
    def key(self) -> ConditionKey:
        return self.condition.code, *self.subject

    @property
    def stored_kind(self) -> str:
        return self.event.stored_kind if self.event else self.kind()


class ConditionBegan(ConditionChange, tag="condition_began"):
    """A fault, a warning or a notice that alerts has lasted."""

    since_utc_ms: Size | None = None
    """Null, unless this event repeats an earlier beginning. Then the time of that one."""
    has_alerted: bool = False
    """True if an earlier event has alerted."""

    def __str__(self) -> str:
        still = "" if self.since_utc_ms is None else "still "
        return f"{still}{self.condition.level}: {self.condition.message}"


class ConditionEnded(ConditionChange, tag="condition_ended"):
    """The condition is over. It does not alert if it was ignored, or has only expired."""

    def __str__(self) -> str:
        return f"over: {self.condition.message}"


# Services.


class ConfigPushed(Happening, tag="config_pushed"):
    """An operator has pushed a configuration, or rolled one back."""

    says = "version {version} of the configuration was pushed"
    version: int
    """The new version."""


class ServiceRuns(Happening, tag="service_runs"):
    group = "service"
    says = "{service} runs"
    service: Public[str]


class ServicesRunning(Happening, tag="services_running"):
    """All services run on the node."""

    says = "{services}"
    services: Public[tuple[str, ...]]


class ServiceStopped(Happening, tag="service_stopped"):
    group = "service"
    says = "{service} has stopped"
    service: Public[str]


class JobsTimedOut(Happening, tag="jobs_timed_out"):
    """A worker has not finished its jobs within its `stop_timeout`."""

    group = "service"
    says = "any running jobs were interrupted, since the stop_timeout of {service} has run out"
    service: Public[str]


class ServiceFailure(Happening, tag="service_failed"):
    says = "{service} failed: {error}"
    service: Public[str]
    error: str


class RepeatedFailure(ServiceFailure, tag="service_failed_again"):
    """Another start of a service that has failed before."""

    group = "service"


class ServiceSwitched(Happening, tag="service_switched"):
    group = "service"
    says = "an operator has {change} {service}"
    service: Public[str]
    change: Public[Literal["started", "stopped"]]


class ServiceRefreshed(Happening, tag="service_refreshed"):
    group = "service"
    says = "{service} is {change}"
    service: Public[str]
    change: Public[Literal["restarted", "reloaded"]]


class DataAccepted(Happening, tag="data_accepted"):
    group = "service"
    path: str
    accepts_loss: Public[bool]

    def __str__(self) -> str:
        flag = ", with --accept-loss" if self.accepts_loss else ""
        return f"an operator has accepted the data in {self.path}{flag}"


class FlowsTakenOver(Happening, tag="flows_taken_over"):
    group = "service"
    says = "flows are taken over"


class FlowsLost(Happening, tag="flows_lost"):
    group = "service"
    says = "services start without the flows: {error}"
    error: str


def new_settings(before: object, after: object, *names: str) -> tuple[str, ...]:
    """Return `NAME: VALUE (was OLD)` for each of these attributes that has changed."""
    pairs = {name: (getattr(before, name), getattr(after, name)) for name in names}
    return tuple(setting_text(name, old, new) for name, (old, new) in pairs.items() if old != new)


class PeerChanged(Happening, tag="peer_changed", omit_defaults=True):
    group = "tunnel"
    says = "{peer} of {service} is {change}: {networks}"
    service: Public[str]
    peer: Public[str]
    change: Public[Literal["added", "changed", "removed"]]
    networks: Public[tuple[str, ...]]
    """The peer's addresses and the networks behind it."""
    settings: tuple[str, ...] = ()
    """The new and former value of each of `owner`, `group` and `expires_at` that has changed."""
    person: str = ""
    """The id of the device's person. Empty for a machine, and before 0.12.0."""


class PeerRenamed(Happening, tag="peer_renamed", omit_defaults=True):
    group = "tunnel"
    says = "{old_name} of {service} is renamed to {peer}"
    service: Public[str]
    peer: Public[str]
    old_name: str
    person: str = ""
    """The id of the device's person. Empty for a machine, and before 0.12.0."""


class PeerSwitched(Happening, tag="peer_switched", omit_defaults=True):
    group = "tunnel"
    says = "{peer} of {service} is {change}"
    service: Public[str]
    peer: Public[str]
    change: Public[Literal["disabled", "enabled"]]
    person: str = ""
    """The id of the device's person. Empty for a machine, and before 0.12.0."""


class PeerRotated(Happening, tag="peer_rotated", omit_defaults=True):
    group = "tunnel"
    says = "{peer} of {service} has a new key"
    service: Public[str]
    peer: Public[str]
    person: str = ""
    """The id of the device's person. Empty for a machine, and before 0.12.0."""


class TunnelDefaultsChanged(Happening, tag="tunnel_defaults_changed", omit_defaults=True):
    group = "tunnel"
    service: Public[str]
    settings: tuple[str, ...] = ()
    """The new and the former value of each default that has changed."""

    def __str__(self) -> str:
        said = f"the defaults of {self.service} are changed"
        changes = "; ".join(map(setting_in_words, self.settings))
        return f"{said}: {changes}" if changes else said


class TunnelDnsChanged(Happening, tag="tunnel_dns_changed", omit_defaults=True):
    group = "tunnel"
    service: Public[str]
    change: Public[str]
    """`switched on`, `changed` or `switched off`."""
    settings: tuple[str, ...] = ()
    """The new and the former value of each setting that has changed. If they do not fit into
    one event, further events follow."""

    def __str__(self) -> str:
        said = f"the DNS of {self.service} is {self.change}"
        changes = "; ".join(map(setting_in_words, self.settings))
        return f"{said}: {changes}" if changes else said


class ValueBeforeRestore(Happening, tag="value_before_restore"):
    """A setting of a tunnel or a peer that a restore has replaced, up to version 0.10."""

    group = "tunnel"
    says = "before a restore, {subject} had {values}"
    subject: str
    """The record, such as `tunnel dns wg0`."""
    values: str
    """Its fields, each with the value that is lost."""


class InvitationChanged(Happening, tag="peer_invitation", omit_defaults=True):
    group = "tunnel"
    says = "the invitation of {peer} to {service} is {change}"
    service: Public[str]
    peer: Public[str]
    change: Public[Literal["made", "revoked"]]
    person: str = ""
    """The id of the device's person. Empty for a machine, and before 0.12.0."""


class SignInLinkChanged(Happening, tag="sign_in_link"):
    group = "portal"
    says = "a link that signs {name} in to the portal is {change}"
    name: str
    change: Public[Literal["made", "used"]]


class PasskeyEnrolled(Happening, tag="passkey_enrolled"):
    group = "portal"
    says = "{name} enrols the passkey {passkey}"
    name: str
    passkey: str


class PasskeyUsed(Happening, tag="passkey_used"):
    group = "portal"
    says = "{name} signs in with the passkey {passkey}"
    name: str
    passkey: str


class PasskeysRevoked(Happening, tag="passkeys_revoked"):
    group = "portal"
    says = "passkeys are revoked: {who} ({count})"
    who: str
    """An id, a person or a name."""
    count: int


class SignInsEnded(Happening, tag="sign_ins_ended"):
    """Sign-ins to the portal were ended, or their links revoked."""

    group = "portal"
    says = "sign-ins to the portal are ended: {who} ({count})"
    who: str
    """An id, a person or a name, or `all`."""
    count: int


PersonVerb: TypeAlias = Literal[
    "added", "changed", "suspended", "resumed", "removed", "refused", "readmitted"
]


class PersonChanged(Happening, tag="person_changed"):
    """An administrator or the provider has decided about a person."""

    group = "tunnel"
    says = "the person {name} ({person}) is {change}"
    name: str
    """The person's name."""
    person: str
    """The person's id."""
    change: Public[PersonVerb]
    settings: tuple[str, ...] = ()
    """The new and the former value of each of `group`, `expires_at` and `device_limit` that has
    changed."""


class PersonRenamed(Happening, tag="person_renamed"):
    group = "tunnel"
    coded_from = SAFE_DEFAULTS_LEVEL
    says = "the person {old_name} ({person}) is renamed to {name}"
    name: str
    person: str
    """The person's id."""
    old_name: str


class PersonDeleted(Happening, tag="person_deleted"):
    group = "tunnel"
    coded_from = SAFE_DEFAULTS_LEVEL
    name: str
    person: str
    """The person's id."""
    stays_refused: bool
    """False for an active guest, whose name is free again."""

    def __str__(self) -> str:
        said = f"the person {self.name} ({self.person}) is deleted"
        return f"{said}, and stays refused" if self.stays_refused else said


class DeviceAssigned(Happening, tag="device_assigned", omit_defaults=True):
    group = "tunnel"
    service: Public[str]
    peer: Public[str]
    person: str
    """The person's id, or `nobody`."""
    name: str = ""
    """That person's name. Empty before 0.9.0, like the following fields."""
    former: str = ""
    """The id and the name of the person whom the device has left."""
    ended: tuple[str, ...] = ()
    """What the device has lost: `own group` and `key`."""

    def __str__(self) -> str:
        said = f"{self.peer} of {self.service} belongs to {self.person}"
        if self.name:
            said += f" ({self.name})"
        if self.former:
            said += f" instead of {self.former}"
        if self.ended:
            said += f", and has lost its {' and its '.join(self.ended)}"
        return said


class LifetimeShortened(Happening, tag="lifetime_shortened"):
    group = "tunnel"
    says = "the lifetime of devices is cut to {lifetime}, which ends {devices} of them earlier"
    service: Public[str]
    lifetime: str
    """A duration, such as `30d`."""
    devices: int
    """The number of devices that have got an earlier expiry."""


class ExpiriesBroughtForward(Happening, tag="expiries_brought_forward"):
    group = "tunnel"
    says = "cluster time has stood still for {outage}, and the VPN's expiries keep their dates"
    outage: str
    """How long, by the clocks of a majority, such as `2d`."""


class AccessAllowed(Happening, tag="access_allowed"):
    group = "tunnel"
    says = "the group {peer_group} of {service} may reach {rules}"
    service: Public[str]
    peer_group: str
    rules: str
    """The first of these rules, in words."""


class AccessRevoked(AccessAllowed, tag="access_revoked"):
    says = "the group {peer_group} of {service} has lost its rules for {rules}"


class AccessDefaultSet(Happening, tag="access_default_set"):
    group = "tunnel"
    says = "{service} has access rules, and their default is {default}"
    service: Public[str]
    default: str
    """What peers without a group may reach: `any`, `none` or `group:NAME`."""


class AccessChanged(Happening, tag="access_changed"):
    """A name, an included group or an expectation has changed, or many rules at once."""

    group = "tunnel"
    says = "the access policy of {service} has changed ({change})"
    service: Public[str]
    change: str
    """The change in words."""


class AccessOpened(Happening, tag="access_opened", omit_defaults=True):
    """A change of the policy, of a group or of a device's holder opens a guarded address."""

    group = "tunnel"
    says = "a change in {service} opens {openings}"
    service: Public[str]
    openings: str
    """Each address that an exception or an expectation guards, and who gains it, in words."""
    people: tuple[str, ...] = ()
    """The ids of the people among them. Empty before 0.11.0, and for a change of the policy."""


class AccessEnded(Happening, tag="access_ended"):
    group = "tunnel"
    says = "the access rules of {service} are deleted"
    service: Public[str]


class ConnectionLogKept(Happening, tag="connection_log_kept"):
    group = "tunnel"
    says = "the connection log keeps its entries for {retention}"
    retention: str
    """A duration, such as `30d`."""


class ConnectionLogEnded(Happening, tag="connection_log_ended"):
    group = "tunnel"
    says = "the connection log is switched off and deleted"


class ConnectionsErased(Happening, tag="connections_erased"):
    group = "tunnel"
    says = "the entries of the person {person} are erased from the log ({count})"
    person: str
    """The person's id."""
    count: int


class PeersImported(Happening, tag="peers_imported"):
    group = "tunnel"
    says = "{count} peers are imported into {service}: {names}"
    service: Public[str]
    count: int
    names: Public[str]
    """The first of their names, in words."""


HAPPENINGS = {kind.code(): kind for kind in derived_from(Happening) if kind.code()}

SENTENCES = {
    "founded": "{node} created the cluster ({detail})",
    "elected": "{node} was elected leader ({detail})",
    "resumed": "{node} resumed as leader ({detail})",
    "transfer": "switchover to {node} {detail}",
    "resigned": "{node} resigned as leader: {detail}",
    "added": "{node} was added ({detail})",
    "promoted": "{node} became a voter ({detail})",
    "moved": "{node} changed its address ({detail})",
    "met": "{node} reported a new data directory or version ({detail})",
    "removed": "{node} was removed ({detail})",
    "recovered": "the cluster was recovered on {node} ({detail})",
    "services_running": "all services are running on {node}: {detail}",
    "unreachable": "{node} is unreachable ({detail})",
    "unfit": "{node} is not eligible to lead: {detail}",
    "log_damaged": "{node} found corruption in its log ({detail})",
    "log_healed": "the log of {node} was repaired ({detail})",
    "state_differs": "the replicated state of {node} differs from the majority's {detail}",
    "state_limit": "the state limit was {detail}",
}
"""The sentence for each kind. The detail of any other kind is a sentence by itself."""


class HistoryEvent(Struct, kw_only=True):
    """One event of the cluster's history."""

    number: int
    """Events are numbered consecutively."""
    at: str
    """When it happened, by the leader's clock."""
    kind: str
    """The kind of the event. Several codes may share one."""
    node_id: str
    """The node that it is about, or empty."""
    term: int
    """The term of the leader that has recorded it."""
    index: int
    """The index of its log entry."""
    detail: str
    """A clause that describes it."""
    reason: str = ""
    """The reason that an operator or nefia has given."""
    asked_by: str = ""
    """The user who asked for it, and on which member; empty for nefia's own actions."""
    code: str = ""
    """What has happened. It is stable across versions."""
    data: dict[str, Any] = {}
    """The fields that the reference lists for the code."""

    def happening(self) -> Happening:
        try:
            return convert(self.data, HAPPENINGS[self.code])
        except KeyError, ValidationError:
            return Undescribed(self.kind, self.detail)

    @property
    def sentence(self) -> str:
        """What happened and why."""
        said = self.detail or self.kind.replace("_", " ")
        if template := SENTENCES.get(self.kind):
            # A leader that may choose its successor records a switchover without a node.
            said = template.format(node=self.node_id or "another node", detail=self.detail)
            if not self.detail:
                said = said.removesuffix("()").rstrip(": ")
        return f"{said}; reason: {self.reason}" if self.reason else said


class LastFailover(Struct, kw_only=True):
    """The newest failover or switchover in the history."""

    at: str
    """When it was recorded."""
    old: str = field(name="from")
    """The node that ran the services before."""
    new: str = field(name="to")
    """The node that took them over."""
    downtime_ms: int | None = None
    """For how long they did not run, if any member knows that."""
    detail: str
    """All of it in one line."""
    causes: list[Coded] = []
    """Why they have moved."""
    devices: DevicesBack | None = None
    """How many of the connected devices have answered the new hub. Absent before 0.7.0."""
