"""One node's real placement code, in a cluster whose state the test sets by hand.

A simulated cluster shows that the parts work together, but can hardly be steered to the edge of one
condition. Here Raft and the state machine are real, but nothing drives them, so their state is what
the test has set. Commits, the network and the services are fakes, which `test_staged` compares with
the real ones. The node is `a`. At first it leads term 7 with the default timeouts, its log ends at
100, and all members are healthy.
"""

import math
from collections import defaultdict
from random import Random
from types import SimpleNamespace

import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.net.handshake import Welcome
from nefia.node.leader_services import LeaderServices
from nefia.node.placement.findings import Findings
from nefia.node.placement.member_health import REPORT, HealthReport, MemberHealth
from nefia.node.placement.reach import ReachSurvey
from nefia.node.placement.records import PlacementRecords
from nefia.node.placement.results import Results
from nefia.node.placement.survey_messages import NOTES, Reach
from nefia.node.replication.applier import Applier
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import Configuration, Member
from nefia.raft.core import Raft
from nefia.raft.effects import Role
from nefia.raft.entries import HardState, SnapshotMeta
from nefia.raft.lapse import Lapse
from nefia.raft.leader import Leader, _Transfer
from nefia.raft.log import Log
from nefia.raft.progress import Progress
from nefia.raft.timing import Options
from nefia.state.cluster.clock import ClusterClock
from nefia.state.cluster.placement import STRIKES, Attempts, Strikes, text_of
from nefia.state.codec import FEATURES
from nefia.state.commands import Change, Remember, validate
from nefia.state.machine import Machine
from nefia.storage.interface import NO_MARK

TERM = 7
LOG_END = 100
START_MS = 10_000_000
"""The cluster time at which each test begins."""
MOMENT = 1 / 1024
"""A short time that adds up without rounding."""


def configuration_of(voters, learners=""):
    names = voters + learners
    return Configuration([Member(name, name, name in voters, features=FEATURES) for name in names])


async def seconds_taken(awaitable):
    began_at = trio.current_time()
    await awaitable
    return trio.current_time() - began_at


class StagedLeader(Leader):
    """Its followers have the whole log, and keep answering until a test sets `heard_at`.

    The setters create the state from which the real properties are derived.
    """

    def __init__(self, raft):
        super().__init__(raft)
        self.progress = {
            name: Progress(LOG_END + 1, LOG_END, heard_at=math.inf, replied_at=math.inf)
            for name in sorted(raft.log.configuration.ids - {"a"})
        }
        self.predecessors_end_at = raft.now
        self.term_start = LOG_END

    @Leader.changing.setter
    def changing(self, is_changing):
        self.raft.log.configuration_index = self.raft.commit_index + 1 if is_changing else 1

    @Leader.transferring.setter
    def transferring(self, is_transferring):
        self._transfer = _Transfer("b", math.inf) if is_transferring else None

    @Leader.transfer_sent.setter
    def transfer_sent(self, is_sent):
        self._transfer = _Transfer("b", math.inf, sent=True) if is_sent else None


class StagedRaft(Raft):
    """It gets no inputs, so it reads the time from the clock."""

    now = property(lambda self: trio.current_time(), lambda self, now: None)

    def __init__(self, configuration, options):
        super().__init__(
            node_id="a",
            options=options,
            random=Random(1),
            now=trio.current_time(),
            hard_state=HardState(term=TERM, vote="a"),
            log=Log(base=SnapshotMeta(LOG_END, TERM, configuration, 1)),
        )
        self.role = Role.LEADER
        self.leader_id = "a"
        self.leader = StagedLeader(self)

    @Raft.writing_since.setter
    def writing_since(self, when):
        self.durability.in_flight_since = None if when == math.inf else when

    def new_lapse(self, contact_at=0.0, awaited=""):
        return Lapse(self, contact_at, latest_round=0, elected_at=0.0, awaited=frozenset(awaited))


