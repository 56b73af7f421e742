"""Exchanges health reports between all members, and derives each member's eligibility to lead.

Each node checks itself (`services.checks.eligibility`). It sends its report to every other member
whenever the report changes or a connection is new, and receives that member's report as the answer.
Drains and strikes come from the replicated state (`state.cluster.placement`). The result goes
into `Raft.eligibility`, the one measure of fitness for `rule` and for the order of campaigns.
"""

import math
import operator
from collections import Counter
from collections.abc import Callable
from typing import Any

import structlog
import trio
from attrs import evolve, field, frozen
from attrs.validators import max_len

from nefia.api.eligibility import INSTALLING
from nefia.api.hub import dns
from nefia.api.remarks import Cause, causes
from nefia.api.remarks.causes import FailedCheck
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.base.text import is_printable
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.net.handshake import MAX_TIME_MS, Welcome
from nefia.node.cluster import followers
from nefia.node.placement.findings import Findings
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import Configuration
from nefia.raft.leader_preference import (
    NONE_FAILED,
    NOT_COUNTED,
    UNKNOWN,
    Ability,
    Eligibility,
    FailedChecks,
)
from nefia.raft.priority import DEFAULT_PRIORITY, MAX_PRIORITY, MIN_PRIORITY
from nefia.state.cluster.placement import AUTO_FAILURES, PlacementState, Strikes
from nefia.state.cluster.service_lease import ServiceLease

SEND_SECONDS = 2.0
RETRY_SECONDS = 0.5
MAX_REASON_CHARACTERS = 300
MAX_SERVICES = 128
MAX_NAME_CHARACTERS = 32
MAX_REPORT_BYTES = 128 * 1024
"""This leaves room for `MAX_SERVICES` virtual IPs, each with `MAX_NETWORKS` IPv6 networks."""
MAX_PROBLEMS = 8
MAX_NETWORKS = 8
MAX_FAILING = 8
ROLE = "role"
"""The name of a `can_run` with `can_run_is_role`, among the failed checks."""
DATA = "data"
"""The name of the check for the token of a service's directory."""
NOT_APPLYING = causes.ChecksFail("it does not apply its log", (FailedCheck("apply"),))


_log = structlog.get_logger("nefia.node")


@frozen(kw_only=True)
class Attachment:
    """Where a node would put one service's virtual IPs (`node.monitors.virtual_ip_networks`)."""

    service: str
    address: str
    """The first virtual IP, with its prefix."""
    networks: tuple[str, ...] = field(default=(), validator=max_len(MAX_NETWORKS))
    """The networks of the node's own addresses on that interface."""
    is_inside: bool = False
    """One of those networks contains one of the virtual IPs."""
    needs_arp: bool = False
    """One of the virtual IPs is IPv4 and no /32, so it is not meant to be routed."""
    problem: str = ""
    """Why the node has no interface for them, or ""."""

    def __attrs_post_init__(self) -> None:
        texts = (self.service, self.address, self.problem, *self.networks)
        if max(map(len, texts)) > MAX_REASON_CHARACTERS or not is_printable("".join(texts)):
            raise ValueError("a text in the health report is too long, or not printable")


