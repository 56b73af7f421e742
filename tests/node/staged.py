"""One node's real placement code, in a cluster whose state the test sets by hand.

A simulated cluster shows that the parts work together, but can hardly be steered to the edge of one
condition. Here Raft, the network and the services are plain records. The node is `a`. At first it
leads term 7 with the default timeouts, its log ends at 100, and all members are healthy.
"""

from __future__ import annotations

import math
from collections import defaultdict
from types import SimpleNamespace

import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import NotLeader, OutcomeUnknown
from nefia.node.leader_services import LeaderServices
from nefia.node.monitors.lease_monitor import LeaseMonitor
from nefia.node.placement.findings import Findings
from nefia.node.placement.member_health import REPORTS, HealthReport, MemberHealth
from nefia.node.placement.reach import ReachSurvey
from nefia.node.placement.records import PlacementRecords
from nefia.node.placement.results import Results
from nefia.node.placement.survey_messages import NOTES, Reach
from nefia.raft.configuration import Configuration, Member
from nefia.raft.progress import Progress
from nefia.raft.timing import Options
from nefia.state.cluster.placement import FAULTS, Attempts, Faults, text_of
from nefia.state.cluster.service_lease import ServiceLease
from nefia.state.codec import FEATURES
from nefia.state.commands import AcquireTenure, PledgeTenure, ReleaseTenure, Remember
from nefia.state.records import Counters

TERM = 7
LOG_END = 100
START_MS = 10_000_000
"""The cluster time at which each test begins."""
MOMENT = 1 / 1024
"""A short time that adds up without rounding."""


def configuration_of(voters, learners=""):
    return Configuration([Member(name, name, name in voters) for name in voters + learners])


async def seconds_taken(awaitable):
    began_at = trio.current_time()
    await awaitable
    return trio.current_time() - began_at


class Signal:
    """An event that can be set again and again."""

    def __init__(self):
        self._event = trio.Event()

    def set(self):
        self._event.set()
        self._event = trio.Event()

    async def wait(self):
        await self._event.wait()


class StagedLeader:
    """Its followers have the whole log, and keep answering until a test sets `heard_at`."""

    def __init__(self, followers):
        self.progress = {
            name: Progress(LOG_END + 1, LOG_END, heard_at=math.inf, replied_at=math.inf)
            for name in followers
        }
        self.began_at = self.predecessors_end_at = trio.current_time()
        self.term_start = LOG_END
        self.lapse = None
        self.head_start = 0.0
        self.changing = self.transferring = self.transfer_sent = False
        self.repairs = SimpleNamespace(counts=lambda name: True)

    @property
    def stalled_voters(self):
        return frozenset(name for name, it in self.progress.items() if it.is_stalled)


class StagedRaft:
    def __init__(self, configuration, options):
        self.node_id = self.leader_id = "a"
        self.term = TERM
        self.options = options
        self.log = SimpleNamespace(configuration=configuration, last_index=LOG_END, last_term=TERM)
        self.commit_index = LOG_END
        self.durability = SimpleNamespace(durable_index=LOG_END, last_write_seconds=0.0)
        self.writing_since = math.inf
        self.leader = StagedLeader(sorted(configuration.ids - {"a"}))
        self.lapse = self.campaign_cause = None
        self.eligibility = {}
        self.halted = False
        self.repair = SimpleNamespace(has_amnesia=False)
        self.may_resume = True

    @property
    def disk_is_stalled(self):
        return trio.current_time() - self.writing_since >= self.options.heartbeat_timeout

    def forbid_resumption(self):
        self.may_resume = False


class StagedReplica:
    """Commits a command after `commit_seconds`, unless `setbacks` has an error or a refusal."""

    def __init__(self, raft):
        self.raft = raft
        self.service_lease = ServiceLease(Counters(0, 0, 0, 0, 0, 0), ())
        self.applier = SimpleNamespace(machine=SimpleNamespace(service_lease=self.service_lease))
        self.lease_monitor = LeaseMonitor(raft.options.leader_lease)
        self.feature_level = FEATURES
        self.observers = []
        self.noticed = Signal()
        self.commit_seconds = 0.0
        self.setbacks = []
        self.committed = []
        self.resignations = []
        self.holds = []

    def cluster_ms(self, now):
        return START_MS + round(now * 1000)

    def apply(self, command):
        lease = self.service_lease
        appliers = {
            Remember: lease.remember,
            AcquireTenure: lease.acquire,
            PledgeTenure: lease.acquire,
            ReleaseTenure: lease.release,
        }
        if applier := appliers.get(type(command)):
            applier(command, self.cluster_ms(trio.current_time()))

    async def change(self, command):
        await trio.sleep(self.commit_seconds)
        if self.setbacks:
            if isinstance(setback := self.setbacks.pop(0), Exception):
                raise setback
            return setback
        self.committed.append(command)
        return self.apply(command)

    async def read(self):
        self.require_leader()
        return self.applier.machine

    async def inherited_state(self):
        return self.applier.machine

    async def ask(self, action):
        return action(trio.current_time())

    async def until(self, done, seconds):
        with trio.move_on_after(max(seconds, 0)):
            while not done():
                await self.noticed.wait()
        return done()

    def require_leader(self):
        if self.raft.leader is None:
            raise NotLeader("another node leads")

    def resign(self, cause, *successor_and_seconds):
        self.resignations.append((cause, *successor_and_seconds))

    def hold_proposals(self, seconds):
        self.holds.append(seconds)

    def why_stuck(self):
        return None


