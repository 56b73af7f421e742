"""Why a node campaigns, resigns or cannot lead, and why the services have moved.

The history stores these codes and fields, so neither may be renamed. A new cause that is stored
needs a new feature level, because the members below it could not make its sentence.
"""

from collections.abc import Iterable
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, TypeAlias

from msgspec import Struct

from nefia.api.fields import Public
from nefia.api.remarks.remark import Cause
from nefia.api.remarks.worded import Size
from nefia.base.text import format_duration, format_size


class Unrecognized(Cause, tag="unrecognized"):
    """An older version has given only this text."""

    says = "{text}"
    text: str


# Why a node campaigns.


class NoLeaderKnown(Cause, tag="no_leader_known"):
    says = "no leader is known"


class FirstLeader(Cause, tag="first_leader"):
    says = "it is the first leader"


class AfterRecovery(Cause, tag="after_recovery"):
    says = "it is the first leader since the recovery"


class LeaderGaveUp(Cause, tag="leader_gave_up"):
    says = "{leader} has given up"
    leader: Public[str]


class LeaderEnded(Cause, tag="leader_ended"):
    says = "the process of {leader} has ended"
    leader: Public[str]


class LeaderSilent(Cause, tag="leader_silent"):
    says = "nothing heard from {leader} for {seconds:.2f} s"
    leader: Public[str]
    seconds: float


class ToldToCampaign(Cause, tag="told_to_campaign"):
    says = "{leader} transferred the leadership"
    leader: Public[str]


class MajorityReturned(Cause, tag="majority_returned"):
    says = "a majority answers again after {seconds:.2f} s"
    seconds: float
    """How long no majority had answered."""


class NewEpoch(Cause, tag="new_epoch"):
    says = "a new epoch begins"


class WonPreVote(Cause, tag="won_pre_vote"):
    says = "won the pre-vote"


class WonElection(Cause, tag="won_election"):
    says = "won the election"


# Why a node is not eligible to lead, or is not preferred.


class NotReported(Cause, tag="not_reported"):
    says = "it has not reported its health yet"


class IsWitness(Cause, tag="witness"):
    says = "it is a witness (may_lead: false)"


class IsDrained(Cause, tag="drained"):
    says = "an operator has drained it"


class FailedCheck(Struct):
    check: str
    """`guard`, `hold`, `install`, `nftables`, `files`, `units`, `docker`, `link`, `addresses`,
    `uplink`, `port`, `can_run`, `role`, `data` or `apply`. `install` is no fault: the node is
    still fetching or installing a pushed version, and nothing has gone wrong."""
    service: Public[str] = ""
    """The service of a `link`, an `uplink`, a `port`, a `can_run`, a `role` or `data`."""


class ChecksFail(Cause, tag="checks_fail"):
    """The node fails its own checks. `failing` is empty if it runs an older version."""

    says = "{summary}"
    summary: str
    """The failures in words."""
    failing: tuple[FailedCheck, ...] = ()


class LacksRole(Cause, tag="lacks_role"):
    """Only a role that belongs to one node at a time keeps it from leading. That is no fault."""

    says = "it does not have the role that {service} follows"
    service: Public[str]
    answer: str = ""
    """What the check has found."""

    def __str__(self) -> str:
        return super().__str__() + (f" ({self.answer})" if self.answer else "")


class LacksServices(Cause, tag="lacks_services"):
    says = "its configuration lacks the services {services}"
    services: Public[tuple[str, ...]]


class GaveUpOnService(Cause, tag="gave_up_on_service"):
    says = "{service} has failed on it {failures} times in a row"
    service: Public[str]
    failures: int
    """The failures in a row."""


class FailedRecently(Cause, tag="failed_recently"):
    says = "it has failed recently"


class ClockWrong(Cause, tag="clock_wrong"):
    """The node's clock is so far from most voters' that a hub's clients would suffer."""

    ahead_seconds: int
    """It is negative if the clock is behind."""

    def __str__(self) -> str:
        side = "ahead" if self.ahead_seconds > 0 else "behind"
        return f"its clock is {format_duration(abs(self.ahead_seconds))} {side}"


