"""The core simulator with a member that lies: it sends arbitrary well-formed messages.

Raft cannot be safe against that, since a node that may lead may also overwrite entries. So the
committed entries are not checked. No other node may crash, and once the liar is gone the others
must elect a leader, commit and follow it.
"""

import time
from random import Random
from typing import Any

from attrs import evolve

from nefia.raft.configuration import Configuration
from nefia.raft.core import Raft
from nefia.raft.effects import Effects
from nefia.raft.entries import Payload
from nefia.raft.messages import InstallSnapshot
from nefia.raft.validation import ProtocolViolation, why_invalid_snapshot
from nefia.state.codec import MESSAGES, Malformed
from tests.simulation.checkers import Checkers, Violation
from tests.simulation.core_disk import StateSnapshot
from tests.simulation.core_node import SimulatedNode
from tests.simulation.core_scenario import Scenario, draw, limits_of
from tests.simulation.core_simulator import POLL_SECONDS, Simulator
from tests.simulation.lies import UNKNOWN, Lies
from tests.simulation.report import Report

FAULTS = frozenset(
    {"crash", "crash_leader", "power_cut", "pause", "partition", "one_way", "partial", "replay"}
    | {"slow_disk", "disk_hang", "slow_network", "false_unreachable", "false_lost"}
)
LIES_PER_SECOND = (1.0, 30.0)
KNOWN_LEVEL = 0
RECOVERY_TIMEOUTS = 60
"""The election timeouts within which all nodes must follow one leader once the liar is gone."""


class CrashChecker(Checkers):
    """Checks only that no node crashes, since no other property holds while a member lies."""

    def started(self, node: SimulatedNode) -> None: ...
    def after_input(self, *_: Any) -> None: ...
    def heard(self, *_: Any) -> None: ...  # type: ignore[override]
    def receiving(self, *_: Any) -> None: ...
    def ended_term(self, *_: Any) -> None: ...
    def sending(self, *_: Any) -> None: ...
    def applied(self, node: SimulatedNode) -> None: ...
    def read_ready(self, *_: Any) -> None: ...

    def after_take(self, node: SimulatedNode, raft: Raft, effects: Effects) -> None:
        members = raft.log.configuration_index, raft.log.configuration
        for index, payload in (members, *((e.index, e.payload) for e in effects.committed)):
            if why := self.world.why_unsupported(index, payload):
                raise Violation(f"{node.id} ends, now and at each start: {why}")


class HostileSimulator(Simulator):
    """One random node is the liar. It also acts as an honest member."""

    make_checkers = CrashChecker

    def __init__(self, scenario: Scenario, *, transcript: bool = False) -> None:
        super().__init__(scenario, transcript=transcript)
        self.liar = self.random.choice(list(self.nodes))
        self._lie_random = Random(f"lies {scenario.seed}")
        self._lies = Lies(self.liar, self._lie_random, KNOWN_LEVEL)
        self._rate = self._lie_random.uniform(*LIES_PER_SECOND)
        self.after(0.5, self._lie)

    def run(self) -> float:
        self.run_until(self.scenario.seconds)
        self.workload.stop()
        self.faults.heal_all()
        self.kept_down.add(self.liar)
        self.nodes[self.liar].end()
        self.record("-", f"{self.liar} is gone")
        begun, timeout = self.now, self.scenario.options.election_timeout
        while self.now < begun + RECOVERY_TIMEOUTS * timeout:
            self.run_until(self.now + 10 * POLL_SECONDS)
            self.workload.probe()
            if self._all_follow(begun):
                return (self.now - begun) / timeout
        states = {
            n.id: (n.raft.state_name, n.raft.term, n.raft.log.last_index, n.applied_index)
            for n in self.alive()
            if n.raft
        }
        raise Violation(f"{self.liar} is gone, but the others do not agree: {states}")

    def _all_follow(self, since: float) -> bool:
        leaders = [node.raft for node in self.leaders() if node.raft]
        honest = [node for node in self.nodes.values() if node.id != self.liar]
        return (
            len(leaders) == 1
            and leaders[0].commit_index == leaders[0].log.last_index
            and all(node.applied_index == leaders[0].commit_index for node in honest)
        )

    def why_unsupported(self, index: int, payload: Payload) -> str:
        level = payload.features if isinstance(payload, Configuration) else 0
        return f"entry {index} is unknown" if payload == UNKNOWN or level > KNOWN_LEVEL else ""

    def refused(self, violation: ProtocolViolation) -> None:
        self.count("lies refused")
        self.count("unknown entries refused", by=int("is unknown" in str(violation)))
        self.record("-", f"refused: {violation}")

    def discarded_log(self, node: SimulatedNode) -> None:
        self.count("logs given up")
        self.record(node.id, "gives up its log")

    # Lies.

    def _lie(self) -> None:
        if self.liar in self.kept_down:
            return
        self.after(self._lie_random.expovariate(self._rate), self._lie)
        heard = [parcel[0] for parcel in self.network.old]
        if not heard:
            return
        victim = self.nodes[self._lie_random.choice(self.peers_of(self.liar))]
        model = self._lie_random.choice(heard)
        try:
            message = MESSAGES.decode(
                MESSAGES.encode(self._lies.forge(model, victim.id, victim.raft))
            )
        except Malformed, OverflowError:
            self.count("lies malformed")
            return
        self.count("lies told")
        if isinstance(message, InstallSnapshot):
            self._stage_snapshot(victim, message)
        parcel = (message, self.nodes[self.liar].instance, victim.instance)
        self.network.post(parcel, self._lie_random.uniform(0.0, 0.01))

    def _stage_snapshot(self, victim: SimulatedNode, message: InstallSnapshot) -> None:
        """Stage the snapshot's data too, if the victim would accept it."""
        place = message.snapshot
        follows = victim.raft is not None and victim.raft.leader_id == self.liar
        if follows and not why_invalid_snapshot(place, message.term):
            victim.disk.staged[place.index, place.term] = StateSnapshot(place, 0)


def simulate_hostile(seed: int, seconds: float, *, transcript: bool = False) -> Report:
    """Run one seed like `core_simulator.simulate`, with a liar."""
    cpu_began = time.process_time()
    random = Random(f"hostile {seed}")
    size = random.choice([3, 3, 4, 5])
    drawn = draw(seed, seconds)
    scenario = evolve(
        drawn,
        size=size,
        voters=size,
        change_rate=0.0,
        replace_rate=0.0,
        epoch_rate=0.0,
        change_on_election=0.0,
        faults=tuple(fault for fault in drawn.faults if fault[0] in FAULTS),
    )
    report = Report(seed)
    with limits_of(scenario):
        world = HostileSimulator(scenario, transcript=transcript)
        try:
            report.recovery_timeouts = world.run()
        except Violation as violation:
            report.violation = f"at {world.now:.4f} s: {violation}"
    report.simulated_seconds = world.now
    report.cpu_seconds = time.process_time() - cpu_began
    report.counts = world.counts
    report.trace_hash = world.trace_hash
    report.transcript = world.transcript or []
    return report
