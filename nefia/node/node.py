"""`Node` builds the parts of one node, runs their tasks and routes the mesh's events to them."""

import math
import secrets
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from random import Random

import msgspec
import structlog
import trio

import nefia
from nefia.api.cluster import GetMembers
from nefia.api.history import Resumed
from nefia.api.members import Members
from nefia.api.remarks import Remark
from nefia.api.remarks.causes import DaemonStopping
from nefia.api.remarks.node import CpuStarved, LowDisk
from nefia.api.status import Disk, Garbage, Status
from nefia.api.watch import FitnessEvent
from nefia.base.build import build_id
from nefia.base.caller import set_caller
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.base.streams import Network, PeerCertificate
from nefia.config import ServiceConfig
from nefia.net.datagrams import DatagramPort
from nefia.net.handshake import (
    ClusterView,
    LocalIdentity,
    Welcome,
)
from nefia.net.interfaces import Level, SnapshotSink
from nefia.net.mesh import Mesh
from nefia.net.resolver import Resolver
from nefia.net.trust import Trust
from nefia.node import status as report
from nefia.node.claim_waiters import Waiters
from nefia.node.cluster import followers
from nefia.node.cluster.address_book import AddressBook
from nefia.node.cluster.address_changes import AddressRecorder
from nefia.node.cluster.bootstrap import Bootstrapper, assign_cluster_id
from nefia.node.cluster.discovery import PeerProber
from nefia.node.cluster.duplicate_cluster import DuplicateClusterResolver
from nefia.node.cluster.invitations import InvitationRecorder
from nefia.node.cluster.member_reconciler import MemberReconciler
from nefia.node.cluster.membership import Membership
from nefia.node.cluster.split_brain import SplitBrainDetector
from nefia.node.conditions.member_faults import MemberFaults
from nefia.node.conditions.recorder import ConditionRecorder
from nefia.node.conditions.reports import ConditionReports
from nefia.node.conditions.sources import Conditions
from nefia.node.conditions.survey import Survey
from nefia.node.fence_proofs import FenceProofs
from nefia.node.history import EventRecorder
from nefia.node.housekeeping import Housekeeping
from nefia.node.leader_services import LeaderServices
from nefia.node.monitors.backups import Backups
from nefia.node.monitors.clock_skew import AgreedTime, ClockJudge, ClockSkewMonitor
from nefia.node.monitors.config_drift import DriftMonitor
from nefia.node.monitors.crash_loops import CrashLoops
from nefia.node.monitors.dangers import RepairNotice, dangers_of_members
from nefia.node.monitors.dead_tasks import DeadTasks
from nefia.node.monitors.held_up_hosts import held_up_hosts
from nefia.node.monitors.overdue_commands import overdue_commands
from nefia.node.monitors.scheduled_jobs import ScheduledJobs
from nefia.node.monitors.stalled_disks import report_stalls, stalled_disks_warning
from nefia.node.monitors.standbys import StandbyMonitor
from nefia.node.monitors.state_digest import DigestChecker
from nefia.node.monitors.state_limit import StateLimiter
from nefia.node.monitors.takeover import Takeover
from nefia.node.monitors.unserved_queues import unserved_queues
from nefia.node.outages.failovers import FailoverRecorder
from nefia.node.outages.resignations import Resignations
from nefia.node.placement.detours import Detours
from nefia.node.placement.findings import Findings
from nefia.node.placement.leader_placement import LeaderPlacement
from nefia.node.placement.leadership_transfer import LeadershipTransfer
from nefia.node.placement.member_health import HealthReport, MemberHealth
from nefia.node.placement.reach import ReachSurvey
from nefia.node.placement.records import PlacementRecords
from nefia.node.placement.requests import PlacementRequests
from nefia.node.replication.applier import Applier
from nefia.node.replication.forwarding import RELAY_SECONDS, Forwarder
from nefia.node.replication.log_repair import LogRepair
from nefia.node.replication.replica import Replica
from nefia.node.replication.state_rebuild import StateRebuilder
from nefia.node.replication.tail_check import TailCheck
from nefia.node.returning_members import ReturningMembers
from nefia.node.schedules import Scheduler
from nefia.node.settings import Settings
from nefia.node.snapshot.installer import Installer
from nefia.node.snapshot.repair import SnapshotRepair
from nefia.node.snapshot.sender import SnapshotSender
from nefia.node.snapshot.snapshotter import Snapshotter
from nefia.node.switchover_lock import SwitchoverLock
from nefia.node.watchers import Watchers
from nefia.raft.configuration import Configuration
from nefia.raft.core import Raft
from nefia.raft.effects import ConfigurationChanged, Notice, Superseded
from nefia.raft.leader_preference import Eligibility
from nefia.raft.messages import Message
from nefia.raft.timing import Options
from nefia.raft.validation import ProtocolViolation
from nefia.state.application import Host
from nefia.state.cluster.clock import ClusterClock
from nefia.state.cluster.events import detail_decoder
from nefia.state.codec import Malformed
from nefia.state.machine import Machine
from nefia.storage.interface import LogStore
from nefia.storage.startup import restore