@frozen(kw_only=True)
class HealthReport:
    """What a node reports about itself. The order of the fields is that on the wire."""

    reason: str = ""
    """Why it could not run its services now. It is "" if it could, or has not checked yet."""
    is_examined: bool = True
    """False until its first checks have finished. Until then it neither gives up the leadership nor
    is chosen to receive it."""
    priority: int = DEFAULT_PRIORITY
    may_lead: bool = True
    services: tuple[str, ...] = ()
    """The names of its configured services, in order."""
    problems: dict[str, str] = field(factory=dict)
    """The detail of each problem, by kind (`node.conditions.own_events`)."""
    settings: str = field(default="", validator=max_len(MAX_REASON_CHARACTERS))
    """The digest of its configuration (`node.monitors.config_drift`)."""
    serving_term: int = 0
    """The term in which it runs all services now, or 0 (`node.outages.failovers`)."""
    failed: FailedChecks = NONE_FAILED
    weight: int = 0
    """What its weighted checks add to `priority` now. It may be negative."""
    lowered_by: str = field(default="", validator=max_len(MAX_REASON_CHARACTERS))
    """As in `Eligibility`."""
    unreached: tuple[str, ...] = ()
    """The voters to which it has no connection (`node.monitors.standbys`)."""
    attachments: tuple[Attachment, ...] = field(default=(), validator=max_len(MAX_SERVICES))
    is_stalled: bool = False
    """True while its disk has stalled (`node.monitors.stalled_disks`)."""
    latest: FailedChecks | None = None
    """The `can_run` checks whose last run failed, whatever their thresholds. None without any."""
    turns: int = 0
    """How often a `can_run` has had another result than in its previous run."""
    rechecked: dict[str, int] = field(factory=dict)
    """The `turns` of each other member after which it has run all its own `can_run` checks."""
    failing: tuple[FailedCheck, ...] = field(default=(), validator=max_len(MAX_FAILING))
    """The checks behind `reason`. A role is first, and `reason` tells of it only if it is alone."""
    drift: str = field(default="", validator=max_len(MAX_REASON_CHARACTERS))
    """The keys in which it finds itself to differ from the leader. A witness relies on that."""
    clock_ahead_s: int = 0
    """How far its clock is from most voters', if that harms clients (`monitors.clock_skew`)."""
    not_storing: tuple[str, ...] = ()
    """If it leads, the members that store none of what they lack (`monitors.standstills`)."""
    is_not_applying: bool = False
    """True while it applies none of the committed entries in its log."""

    def __attrs_post_init__(self) -> None:
        texts = (self.reason, *self.problems, *self.problems.values())
        too_many = len(self.services) > MAX_SERVICES or len(self.problems) > MAX_PROBLEMS
        if too_many or max(map(len, texts)) > MAX_REASON_CHARACTERS:
            raise ValueError("the health report is too large")
        if not all(len(name) <= MAX_NAME_CHARACTERS for name in self.services):
            raise ValueError("a service name is too long")
        names = [name for each in self.failing for name in (each.check, each.service)]
        if any(len(name) > MAX_NAME_CHARACTERS for name in names):
            raise ValueError("the name of a check is too long")
        if abs(self.clock_ahead_s) * 1000 > 2 * MAX_TIME_MS:
            raise ValueError("the clock in the health report is out of bounds")
        if not is_printable("".join((*texts, *self.services, self.lowered_by, self.drift, *names))):
            raise ValueError("the health report is not printable")

    @property
    def lacked_role(self) -> str:
        """The service whose role it lacks, or ""."""
        return next((each.service for each in self.failing if each.check == ROLE), "")

    @property
    def is_installing(self) -> bool:
        """True while the node takes its time over a pushed version, and nothing has gone wrong."""
        return INSTALLING in self.failing

    @property
    def cannot_run(self) -> frozenset[str]:
        """The companions whose check fails. An operator's weighted check is only a preference.

        `lowered_by` names the companions first. If it is cut off among them, all count as failed.
        """
        if not self.lowered_by:
            return frozenset()
        companions = frozenset(map(dns.service_name, self.services))
        names = self.lowered_by.split(", ")
        is_cut_off = len(self.lowered_by) == MAX_REASON_CHARACTERS
        if is_cut_off and companions.issuperset(names[:-1]):
            return companions
        return companions.intersection(names)

    @property
    def weighted_priority(self) -> int:
        return max(MIN_PRIORITY, min(self.priority + self.weight, MAX_PRIORITY))


REPORT = Call(230, HealthReport, HealthReport, max_bytes=MAX_REPORT_BYTES)