class StagedCalls:
    """`handlers` answers the requests of other members, and `members` the node's own."""

    def __init__(self, levels):
        self.handlers = {}
        self.members = None
        self.asked = []
        self._levels = levels

    def serve(self, call, handler):
        self.handlers[call] = handler

    def knows(self, peer, call):
        return self._levels[peer] >= call.level

    async def ask(self, peer, call, request, seconds):
        assert call in self.handlers
        self.asked.append((peer, request))
        with trio.move_on_after(seconds):
            return await self.members(peer, request)
        raise OutcomeUnknown(f"{peer} has not answered")


class StagedMesh:
    """`levels` has the feature level of each connected member."""

    def __init__(self, peers):
        self.levels = dict.fromkeys(peers, FEATURES)
        self.calls = StagedCalls(self.levels)
        self.last_heard = defaultdict(lambda: math.inf)
        self.notes = []
        self.on_note = lambda peer, note: None

    def met(self, peer):
        return SimpleNamespace(features=self.levels[peer]) if peer in self.levels else None

    def shared_level(self, peer):
        return self.levels.get(peer, 0)

    def heard_at(self, peer):
        return self.last_heard[peer]

    def poll(self):
        return {peer: self.last_heard[peer] for peer in self.levels}

    def send_note(self, peer, data):
        self.notes.append((peer, NOTES.decode(data)))
        self.on_note(*self.notes[-1])


class StagedServices(LeaderServices):
    """Services that run well. A planned stop takes `stop_seconds`."""

    is_serving = has_tenure = has_no_failure = True
    is_held = False

    def __init__(self):
        self.has_run_for = {}
        self.stop_seconds = 0.0
        self.stops = []

    def running_seconds(self, name):
        return self.has_run_for.get(name, 0.0)

    async def stand_down(self, reason):
        self.stops.append(reason)
        await trio.sleep(self.stop_seconds)
        self.is_serving = False
        return True


class StagedNode:
    """The node `a`. Each letter of `voters` and `learners` names a member."""

    def __init__(self, voters="abc", learners="", **timeouts):
        peers = sorted({*voters, *learners} - {"a"})
        self.clock = TrioNodeClock()
        self.raft = StagedRaft(configuration_of(voters, learners), Options(**timeouts))
        self.leader = self.raft.leader
        self.progress = self.leader.progress
        self.replica = StagedReplica(self.raft)
        self.mesh = StagedMesh(peers)
        self.services = StagedServices()
        self.sync_seconds = 0.0
        self.eligibility_changes = []
        self.findings = Findings(self.raft, self.clock)
        self.health = MemberHealth(
            self.replica,
            self.findings,
            self.clock,
            self.mesh.calls,
            self.mesh.met,
            HealthReport(),
            lambda *change: self.eligibility_changes.append(change),
        )
        disk = SimpleNamespace(test_write=self._sync)
        self.survey = ReachSurvey(self.findings, self.health, disk, self.mesh, self.clock)
        self.records = PlacementRecords(
            self.replica, self.health, self.clock, lambda: self.services
        )
        self.results = Results(self.records, self.findings, self.survey.hears, self.clock)
        for peer in peers:
            self.report(peer)
        self.health.reload_state()

    async def _sync(self):
        await trio.sleep(self.sync_seconds)

    @property
    def now_ms(self):
        return self.replica.cluster_ms(trio.current_time())

    @property
    def placement(self):
        return self.health.placement

    def report(self, names, **changes):
        """Let these members change their health reports."""
        for name in names:
            if name == "a":
                self.health.update(**changes)
            else:
                report = evolve(self.health.report_of(name) or HealthReport(), **changes)
                self.mesh.calls.handlers[REPORTS[HealthReport]](name, report)

    def surveyed(self, names, **result):
        """Let these members finish a survey."""
        for name in names:
            if name == "a":
                self.findings.own = evolve(self.findings.own, **result)
            else:
                self.survey.receive(name, NOTES.encode(Reach(**result)))

    def remember(self, *commands):
        """Put these commands into the state, as if an earlier leader had committed them."""
        for command in commands:
            self.replica.apply(command)
        self.health.reload_state()

    def set_faults(self, name, faults: Faults):
        self.remember(Remember(FAULTS, name, text_of(faults)))

    def gave_up(self, names, service, *, has_run=False):
        digests = {name: self.health.report_of(name).settings for name in names}
        self.remember(Attempts(digests, has_run=has_run).stored_for(service))

    def run_everywhere(self, *services):
        """Configure these services on all members, and record them as the cluster's."""
        self.report(self.health.members, services=services)
        self.remember(*self.placement.recording(services))

    def silence(self, names):
        """Cut these members off, since long ago."""
        for name in names:
            self.progress[name].heard_at = self.mesh.last_heard[name] = -math.inf
            del self.mesh.levels[name]

    def follow(self, leader_id, term=TERM):
        self.raft.leader = None
        self.raft.leader_id = leader_id
        self.raft.term = term
        self.health.reload_state()
        self.replica.noticed.set()