ChangeCheck = Callable[
    [Sequence[ServiceConfig], Sequence[ServiceConfig], dict[str, bytes]], Awaitable[None]
]
"""Gets the running services, the new ones, and the tunnels' files that a push would write, by the
tunnels' names. Its error's message says how to go on."""

_log = structlog.get_logger("nefia.node")


async def open_node(
    *,
    settings: Settings,
    store: LogStore,
    clock: NodeClock,
    network: Network,
    random: Random,
    answer: Callable[[bytes], Awaitable[bytes]],
    host: Host | None = None,
) -> Node:
    """Load the node from `store`. `host` builds the state machine of an embedding program.

    Raises DiskFailed, DataDamaged, NewerFormat, OtherMachine and MachineFailed.
    """
    hard_state, log, machine = await restore(store, random, settings.features, host)
    identity = store.identity
    if log.last_index and not identity.cluster_id:
        await assign_cluster_id(store)  # The bootstrap was interrupted before its last step.
    raft = Raft(
        node_id=identity.node_id,
        instance=identity.instance_id,
        options=settings.options,
        random=random,
        now=clock.now(),
        hard_state=hard_state,
        log=log,
        applied_index=machine.applied_index,
        lacks_snapshot=machine.applied_index < log.base_index,
    )
    return Node(
        settings=settings,
        store=store,
        raft=raft,
        machine=machine,
        clock=clock,
        network=network,
        random=random,
        answer=answer,
    )