class DiskStalled(Cause, tag="own_disk_stalled"):
    """Its writes do not finish, and it has not reported a lack of CPU time."""

    says = "its disk has stalled, or it lacks CPU time"


def stalled_on(nodes: Iterable[str]) -> str:
    """Say why the writes of members do not finish that have not reported a lack of CPU time.

    They may lack it all the same. Some kernels count the time that a hypervisor takes away as the
    daemon's own work, and a member with almost no CPU time can report nothing.
    """
    return f"the disk has stalled on {', '.join(nodes)}, or CPU time is too short there"


class LacksCpu(Cause, tag="lacks_cpu"):
    """These members wait for the processor, so their writes and large messages take too long."""

    says = "CPU time is too short on {nodes}"
    nodes: Public[tuple[str, ...]]


class NoWorkingMajority(Cause, tag="no_working_majority"):
    """The node's large messages reach no majority of voters whose disks work."""

    node: Public[str]
    black_holes: Public[tuple[str, ...]] = ()
    """The voters to which its large messages are lost."""
    stalled: Public[tuple[str, ...]] = ()
    """The voters whose disks have stalled."""

    def __str__(self) -> str:
        causes = []
        if lost := ", ".join(self.black_holes):
            causes.append(f"large messages from {self.node} to {lost} are lost")
        if self.stalled:
            causes.append(stalled_on(self.stalled))
        return ", and ".join(causes) or f"{self.node} reaches no majority that can store entries"


class EntriesNotStored(Cause, tag="entries_not_stored"):
    says = "the newest entries of {leader} reach no majority, although probes do"
    leader: Public[str]


class LacksMemory(Cause, tag="lacks_memory"):
    """The node has less memory than the state limit needs."""

    memory_bytes: Size
    """The memory that it may use."""
    limit_bytes: Size
    """The `state_limit`."""
    needed_bytes: Size

    def __str__(self) -> str:
        return (
            f"it has {format_size(self.memory_bytes)} of memory, and the state_limit of "
            f"{format_size(self.limit_bytes)} needs {format_size(self.needed_bytes)}"
        )


# Why a standby could not take over, besides those.


class NotAnswering(Cause, tag="not_answering"):
    says = "it does not answer"


class NotStoring(Cause, tag="not_storing"):
    says = "it stores no new entries"


class RepairingLog(Cause, tag="repairing_log"):
    says = "it is repairing its corrupt log"


class OnlyVotes(Cause, tag="only_votes"):
    says = "it is a witness"


class ChecksRunning(Cause, tag="checks_running"):
    says = "its checks are running"


class TooFewVotes(Cause, tag="too_few_votes"):
    """Without the leader, the node would not be elected."""

    leader: Public[str]
    votes: int
    needed: int
    cut_off: Public[tuple[str, ...]]
    """The working voters that it does not reach."""

    def __str__(self) -> str:
        cut_off = f", as it does not reach {', '.join(self.cut_off)}" if self.cut_off else ""
        return (
            f"without {self.leader} it gets {self.votes} of the {self.needed} votes needed{cut_off}"
        )


# Why a leader begins a switchover.


class Requested(Cause, tag="requested"):
    """An operator has asked for it, perhaps with a reason."""

    reason: str = ""

    def __str__(self) -> str:
        return self.reason or "leadership is transferred"


class DaemonStopping(Cause, tag="daemon_stopping"):
    says = "the daemon is stopping"


class ServiceNotWorking(Cause, tag="service_not_working"):
    says = "a service does not work here"


class HigherPriority(Cause, tag="higher_priority"):
    says = "{node} has the higher priority"
    node: Public[str]


class HoldsData(Cause, tag="holds_data"):
    says = "{node} has the services' data"
    node: Public[str]


class PriorityLowered(Cause, tag="priority_lowered"):
    says = "can_run of {services} fails on {node}, which lowers its priority to {priority}"
    node: Public[str]
    services: Public[str]
    """The services whose `can_run` fails, in words."""
    priority: int
    """The lowered priority."""


class FailsFewerChecks(Cause, tag="fails_fewer_checks"):
    says = "{node} fails fewer or less grave checks; here {cause}"
    node: Public[str]
    cause: AnyCause
    """What fails on the leader."""