class StagedReplica(Replica):
    """Commits a command after `commit_seconds`, unless `setbacks` has an error or a refusal.

    It has no disk and no network, and replaces the methods that would wait for its loop.
    """

    feature_level = FEATURES

    def __init__(self, raft, clock, why_stuck):
        super().__init__(
            raft=raft,
            store=SimpleNamespace(commit_mark=NO_MARK),
            clock=clock,
            cluster_clock=ClusterClock(0.0, START_MS),
            applier=Applier(Machine(), FEATURES),
            installer=None,
            apply_timeout=math.inf,
            send=None,
            send_snapshot=None,
            lead=None,
            on_lease_renewed=None,
            on_configuration=None,
            why_stuck=why_stuck,
        )
        self.service_lease = self.applier.machine.service_lease
        self.commit_seconds = 0.0
        self.setbacks = []
        self.committed = []
        self.resignations = []
        self.holds = []

    def notice(self):
        """Wake the tasks that a notice of the core wakes."""
        self.noticed.set()
        self.noticed = trio.Event()
        self._notify_observers()

    def apply(self, command):
        validate(command, "")
        machine = self.applier.machine
        change = Change(self.cluster_ms(trio.current_time()), "", command)
        return machine.apply(machine.applied_index + 1, [change])[0]

    async def change(self, command, request_id="", client=None):
        self.require_leader()
        await trio.sleep(self.commit_seconds)
        if self.setbacks:
            if isinstance(setback := self.setbacks.pop(0), Exception):
                raise setback
            return setback
        self.committed.append(command)
        outcome = self.apply(command)
        self._notify_observers()
        return outcome

    async def read(self):
        self.require_leader()
        return self.applier.machine

    async def inherited_state(self):
        return self.applier.machine

    async def ask(self, action):
        return action(trio.current_time())

    def resign(self, reason, *successor_and_seconds):
        self.resignations.append((reason, *successor_and_seconds))

    def hold_proposals(self, seconds):
        self.holds.append(seconds)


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
        return peer in self._levels and self._levels[peer] >= call.level

    async def ask(self, peer, call, request, seconds):
        assert call in self.handlers
        self.asked.append((peer, call.request.decode(call.request.encode(request))))
        with trio.move_on_after(seconds):
            return await self.members(peer, request)
        raise call.unanswered(peer, "the time is over")


class StagedMesh:
    """`levels` has the feature level of each connected member."""

    def __init__(self, peers):
        self.levels = dict.fromkeys(peers, FEATURES)
        self.calls = StagedCalls(self.levels)
        self.last_heard = defaultdict(lambda: math.inf)
        self.notes = []
        self.on_note = lambda peer, note: None
        self._peers = peers

    def met(self, peer):
        if peer not in self.levels:
            return None
        ids = {"node_id": peer, "instance_id": peer, "cluster_id": "c", "incarnation": "1"}
        return Welcome(**ids, features=self.levels[peer])

    def has_met(self, peer):
        """A link keeps its welcome when it goes down."""
        return peer in self._peers

    def heard_at(self, peer):
        return self.last_heard[peer] if peer in self.levels else -math.inf

    def poll(self):
        return {peer: self.heard_at(peer) for peer in self._peers}

    def send_note(self, peer, note):
        self.notes.append((peer, NOTES.decode(note)))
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
        self.findings = Findings(self.raft, self.clock)
        self.replica = StagedReplica(self.raft, self.clock, self.findings.why_stuck)
        self.mesh = StagedMesh(peers)
        self.services = StagedServices()
        self.sync_seconds = 0.0
        self.eligibility_changes = []
        self.health = MemberHealth(
            self.replica,
            self.findings,
            self.clock,
            self.mesh.calls,
            self.mesh.met,
            HealthReport(),
            lambda *change: self.eligibility_changes.append(change),
            drift_of=lambda node_id: "",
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
                self.mesh.calls.handlers[REPORT](name, report)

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

    def set_strikes(self, name, strikes: Strikes):
        self.remember(Remember(STRIKES, name, text_of(strikes)))

    def gave_up(self, names, service):
        digests = {name: self.health.report_of(name).settings for name in names}
        self.remember(Attempts(digests).stored_for(service))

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
        self.raft.role = Role.FOLLOWER
        self.raft.leader = None
        self.raft.leader_id = leader_id
        self.raft.term = term
        self.health.reload_state()
        self.replica.notice()