class MemberHealth:
    """This node's view of all members' health. `met` is that of `Mesh`."""

    def __init__(
        self,
        replica: Replica,
        findings: Findings,
        clock: NodeClock,
        calls: Calls,
        met: Callable[[str], Welcome | None],
        own: HealthReport,
        on_change: Callable[[str, Eligibility], None],
        drift_of: Callable[[str], str],
    ) -> None:
        self.own = own
        """This node's report. Change it with `update`."""
        self.placement = PlacementState()
        """The placement data of the replicated state."""
        self.changed = trio.Event()
        """Set, and replaced, whenever a report, an eligibility, `placement` or a member changes."""
        self.node_id = replica.raft.node_id
        self.leader_id = ""
        """The last known leader other than a witness. Drift is measured against it."""
        self.drift_of = drift_of
        """Returns a member's `Eligibility.drift`."""
        self.replica = replica
        self._data_holder = ""
        self._findings = findings
        self._clock = clock
        self._calls = calls
        self._met = met
        self._on_change = on_change
        """Called with each member whose eligibility has changed."""
        self._reports: dict[str, HealthReport] = {}
        """The latest report of each other member."""
        self._sent: dict[str, HealthReport] = {}
        """The report that each member has, or is being sent, on the current connection."""
        self._requests: Counter[str] = Counter()
        """How many reports each member has sent unasked."""
        self._sending: set[str] = set()
        self._wake = trio.Event()
        self._seen: tuple[ServiceLease, int, Configuration] | None = None
        calls.serve(REPORT, self._answer)

    # Inputs and queries.

    def update(self, **changes: Any) -> None:
        """Change fields of this node's report."""
        if "failing" in changes:
            changes["failing"] = changes["failing"][:MAX_FAILING]
        # Several monitors call this each second, and a new report validates all of its texts.
        if any(getattr(self.own, name) != value for name, value in changes.items()):
            own = evolve(self.own, **changes)
            if own.reason != self.own.reason:
                _log.info("fitness_changed", reason=own.reason or "this node is eligible to lead")
            self.own = own
            self.refresh()
            self.notify()
            self._wake.set()

    def set_data_holder(self, node_id: str) -> None:
        """Name the member for which `Eligibility.holds_data` is true, or none with ""."""
        if node_id != self._data_holder:
            self._data_holder = node_id
            self.refresh()

    def peer_connected(self, peer: str) -> None:
        """Send the report again, because `peer` may have restarted."""
        self._sent.pop(peer, None)
        self.update(unreached=tuple(each for each in self.own.unreached if each != peer))
        self._wake.set()

    def reload_state(self) -> None:
        """Reload `placement` if the replicated state or the configuration has changed."""
        if (leader_id := self.replica.raft.leader_id) and leader_id != self.leader_id:
            report = self.report_of(leader_id)
            if report is None or report.may_lead:
                self.leader_id = leader_id
                self.refresh()
        service_lease = self.replica.applier.machine.service_lease
        seen = service_lease, service_lease.own_changes, self.replica.raft.log.configuration
        if self._seen is None or any(map(operator.is_not, self._seen, seen, strict=False)):
            self._seen = seen
            self.placement = PlacementState.of(service_lease)
            self.notify()
            self.refresh()
            self._wake.set()

    def is_examined(self, node_id: str) -> bool:
        """Return whether the member has reported the result of its checks since its start."""
        report = self.report_of(node_id)
        return report is not None and report.is_examined

    def missing_services(self, report: HealthReport) -> list[str]:
        """Return the services that the last eligible leader ran and that `report` lacks."""
        return [name for name in self.placement.services if name not in report.services]

    def has_failed(self, node_id: str) -> bool:
        """Return whether the member itself reports a failure."""
        report = self.report_of(node_id)
        return report is not None and self.failure_in(report) is not None

    def is_installing(self, node_id: str) -> bool:
        report = self.report_of(node_id)
        return report is not None and report.is_installing

    def lasting_cause(self, node_id: str) -> Cause | None:
        """Return why the member would not be fit, even with the role and the newest version."""
        eligibility = self.replica.raft.eligibility.get(node_id, UNKNOWN)
        report = self.report_of(node_id)
        if report is None or not (eligibility.lacks_only_role or report.is_installing):
            return eligibility.cause
        _, cause = self._assess(node_id, report)
        return cause

    def turns_of_others(self) -> dict[str, int]:
        """Return the `turns` of each other member that has had any."""
        members = self.members
        return {
            peer: it.turns for peer, it in self._reports.items() if it.turns and peer in members
        }

    def are_comparable(self, one: str, other: str) -> bool:
        """Return whether each has run its `can_run` checks since the other's results changed.

        Until then, a difference may only mean that one has not yet noticed what affects both.
        """
        here = self.report_of(one)
        there = self.report_of(other)
        if not (here and there and here.latest and there.latest):
            return True
        has_rechecked_here = here.rechecked.get(other, 0) == there.turns
        has_rechecked_there = there.rechecked.get(one, 0) == here.turns
        return has_rechecked_here and has_rechecked_there

    def latest_of(self, node_id: str) -> FailedChecks | None:
        return report.latest if (report := self.report_of(node_id)) else None

    def all_have(self, services: tuple[str, ...]) -> bool:
        """Return whether all voters have reported, and all but witnesses have these services."""
        voters = self.replica.raft.log.configuration.voters
        reports = [self.report_of(voter) for voter in voters]
        return all(
            report is not None and (report.services == services or not report.may_lead)
            for report in reports
        )

    def failed_services(self, node_id: str) -> list[str]:
        """Return the services that the member, as it is configured now, has given up on."""
        report = self.report_of(node_id)
        attempts = self.placement.attempts.items()
        return [
            name for name, it in attempts if report and it.nodes.get(node_id) == report.settings
        ]

    @property
    def members(self) -> frozenset[str]:
        return self.replica.raft.log.configuration.ids

    @property
    def stalled(self) -> frozenset[str]:
        """The members that are alive, but whose disks have stalled. This node may be one."""
        raft = self.replica.raft
        reported = {
            peer for peer in self.connected() if (it := self.report_of(peer)) and it.is_stalled
        }
        if raft.leader is not None:  # An answer to a heartbeat is newer than a report.
            reported -= followers.answering(raft, self._clock.now())
            reported |= raft.leader.stalled_voters
        return frozenset(reported | ({self.node_id} if raft.disk_is_stalled else set()))

    def why_stalled(self, node_id: str) -> Cause:
        """Return why the writes of a member in `stalled` do not finish."""
        if node_id in self._findings.starved:
            return causes.LacksCpu((node_id,))
        return causes.DiskStalled()

    @property
    def not_storing(self) -> frozenset[str]:
        """The members that answer the leader, but store none of the entries that they lack."""
        raft = self.replica.raft
        if raft.leader is not None:
            return followers.standing_still(raft) & self.members
        report = self.report_of(raft.leader_id or "")
        return self.members.intersection(report.not_storing if report else ())

    def connected(self) -> list[str]:
        """Return the other members that are connected."""
        return [peer for peer in sorted(self.members - {self.node_id}) if self._met(peer)]

    def report_of(self, node_id: str) -> HealthReport | None:
        return self.own if node_id == self.node_id else self._reports.get(node_id)

    # Exchanging reports.

    async def run(self) -> None:
        self.replica.observers.append(self.reload_state)
        self.reload_state()
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                for peer in self._outdated_peers():
                    self._sending.add(peer)
                    nursery.start_soon(self._send, peer, self.own)
                with self._clock.deadline_scope(self._next_change()):
                    await self._wake.wait()
                self.refresh()

    def _outdated_peers(self) -> list[str]:
        """Return the connected members that lack this node's current report."""
        idle = (peer for peer in self.connected() if peer not in self._sending)
        return [peer for peer in idle if self._sent.get(peer) != self.own]

    async def _send(self, peer: str, report: HealthReport) -> None:
        self._sent[peer] = report
        requests = self._requests[peer]
        try:
            answer = await self._calls.ask(peer, REPORT, report, SEND_SECONDS)
            if requests == self._requests[peer]:  # Otherwise a newer report may have overtaken it.
                self._store(peer, answer)
        except NefiaError as error:
            self._sent.pop(peer, None)
            _log.debug("fitness_not_told", peer=peer, reason=str(error))
            await sleep(self._clock, RETRY_SECONDS)
        finally:
            self._sending.discard(peer)
            self._wake.set()

    def _answer(self, peer: str, received: HealthReport) -> HealthReport:
        """Store the report of `peer` and return this node's."""
        self._requests[peer] += 1
        if self._sent.get(peer, self.own) != self.own:  # It now gets another than the one sent.
            del self._sent[peer]
        self._store(peer, received)
        return self.own

    def _store(self, peer: str, report: HealthReport) -> None:
        if self._reports.get(peer) != report:
            self._reports[peer] = report
            self.refresh()
            self.notify()

    # Deriving eligibility.

    def refresh(self) -> None:
        """Derive the eligibility of all members again."""
        raft = self.replica.raft
        eligibility = {it: self.eligibility_with(it, self.report_of(it)) for it in self.members}
        if eligibility != raft.eligibility:
            before = raft.eligibility
            raft.eligibility = eligibility
            self.notify()
            for node_id in sorted(eligibility):
                if eligibility[node_id] != before.get(node_id):
                    self._on_change(node_id, eligibility[node_id])

    def notify(self) -> None:
        """Wake the tasks that wait for `changed`."""
        self.changed.set()
        self.changed = trio.Event()

    def eligibility_with(self, node_id: str, report: HealthReport | None) -> Eligibility:
        """Return the eligibility that the member has with this report."""
        if report is None:
            return Eligibility(Ability.UNFIT, cause=causes.NotReported(), failed=NOT_COUNTED)
        ability, cause = self._assess(node_id, report)
        if ability.is_eligible and report.is_installing:
            ability = Ability.UNFIT
            cause = causes.ChecksFail(report.reason, (INSTALLING,))
        elif ability.is_eligible and report.lacked_role:
            ability = Ability.UNFIT
            cause = causes.LacksRole(report.lacked_role, report.reason)
        failed = report.failed
        if report.reason and failed == NONE_FAILED:  # It runs an earlier version.
            failed = NOT_COUNTED
        if missing := self.missing_services(report):
            failed = evolve(failed, obstacles=failed.obstacles + len(missing))
        if cause == NOT_APPLYING:
            failed = evolve(failed, fatal=failed.fatal + 1)
        drift = self.drift_of(node_id)
        priority = report.weighted_priority
        holds_data = node_id == self._data_holder
        return Eligibility(ability, priority, cause, drift, failed, report.lowered_by, holds_data)

    def _assess(self, node_id: str, report: HealthReport) -> tuple[Ability, Cause | None]:
        """Return the member's ability and its cause, apart from a role and an installation.

        The first case that applies decides.
        """
        placement = self.placement
        missing = self.missing_services(report)
        if not report.may_lead:
            return Ability.WITNESS, causes.IsWitness()
        if node_id in placement.drained:
            return Ability.DRAINED, causes.IsDrained()
        if failure := self.failure_in(report):
            return Ability.UNFIT, failure
        if missing and not report.is_installing:  # The new version may bring those services.
            return Ability.UNFIT, causes.LacksServices(tuple(missing))
        if report.is_not_applying and node_id != self.replica.raft.leader_id:
            return Ability.UNFIT, NOT_APPLYING  # A leader could not finish a switchover.
        if handicap := self._findings.handicap_of(node_id):
            return Ability.SUSPECT, handicap
        if failed := self.failed_services(node_id):
            return Ability.SUSPECT, causes.GaveUpOnService(failed[0], AUTO_FAILURES)
        if self._has_harmful_clock(node_id, report):
            return Ability.SUSPECT, causes.ClockWrong(report.clock_ahead_s)
        if self.suspect_seconds(node_id) > 0:
            return Ability.SUSPECT, causes.FailedRecently()
        return Ability.FIT, None

    def failure_in(self, report: HealthReport) -> causes.ChecksFail | None:
        """Return the failed checks that need a repair, which a role and an installation do not."""
        if report.lacked_role or report.is_installing:
            others = tuple(it for it in report.failing if it.check != ROLE and it != INSTALLING)
            return causes.ChecksFail(report.reason, others) if others else None
        return causes.ChecksFail(report.reason, report.failing) if report.reason else None

    def _has_harmful_clock(self, node_id: str, report: HealthReport) -> bool:
        """A leader whose clock is ahead stays, since it is the switchover that strands clients."""
        return report.clock_ahead_s < 0 or (report.clock_ahead_s > 0 and node_id != self.leader_id)

    def suspect_seconds(self, node_id: str) -> float:
        """Return for how much longer the member is suspect."""
        strikes = self.placement.strikes.get(node_id)
        if strikes is None:
            return 0.0
        return (strikes.suspect_until_ms - self.replica.cluster_ms(self._clock.now())) / 1000

    def recent_strikes(self, node_id: str) -> int:
        """Return how many of the member's strikes still count."""
        strikes = self.placement.strikes.get(node_id, Strikes())
        return strikes.counted(self.replica.cluster_ms(self._clock.now()))

    def _next_change(self) -> float:
        """Return when the next suspicion ends, on the node's clock."""
        left = (self.suspect_seconds(node_id) for node_id in self.placement.strikes)
        return self._clock.now() + min((each for each in left if each > 0), default=math.inf)