class DetourBegun(Cause, tag="detour_begun"):
    says = "{node} is reachable only through {via}, and {cause}"
    node: Public[str]
    via: Public[str]
    """The voter that leads meanwhile, and passes the leadership on to `node`."""
    cause: AnyCause


class DetourCompleted(Cause, tag="detour_completed"):
    says = "the previous leader chose {node}"
    node: Public[str]


# Why a leader steps down without a switchover.


class MajoritySilent(Cause, tag="majority_silent"):
    says = "no majority has answered for {seconds:.2f} s"
    seconds: float


class NewerTerm(Cause, tag="newer_term"):
    says = "{node} has a newer term"
    node: Public[str]


class NewerSnapshot(Cause, tag="newer_snapshot"):
    says = "a snapshot has a newer term"


class AnotherLeads(Cause, tag="another_leads"):
    says = "{leader} leads"
    leader: Public[str]


class LogDiscarded(Cause, tag="log_discarded"):
    says = "its log contradicts the cluster's and is discarded"


class WriteFailed(Cause, tag="write_failed"):
    says = "the disk failed"


class WriteStalled(Cause, tag="write_stalled"):
    says = "a disk write has stalled"


class NoLongerVoter(Cause, tag="no_longer_voter"):
    says = "this node is no longer a voter"


class WasRemoved(Cause, tag="was_removed"):
    says = "it was removed"


class CannotCommit(Cause, tag="cannot_commit"):
    says = "it could not commit, because {cause}"
    cause: AnyCause


class DrainedWithoutSuccessor(Cause, tag="drained_without_successor"):
    says = "it is drained, and has stopped its services"


class TransferFailed(Cause, tag="transfer_failed"):
    says = "the services have stopped, and the leadership transfer failed"


class TargetNotElected(Cause, tag="target_not_elected"):
    says = "transferred to {node}, which did not become the leader"
    node: Public[str]


class YieldsToDuplicate(Cause, tag="yields_to_duplicate"):
    says = "this cluster yields to a duplicate"


class StopCancelled(Cause, tag="stop_cancelled"):
    says = "the services have stopped for a request that was cancelled"


class ServicesAdded(Cause, tag="services_added"):
    says = "services were added after a planned stop, and need a new term"


class TenureReleased(Cause, tag="tenure_released"):
    says = "services have stopped as planned"


class TenureRefused(Cause, tag="tenure_refused"):
    says = "the guard refused the tenure"


class TenureExpired(Cause, tag="tenure_expired"):
    says = "the guard's lease has expired"


class NotTold(Cause, tag="not_told"):
    says = "the reason is only in its log, since it has restarted or does not answer"


# Why the services have moved. The cause of the successor's campaign may say that too.


class NoHeartbeat(Cause, tag="no_heartbeat"):
    says = "no heartbeat"


class LeadershipLost(Cause, tag="leadership_lost"):
    says = "leadership was lost"


class LinkCongested(Cause, tag="link_congested"):
    """Packets between two members have waited in a queue for a good part of the lease."""

    says = "the link between {node} and {peer} was congested (packets waited {seconds:.2f} s)"
    node: Public[str]
    peer: Public[str]
    seconds: float
    """By how much a round trip was longer than on the idle link."""


class BySwitchover(Cause, tag="switchover"):
    says = "switchover ({cause})"
    cause: AnyCause

    def __str__(self) -> str:
        return "switchover" if self.cause == Requested() else super().__str__()


class ByResignation(Cause, tag="resignation"):
    says = "resignation ({cause})"
    cause: AnyCause


PLANNED = (Requested, DaemonStopping, IsDrained, HigherPriority, HoldsData, LacksRole)
"""The causes of the switchovers that an operator has asked for, or has configured."""

CAUSES: dict[str, type[Cause]] = {kind.code(): kind for kind in Cause.__subclasses__()}

if TYPE_CHECKING:
    AnyCause: TypeAlias = Cause
else:
    AnyCause = reduce(or_, CAUSES.values())
    """The type of a field that holds a cause. msgspec needs the union in order to decode it."""