class Node:
    """One running node. `open_node` creates it, and all calls must come from the loop of `run`.

    Callers use its queries, such as `leader_id` and `machine`, and its public parts: `replica` for
    changes and linearizable reads, `membership`, `placement`, `history`, `calls` and so on.

    The parts get their dependencies as constructor arguments, in the `_wire_...` methods. Where two
    parts need each other, the earlier one is given a function that looks up the later one. The
    layers above set `services` and `annotate` before `run`, and add their sources to `conditions`.
    """

    def __init__(
        self,
        *,
        settings: Settings,
        store: LogStore,
        raft: Raft,
        machine: Machine,
        clock: NodeClock,
        network: Network,
        random: Random,
        answer: Callable[[bytes], Awaitable[bytes]],
    ) -> None:
        self.services = LeaderServices()
        """The services that run while this node leads. By default there are none."""
        self.leader_tasks: list[Callable[[], Awaitable[None]]] = []
        """What features run in each leadership scope. An exception in one ends the daemon."""
        self.change_checks: list[ChangeCheck] = []
        """What features ask before a push or a reload replaces the services."""
        self.alert_channels: Callable[[], Awaitable[int]] = _no_alert_channels
        """Returns how many channels hear of this node's alerts."""
        self.annotate: Callable[[Status], None] = lambda status: None
        """Adds the daemon's own fields to a status."""
        self.conditions = Conditions(clock, self._facts)
        """Everything that is wrong on this node."""
        self.resolver = Resolver(clock)
        """Resolves the members' names. A daemon replaces it with the one that its network uses."""
        self._settings = settings
        self._store = store
        self._raft = raft
        self._clock = clock
        self._build = build_id()
        self._incarnation = secrets.token_hex(8)
        self._untried: frozenset[str] = frozenset()
        """The members that have not been dialled since the start."""
        self.leaves_working_successor = False
        """`leave` has handed over to a node that keeps its majority when this daemon exits."""
        self._recorded_term = 0
        """The newest term whose election this node has recorded in the history."""
        self._revoked_key = ""
        """The key of this node that a member last refused as revoked."""
        self._offset_ms, self._offset_read_at = 0, -math.inf
        """The cached result of `wall_offset_ms`, and the pass in which it was read."""
        self._findings = Findings(raft, clock)
        self._wire_network(network, random, machine.machine_name)
        self._wire_replication(machine, answer)
        self._wire_snapshots()
        self._wire_cluster()
        self._wire_placement()
        self._wire_monitors()

    def _wire_network(self, network: Network, random: Random, machine_name: str) -> None:
        # This monitor comes first, because its digest is part of the identity in each handshake.
        settings = self._settings
        self.drift_monitor = DriftMonitor(
            self._clock,
            settings.config_digests,
            machine_name,
            settings.digest_key,
            settings.applied_files,
        )
        self._mesh: Mesh = Mesh(
            clock=self._clock,
            network=network,
            local=self._identity,
            events=self,
            max_pool=self._settings.max_pool,
            transport_timeout_seconds=self._settings.transport_timeout,
            random=random,
            trust=self._trust,
        )
        self.public_addresses = self._mesh.public_addresses
        self.udp_port = DatagramPort(self._clock, self._on_datagram, self.public_addresses.allows)
        """The daemon lets it listen beside `run`."""
        self.calls = self._mesh.calls
        """Serves and makes the calls between members."""
        self._addresses = AddressBook(
            self._raft.node_id, self._mesh.set_peers, self._settings.peers
        )

    def _wire_replication(
        self, machine: Machine, answer: Callable[[bytes], Awaitable[bytes]]
    ) -> None:
        settings, store, clock, mesh = self._settings, self._store, self._clock, self._mesh
        self._installer = Installer(
            self._raft,
            store,
            clock,
            settings.snapshots.retain,
            machine.host,
            on_ready_for_repair=lambda place: self._snapshot_repair.on_snapshot_ready(place),
        )
        self.replica = replica = Replica(
            raft=self._raft,
            store=store,
            clock=clock,
            cluster_clock=ClusterClock(clock.now(), machine.time_ms),
            applier=Applier(machine, settings.features),
            installer=self._installer,
            apply_timeout=settings.apply_timeout,
            send=mesh.send,
            send_snapshot=lambda order: self._snapshot_sender.send(order),
            lead=self._lead,
            on_lease_renewed=lambda lease_end: self.services.renewed(lease_end),
            on_configuration=self._on_configuration,
            why_stuck=self._findings.why_stuck,
        )
        self.forwarder = Forwarder(replica, clock, self.calls, answer)
        self.watchers = Watchers(replica)
        self.waiters = Waiters(replica, clock)
        self.history = EventRecorder(replica, clock, _utc_ms)
        self._housekeeping = Housekeeping(replica, clock, settings.retention)
        self._log_repair = LogRepair(replica, store, clock, mesh.calls, mesh.status)
        self._tail_check = TailCheck(replica, store, clock, mesh)
        replica.notice_observers.append(self._on_notice)

    def _wire_snapshots(self) -> None:
        settings, store, clock, replica = self._settings, self._store, self._clock, self.replica
        self.snapshotter = Snapshotter(
            replica, store.snapshots, clock, settings.snapshots, lambda: self.cluster_id
        )
        self._snapshot_sender: SnapshotSender = SnapshotSender(
            self.snapshotter, self._mesh.send_snapshot, settings.transport_timeout
        )
        self._snapshot_repair: SnapshotRepair = SnapshotRepair(
            replica,
            store,
            clock,
            self._mesh,
            self._installer,
            self._snapshot_sender,
            unfilled_index=lambda: self._log_repair.unfilled_index,
        )
        self._state_rebuilder = StateRebuilder(replica, store, self.snapshotter)

    def _wire_cluster(self) -> None:
        settings, clock, mesh, replica = self._settings, self._clock, self._mesh, self.replica
        prober = PeerProber(settings.peers, self._identity, mesh.look, settings.former_members)
        self.prober = prober
        self.bootstrapper = Bootstrapper(replica, self._store, clock, settings, prober, _utc_ms)
        self.duplicates = DuplicateClusterResolver(replica, clock, prober, lambda: self.services)
        self._split_brain = SplitBrainDetector(self._raft, clock, prober)
        self._switchover_lock = SwitchoverLock()
        self.membership = Membership(
            replica=replica,
            clock=clock,
            cluster_id=lambda: self.cluster_id,
            probe=mesh.probe,
            met=mesh.met,
            shown_by=mesh.shown_by,
            utc_ms=_utc_ms,
            services=lambda: self.services,
            switchover_lock=self._switchover_lock,
        )
        self.invitations = InvitationRecorder(self.history, mesh.calls)
        self._reconciler = MemberReconciler(
            replica=replica,
            clock=clock,
            met=mesh.met,
            shown_by=mesh.shown_by,
            services=lambda: self.services,
            switchover_lock=self._switchover_lock,
            stalled=lambda: self.member_health.stalled,
            features=settings.features,
            dead_after_seconds=settings.dead_peer_cleanup,
        )
        self._address_recorder = AddressRecorder(
            replica, clock, mesh, settings, self._reconciler.record_address
        )

    def _wire_placement(self) -> None:
        clock, mesh, replica = self._clock, self._mesh, self.replica
        findings = self._findings
        own = HealthReport(priority=self._settings.priority, may_lead=self.may_lead)
        self.member_health = MemberHealth(
            replica,
            findings,
            clock,
            mesh.calls,
            mesh.met,
            own,
            on_change=self._on_eligibility,
            drift_of=self.drift_monitor.drift_of,
        )
        self.drift_monitor.attach(self.member_health, mesh.met, self.forwarder, mesh.calls)
        detail_decoder()  # Otherwise a new leader would build it while its services wait to start.
        self.failovers = FailoverRecorder(
            self.history, self.member_health, lambda: self.services, self.calls, mesh.queue_seconds
        )
        self._survey = ReachSurvey(findings, self.member_health, self._store, mesh, clock)
        self._resignations = Resignations(self.history, self.calls, findings.why_no_commit)
        records = PlacementRecords(replica, self.member_health, clock, lambda: self.services)
        self._transfers = LeadershipTransfer(
            replica,
            clock,
            self.history,
            lambda: self.services,
            self._resignations.note,
            findings,
            self._switchover_lock,
            records.own_failure,
        )
        detours = Detours(self.member_health, clock, mesh.calls, self.options)
        self.placement = LeaderPlacement(self._transfers, records, self._survey, detours)
        self.placement_requests = PlacementRequests(
            self.placement, self._transfers, self.drift_monitor.other_scripts_on
        )
        self.fence_proofs = FenceProofs(replica, clock, self.udp_port)
        self.returning_members = ReturningMembers(self._raft)

    def _wire_monitors(self) -> None:
        settings, history, health = self._settings, self.history, self.member_health
        self._clock_skew = ClockSkewMonitor()
        self.clock_judge = ClockJudge(self._clock_skew, self._raft, health)
        self._digest_checker = DigestChecker(history, self._store.snapshots, self.calls)
        self.limiter = StateLimiter(history, health, settings.state_limit, settings.memory)
        self._standbys = StandbyMonitor(
            self._raft, health, self._clock, is_clustered=bool(settings.address)
        )
        self._repair_notice = RepairNotice(self._raft, self._clock)
        self._condition_reports = ConditionReports(
            self.conditions, self.replica, self._clock, self.calls, health, self.limiter
        )
        self._condition_recorder: ConditionRecorder | None = None
        self.conditions.add_source(self._own_conditions)
        self.conditions.add_source(DeadTasks(self.replica, self._clock).notices)
        self.conditions.add_source(partial(held_up_hosts, self.replica))
        self.conditions.add_source(partial(overdue_commands, self.replica, self._clock))
        self.conditions.add_source(partial(unserved_queues, self.replica, self._clock))
        self.conditions.add_source(ScheduledJobs(self.replica, self._clock).notices)
        self.agreed_time = AgreedTime(self._raft, health, self._clock, _utc_ms)
        self.scheduler = Scheduler(
            self.replica, self._clock, self.agreed_time.now, lambda: self.services
        )
        self.conditions.add_source(self.scheduler.notices)
        crash_loops = CrashLoops(self.replica, self._clock, lambda: self.placement.records.existing)
        self.conditions.add_source(crash_loops.notices)
        self.backups = Backups(self.replica, self._clock, _utc_ms)
        self.conditions.add_source(self.backups.notices)

    # Tasks.

    async def run(self, listeners: Sequence[trio.abc.Listener[trio.abc.Stream]]) -> None:
        """Run until cancelled.

        Raises DiskFailed or DataDamaged if the node has to be reopened, and NewerFormat if the log
        reaches an entry that this version does not support.
        """
        async with trio.open_nursery() as nursery:
            await nursery.start(self._mesh.run, listeners)
            self._untried = self._raft.log.configuration.ids - {self._raft.node_id}
            nursery.start_soon(self.replica.run)
            nursery.start_soon(self.forwarder.run)
            nursery.start_soon(self.waiters.run)
            nursery.start_soon(self.watchers.run)
            nursery.start_soon(self.snapshotter.run)
            nursery.start_soon(self._log_repair.run)
            nursery.start_soon(self._tail_check.run)
            nursery.start_soon(self._snapshot_repair.run)
            nursery.start_soon(self._digest_checker.run)
            nursery.start_soon(self.drift_monitor.run)
            nursery.start_soon(self.member_health.run)
            nursery.start_soon(self._survey.run)
            nursery.start_soon(self.placement.watch)
            nursery.start_soon(self.failovers.run)
            nursery.start_soon(self._condition_reports.run)
            nursery.start_soon(self._standbys.run)
            nursery.start_soon(report_stalls, self._raft, self.member_health, self._clock)
            nursery.start_soon(self._state_rebuilder.run)
            nursery.start_soon(self.bootstrapper.discover)
            nursery.start_soon(self._address_recorder.run)
            if self._store.identity.lineage:
                nursery.start_soon(self._split_brain.run)

    async def _lead(self, term: int) -> None:
        """Run the leader's tasks. This is the leadership scope, which the lease's end cancels."""
        set_caller("")  # Do not inherit the caller of the request that started this task.
        _log.info("leadership_begins", term=term)
        self.replica.lease_monitor.leadership_begins(self._clock.now(), term)
        self.services.leadership_begins()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._housekeeping.advance_time)
                nursery.start_soon(self._housekeeping.set_retention)
                nursery.start_soon(self.limiter.lead)
                nursery.start_soon(self._reconciler.run)
                nursery.start_soon(self._write_history, term, nursery)
                nursery.start_soon(self.history.record_repairs)
                nursery.start_soon(self.duplicates.serve, term)
                nursery.start_soon(self.duplicates.run)
                nursery.start_soon(self.placement.run)
                if self.may_lead:  # A witness knows no schedules, and would end them all.
                    nursery.start_soon(self.scheduler.lead)
                for task in self.leader_tasks:
                    nursery.start_soon(task)
        finally:
            _log.info("leadership_ends", term=term)

    async def _write_history(self, term: int, nursery: trio.Nursery) -> None:
        is_resumed = self._raft.leader is not None and self._raft.leader.lapse is not None
        if term != self._recorded_term:
            if not (is_resumed and await self.history.has_election(term)):
                await self.history.record_election()
            self._recorded_term = term
            if resigned := await self._resignations.record(term):
                nursery.start_soon(self.placement.records.note_resignation, *resigned)
        if is_resumed and (cause := self._raft.campaign_cause):
            nursery.start_soon(self.history.record_with_retry, Resumed(cause))
        nursery.start_soon(self.failovers.record, term)
        members = MemberFaults(self._raft, self.member_health, self._clock, self._facts)
        reports = self._condition_reports
        recorder = ConditionRecorder(self.history, self.member_health, reports, members)
        self._condition_recorder = recorder
        try:
            await recorder.run()
        finally:
            self._condition_recorder = None

    async def leave(self) -> None:
        """Shut down gracefully: stop the services, transfer leadership and tell the peers.

        Cancel `run` afterwards.
        """
        self.duplicates.leaving = True
        if self.leads and len(self._raft.log.configuration.voters) > 1:
            try:
                await self._transfers.leave()
            except NefiaError as error:
                _log.warning("hand_over_failed", reason=error.message)
            else:
                self.leaves_working_successor = self.takeover.is_majority_without(self.node_id)
        if self.leads:
            await self.services.stand_down(str(DaemonStopping()))
        await self._mesh.goodbye()

    async def renew_connections(self) -> None:
        """Reconnect to all peers with the current certificates (`Mesh.renew`)."""
        await self._mesh.renew()

    def report_lateness(self, late_ms: int) -> None:
        """Take a result of the daemon's `StarvationMonitor`."""
        self._survey.report_lateness(late_ms)

    # Queries.

    @property
    def node_id(self) -> str:
        return self._raft.node_id

    @property
    def leader_id(self) -> str | None:
        return self._raft.leader_id

    @property
    def configuration(self) -> Configuration:
        """The newest members in the log, which may not be committed yet."""
        return self._raft.log.configuration

    @property
    def options(self) -> Options:
        return self._raft.options

    @property
    def machine(self) -> Machine:
        """This node's copy of the state. A snapshot may replace it at any checkpoint."""
        return self.replica.applier.machine

    @property
    def cluster_id(self) -> str:
        return self._store.identity.cluster_id

    @property
    def may_lead(self) -> bool:
        return self._settings.options.may_lead

    @property
    def leads(self) -> bool:
        return self._raft.leader is not None

    def wall_offset_ms(self) -> int:
        """Return the offset from cluster time to UTC, by this node's wall clock.

        It is read once in each pass of the replica, so all answers of a pass show the same
        instants.
        """
        if self._offset_read_at != self._raft.now:
            self._offset_read_at = self._raft.now
            self._offset_ms = _utc_ms() - self.replica.cluster_ms(self._clock.now())
        return self._offset_ms

    def status(self) -> Status:
        """Return the object of `nefia cluster status -o json`."""
        shown, applier = self._facts(), self.replica.applier
        shown.show(self.conditions.current(shown))
        shown.digest = "" if applier.failure else applier.machine.digest()
        shown.service_tolerance = self.takeover.tolerance()
        shown.locked_out = self.is_locked_out
        shown.hint = self.bootstrapper.hint if self.bootstrapper.is_waiting else ""
        room, garbage = self._store.space, self._mesh.garbage
        shown.disk = Disk(room.free_bytes, room.size_bytes)
        shown.state_size = self.limiter.status()
        shown.failed_index = applier.machine.failed_index
        shown.garbage = Garbage(garbage.connections, garbage.last)
        shown.last_failover = self.failovers.last()
        shown.last_backup = self.backups.last()
        self.placement.annotate(shown)
        self.annotate(shown)
        return shown

    def survey_conditions(self) -> Survey:
        """Return what holds on all members now. Only a leader knows that."""
        recorder = self._condition_recorder
        return recorder.survey() if recorder and self.leads else Survey()

    @property
    def takeover(self) -> Takeover:
        return self._standbys.takeover

    def _facts(self) -> Status:
        """Return the part of the status from which the faults follow."""
        health = self.member_health
        facts = report.status(
            self._raft,
            now=self._clock.now(),
            cluster_id=self.cluster_id,
            lineage=self._store.identity.lineage,
            reachable=self._reachable(),
            stalled=health.stalled,
            not_storing=health.not_storing,
            peers=self._mesh.status(),
        )
        facts.evidence.starved = tuple(sorted(self._findings.starved))
        facts.services = self.services.status()
        missing = health.missing_services(health.own)
        facts.services_left_out = sorted({*missing} - health.placement.stopped)
        self._snapshot_repair.annotate(facts)
        return facts

    def _own_conditions(self) -> Iterator[Remark | None]:
        """Yield the warnings and notices of this node's parts. Most are None."""
        now, room, lease = self._clock.now(), self._store.space, self.replica.lease_monitor
        starved = self._findings.starved
        yield from (CpuStarved(*each) for each in sorted(self._findings.late_ms.items()))
        yield stalled_disks_warning(self._raft, self.member_health.stalled - starved)
        yield from self._standbys.remarks()
        yield from self.clock_judge.remarks()
        if self.node_id not in starved:  # Otherwise it is this node that reads the answers late.
            yield report.slow_voters_warning(self._raft)
        yield from self._findings.warnings(self.member_health.stalled)
        yield lease.warning(now)
        yield lease.interruptions_warning(now)
        yield self.drift_monitor.warning
        yield self.drift_monitor.pin_warning
        yield self.duplicates.warning
        yield self._split_brain.warning
        yield from self._mesh.clone_warnings()
        yield LowDisk(room.free_bytes, room.size_bytes, room.path) if room.is_low else None
        yield from self.limiter.warnings()
        yield self.fence_proofs.warning
        yield self._digest_checker.warning
        yield from self._store.losses
        yield from dangers_of_members(self.member_health)
        yield self._repair_notice.current()
        yield lease.notice(now, self._mesh.datagram_answered_at)
        yield from report.lowered_priorities(self._raft, self._reachable())
        yield from self.placement.remarks()

    def _reachable(self) -> frozenset[str]:
        if self.leads:
            return followers.counting(self._raft, self._clock.now())
        return self._connected()

    async def list_members(self) -> Members:
        """Return the leader's view of the members, or this node's if the leader does not answer."""
        self.replica.require_member()
        note = None
        if not self.leads:
            try:
                return await self._leaders_members()
            except NefiaError as error:
                note = f"this is {self._raft.node_id}'s own view: {error.message}"
        now, drift = self._clock.now(), self.drift_monitor.warning
        shown = report.members(
            self._raft,
            now=now,
            reachable=followers.answering(self._raft, now) if self.leads else self._connected(),
            stalled=self.member_health.stalled,
            starved=self._findings.starved,
            estimate_ms=self._reconciler.estimate_ms,
        )
        for member in shown:
            if program := self._identity() if member.local else self._mesh.met(member.id):
                member.version = program.version
                member.build = program.build
            if member.local and (edits := self.drift_monitor.leaders_drift):
                member.config_drift = edits
        return Members(
            members=shown,
            source=self._raft.node_id,
            note=note,
            warning=str(drift) if drift else None,
            services=self.services.status(),
        )

    async def _leaders_members(self) -> Members:
        relayed = await self.forwarder.ask_leader(GetMembers(), RELAY_SECONDS)
        for member in relayed.members:
            member.local = member.id == self._raft.node_id
        return relayed

    def _connected(self) -> frozenset[str]:
        """Return the connected peers, and this node unless it has amnesia."""
        connected = {peer for peer, link in self._mesh.status().items() if link.lanes_up}
        myself = set() if self._raft.repair.has_amnesia else {self._raft.node_id}
        return frozenset(connected | myself)

    def certificate_of(self, node_id: str) -> PeerCertificate | None:
        """Return the certificate that a connected member has presented (`Mesh.shown_by`)."""
        return self._mesh.shown_by(node_id)

    # What the mesh reads from this node.

    def _identity(self) -> LocalIdentity:
        identity = self._store.identity
        return LocalIdentity(
            node_id=identity.node_id,
            instance_id=identity.instance_id,
            cluster_id=identity.cluster_id,
            incarnation=self._incarnation,
            address=self._settings.address,
            settings=self.drift_monitor.digest,
            lineage=identity.lineage,
            features=self._settings.features,
            may_lead=self.may_lead,
            utc_ms=_utc_ms(),
            version=nefia.__version__,
            build=self._build,
        )

    async def check_change(
        self,
        running: Sequence[ServiceConfig],
        new: Sequence[ServiceConfig],
        arriving: dict[str, bytes],
    ) -> None:
        """Raise NefiaError if the new services would lift a restriction in the replicated state."""
        for check in self.change_checks:
            await check(running, new, arriving)

    def _trust(self) -> Trust:
        """Use the committed configuration: a change that may be rolled back revokes nothing."""
        _, configuration = self._raft.log.configuration_at(self._raft.commit_index)
        names_only = configuration.names_only and self._settings.require_names
        return Trust(configuration.revoked_keys, names_only, configuration.revoked_names)

    @property
    def is_locked_out(self) -> bool:
        """True if a member has refused this node's current key as revoked."""
        own = self._mesh.shown_by(self._raft.node_id)
        return own is not None and own.key == self._revoked_key

    @property
    def term(self) -> int:
        return self._raft.term

    def view(self) -> ClusterView:
        raft = self._raft
        leader = raft.log.configuration.get(raft.leader_id or "")
        return ClusterView(
            state=raft.state_name,
            term=raft.term,
            leader_id=raft.leader_id,
            leader_addr=leader.address if leader else None,
            members=raft.log.configuration.members,
            last_index=raft.log.last_index,
            gives_way=self.duplicates.gives_way,
            asks_nobody=not self.prober.others,
        )

    # The rest of `MeshEvents`.

    async def receive(self, messages: Sequence[Message]) -> None:
        try:
            self.replica.receive(messages)
        except ProtocolViolation as violation:
            raise Malformed(str(violation)) from violation

    async def accept_snapshot(self, peer: str, offer: bytes) -> SnapshotSink:
        return await self._installer.accept_snapshot(peer, offer)

    async def adopt(self, cluster_id: str, lineage: str) -> None:
        await self.bootstrapper.adopt(cluster_id, lineage)

    def on_note(self, peer: str, note: bytes) -> None:
        self._survey.receive(peer, note)

    def on_connect_failed(self) -> None:
        self._survey.on_connect_failed()

    def on_other_cluster(self, peer: str, address: str) -> None:
        self.prober.meet(peer, address)

    def on_member_heard(self, peer: str, term: int) -> None:
        self.replica.learn_term(peer, term)
        self.returning_members.heard(peer, term)

    def on_stranger(self, peer: str, address: str) -> None:
        self._addresses.add_guest(peer, address)

    def on_peer_connected(self, peer: str, welcome: Welcome, round_trip_seconds: float) -> None:
        self.replica.post(lambda now: self._raft.connected(now, peer))
        self.replica.post(self._reconciler.record_met)
        self.member_health.peer_connected(peer)
        self._condition_reports.peer_connected(peer)
        self.on_peer_refreshed(welcome, round_trip_seconds)

    def on_peer_refreshed(self, welcome: Welcome, round_trip_seconds: float) -> None:
        self._clock_skew.check(welcome, utc_ms=_utc_ms(), round_trip_seconds=round_trip_seconds)
        self.clock_judge.report()
        self.agreed_time.note(welcome)

    def on_first_attempt(self, peer: str) -> None:
        if self._mesh.met(peer) is None:
            self._addresses.drop_guest(peer)
        if peer in self._untried:
            self._untried -= {peer}
            if not self._untried:
                self.replica.post(self._raft.peers_tried)

    def on_lane_down(self, peer: str) -> None:
        self.replica.post(lambda now: self._raft.unreachable(now, peer))
        self.member_health.notify()
        self._addresses.drop_guest(peer)

    def on_lane_replaced(self, peer: str) -> None:
        self.replica.post(lambda now: self._raft.connected(now, peer))

    def on_key_revoked(self, index: int, term: int) -> None:
        own = self._mesh.shown_by(self._raft.node_id)
        self._revoked_key = own.key if own else ""
        self.replica.post(lambda now: self._raft.learn_removed(now, index, term))

    def on_peer_lost(self, peer: str) -> None:
        self.replica.post(lambda now: self._raft.peer_lost(now, peer))

    def report(self, level: Level, event: str, **details: object) -> None:
        (_log.warning if level == "warning" else _log.info)(event, **details)

    # Events of the parts.

    async def _on_datagram(self, data: bytes) -> bool:
        if await self._mesh.receive_datagram(data):
            return True
        self.fence_proofs.on_datagram(data)
        return False

    def _on_configuration(self, configuration: Configuration) -> None:
        self._addresses.follow(configuration)
        self._untried &= configuration.ids

    def _on_eligibility(self, node_id: str, eligibility: Eligibility) -> None:
        fitness = msgspec.structs.asdict(report.fitness_of(eligibility))
        self.watchers.publish("membership", FitnessEvent(id=node_id, **fitness))

    def _on_notice(self, notice: Notice) -> None:
        if isinstance(notice, ConfigurationChanged) and notice.committed:
            self._mesh.apply_trust()
        elif isinstance(notice, Superseded):
            self.services.superseded(notice.node_id, notice.term)
            self._mesh.ping()  # The successor takes its clients back when it hears this node.


def _utc_ms() -> int:
    """Read the wall clock."""
    return time.time_ns() // 1_000_000


async def _no_alert_channels() -> int:
    return 0
