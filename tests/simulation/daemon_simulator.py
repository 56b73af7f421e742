"""The daemon simulator: real nodes, mesh, store and admin actions on Trio's simulated time.

The phases are those of `core_simulator`. Faults, clients and an operator run freely; then a fully
connected majority is healed while the rest stays broken; then all faults end. Finally the clients'
history is checked for linearizability. `run.py` has the command line.
"""

import time
import traceback
from collections.abc import Hashable
from functools import partial
from unittest.mock import patch

import trio
from attrs import evolve

from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.raft.quorum import majority
from tests.node.simulated import at_once, run_simulated
from tests.simulation import linearizability
from tests.simulation.checkers import Violation, require
from tests.simulation.copies import failing_allocations
from tests.simulation.core_simulator import CONVERGENCE_TIMEOUTS, RECOVERY_TIMEOUTS
from tests.simulation.daemon_clients import CALL_TIMEOUT_SECONDS, Client, Operator
from tests.simulation.daemon_faults import Faults
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import MAX_CLOCK_DRIFT, Scenario, draw
from tests.simulation.daemon_workers import Worker, check_leases
from tests.simulation.daemon_world import World
from tests.simulation.linearizability import Model
from tests.simulation.models import QueueModel, SessionModel
from tests.simulation.report import Report

FORMING_SECONDS = 30.0
PROBE_SECONDS = 0.1
PROBE_TIMEOUT_SECONDS = 0.5
MAX_SEARCH_STEPS = 50_000
SERVING_SECONDS = 15.0
"""How long services may stay down, or on an ineligible node, once a majority is healed."""
STABLE_SECONDS = 3.0
"""The leader must not change for this long once all faults have ended."""
RESTORE_IDLE_MS = 5_000
"""An abandoned restore can delay a repair, so it must expire within the time for convergence."""
LIMIT_SECONDS = 600.0
"""Simulated time allowed beyond the scenario's. It only stops runs that would never end."""


class Simulation:
    """One seed. `report` is complete when `run` returns."""

    client_class = Client

    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        self.scenario = scenario
        self.report = report
        self.journal = journal

    async def run(self) -> None:
        world: World | None = None
        try:
            with trio.fail_after(self.scenario.seconds + LIMIT_SECONDS):
                async with trio.open_nursery() as nursery:
                    world = self._new_world(nursery)
                    try:
                        with (
                            failing_allocations(world.allocation_fails),
                            world.counting_transfers(),
                        ):
                            await self._phases(world)
                    finally:
                        world.switch_off()
                    nursery.cancel_scope.cancel()
        except BaseException as error:
            self.report.violation = f"at {trio.current_time():.4f} s: {_explain(error)}"
        self.report.simulated_seconds = trio.current_time()
        self.report.history = world.recorder.history if world else ()

    def _new_world(self, nursery: trio.Nursery) -> World:
        return World(nursery, self.scenario, self.journal)

    async def _phases(self, world: World) -> None:
        await self._form(world)
        shared: dict[str, list[str]] = {"tasks": [], "sessions": []}
        clients = [self.client_class(world, number) for number in range(self.scenario.clients)]
        workers = [Worker(world, number) for number in range(self.scenario.workers)]
        async with trio.open_nursery() as calling:
            for worker in workers:
                calling.start_soon(worker.run)
            for client in clients:
                calling.start_soon(client.run, shared)
            with trio.move_on_after(self.scenario.seconds):
                async with trio.open_nursery() as fault_tasks:
                    faults = Faults(world, fault_tasks)
                    faults.start()
                    fault_tasks.start_soon(Operator(world).run)
                    fault_tasks.start_soon(trio.sleep_forever)
            if not world.has_intact_quorum(world.names):
                self.journal.count("clusters left with too few whole logs")
                calling.cancel_scope.cancel()
                return
            quorum = faults.leave_a_quorum()
            eligible = faults.leave_some_eligible(quorum)
            self.report.recovery_timeouts = await self._recovers(world, quorum)
            await self._serves(world, quorum, eligible)
            await self._converges(world, faults)
            for each in (*clients, *workers):
                each.done = True
        await self._read_all(world, shared)
        check_leases(world, workers, world.up[await world.new_leader()])
        self._judge(world)

    async def _form(self, world: World) -> None:
        for name in world.names:
            await world.bring_up(name)
        await world.order("n1", "init")
        require(await world.wait_for(lambda: world.leader, FORMING_SECONDS), "no cluster of one")
        for name in world.names[1 : self.scenario.voters]:
            await world.order("n1", "add_peer", id=name, addr=world.addresses[name])
        self.journal.record("-", f"a cluster of {self.scenario.voters}")

    async def _serves(self, world: World, quorum: set[str], eligible: set[str]) -> None:
        """Services must come up if the healed majority has an eligible voter.

        A leader outside that majority is excused, since it may not reach any eligible voter.
        """

        def serve() -> bool:
            running = {life.node for life in world.services.lives.running()}
            return bool(running) and (running <= eligible or not running <= quorum)

        if self._is_outgrown(world, quorum) or not await world.wait_for(world.leaders, 1.0):
            return
        began = trio.current_time()
        serves = await world.wait_for(serve, SERVING_SECONDS)
        if not serves and not self._is_outgrown(world, quorum):
            lives = [str(life) for life in world.services.lives.running()]
            eligibility = {name: dict(world.up[name].raft.eligibility) for name in world.leaders()}
            raise Violation(f"{sorted(eligible)} can serve, but {lives} run; {eligibility}")
        self.journal.count(
            "milliseconds until a fit node served", by=round(1000 * (trio.current_time() - began))
        )

    async def _recovers(self, world: World, quorum: set[str]) -> float:
        """Return the election timeouts that the healed majority took to commit again."""
        self.journal.record("-", f"healed: {sorted(quorum)}; blocked: {len(world.blocks)}")
        timeout = self.scenario.options.election_timeout
        begun, number = trio.current_time(), 0
        limit = RECOVERY_TIMEOUTS * timeout * (1 + MAX_CLOCK_DRIFT)
        while trio.current_time() < begun + limit:
            for name in world.leaders():
                number += 1
                # A node outside the majority may lead too, if it reaches a majority of its own.
                if await self._probe(world, name, number):
                    return (trio.current_time() - begun) / timeout
            await trio.sleep(PROBE_SECONDS)
        if self._is_outgrown(world, quorum):
            self.journal.count("healed majorities outgrown by a promotion")
            return 0.0
        states = {name: process.raft.state_name for name, process in sorted(world.up.items())}
        raise Violation(
            f"{sorted(quorum)} reach each other, but nothing was committed in "
            f"{RECOVERY_TIMEOUTS} election timeouts: {states}"
        )

    def _is_outgrown(self, world: World, quorum: set[str]) -> bool:
        """As in `core_simulator`, a learner that is now broken may have been promoted."""
        configurations = world.checkers.undecided_configurations()
        return any(len(quorum & c.voters) < majority(c.voters) for c in configurations)

    async def _probe(self, world: World, name: str, number: int) -> bool:
        args = {"payload": f"probe {number}", "request_id": f"probe {number}"}
        said = await world.call(name, "probe", "queue_push", args, PROBE_TIMEOUT_SECONDS)
        return said is not None and bool(said["ok"])

    async def _converges(self, world: World, faults: Faults) -> None:
        faults.heal_all()
        self.journal.record("-", "all is healed")
        limit = CONVERGENCE_TIMEOUTS * self.scenario.options.election_timeout

        def serves(name: str) -> bool:
            return world.up[name].node.services.has_no_failure

        def must_stay(name: str) -> bool:
            """A leader that is not fit may hand over until its services run."""
            own = world.up[name].raft.eligibility.get(name, UNKNOWN)
            return own.ability is Ability.FIT or serves(name)

        def has_lasting_leader() -> bool:
            return _is_settled(world) and must_stay(world.leader)

        has_settled = await world.wait_for(has_lasting_leader, limit)
        if not has_settled and await self._finish_moves(world):
            has_settled = await world.wait_for(has_lasting_leader, limit)
        if not has_settled:
            states = {
                name: (p.raft.state_name, p.raft.term, p.machine.applied_index)
                for name, p in sorted(world.up.items())
            }
            raise Violation(f"all is healed, but members disagree or services are down: {states}")
        leader = world.leader
        await trio.sleep(STABLE_SECONDS)
        require(world.leader == leader, f"{leader} hands over to {world.leader} for no reason")
        require(await world.wait_for(partial(serves, leader), limit), f"{leader} does not serve")

    async def _finish_moves(self, world: World) -> bool:
        """Run add-peer for each moved node that has lost its log. Return False if there is none.

        The operator's first request may have failed. Any other node calls the leader by itself,
        but this one knows no member.
        """
        if (leader := world.leader) is None:
            return False
        lost = [
            member.id
            for member in world.up[leader].raft.log.configuration.members
            if member.address != world.addresses[member.id]
            if member.id in world.up and not world.up[member.id].raft.log.configuration.members
        ]
        for name in lost:
            self.journal.count("moves of a node that has lost its log")
            await world.order(leader, "add_peer", id=name, addr=world.addresses[name])
        return bool(lost)

    async def _read_all(self, world: World, shared: dict[str, list[str]]) -> None:
        """Read all acknowledged tasks and sessions, so that the history shows any loss."""
        for kind, action in (("tasks", "queue_get"), ("sessions", "session_get")):
            for id_ in sorted(set(shared[kind])):
                leader = await world.new_leader()
                await world.call(leader, "reader", action, {"id": id_}, CALL_TIMEOUT_SECONDS)

    def _judge(self, world: World) -> None:
        world.checkers.leases_never_overlap(world.leaderships)
        world.checkers.lives_never_overlap(world.services.lives)
        self.journal.count("entries committed", world.checkers.committed_index)
        changes = {index for index, _ in world.checkers.configurations}
        self.journal.count("membership changes", len(changes & {*world.checkers.entries}))
        if not self.scenario.workers:
            self._check(QueueModel(), world)
        self._check(SessionModel(), world)

    def _check[S: Hashable](self, model: Model[S], world: World) -> None:
        history = world.recorder.history
        self.journal.count("linearizability checks")
        for part in model.partitions(history).values():
            self.journal.count("operations judged", len(part))
            self.journal.count("operations of unknown outcome", sum(o.pending for o in part))
        match linearizability.check(model, history, MAX_SEARCH_STEPS):
            case linearizability.Violation(explanation=explanation):
                raise Violation(explanation)
            case linearizability.Undecided():
                self.journal.count("histories left undecided")
            case linearizability.Linearizable():
                self.journal.count("histories linearizable")


def _is_settled(world: World) -> bool:
    """Return whether all members, by their current instance, have the leader's state."""
    leader = world.leader
    if leader is None or world.transfers or len(world.up) < len(world.names):
        return False
    raft, services = world.up[leader].raft, world.up[leader].node.services
    if services.resigns_when_stopped:  # An operator's request was cancelled, and has yet to end.
        return False
    members = [
        world.up[m.id]
        for m in raft.log.configuration.members
        if m.instance in ("", world.up[m.id].raft.instance)
    ]
    return (
        raft.leader is not None
        and all(world.is_intact(p.name) for p in members)
        and raft.commit_index == raft.log.last_index
        and all(p.machine.applied_index == raft.log.last_index for p in members)
        and len({p.machine.digest() for p in members}) == 1
    )


def _explain(error: BaseException) -> str:
    """Describe the error. In a group, use the first that is not a cancellation."""
    while isinstance(error, BaseExceptionGroup):
        told = [e for e in error.exceptions if not isinstance(e, trio.Cancelled)]
        error = (told or error.exceptions)[0]
    if isinstance(error, Violation):
        return str(error)
    frames = traceback.extract_tb(error.__traceback__)[-3:]
    where = " < ".join(
        f"{frame.filename.rpartition('/')[2]}:{frame.lineno} {frame.name}"
        for frame in reversed(frames)
    )
    return f"{type(error).__name__}: {error} ({where})"


def simulate(
    seed: int,
    seconds: float,
    *,
    transcript: bool = False,
    wall_jumps: bool = True,
    of: type[Simulation] = Simulation,
) -> Report:
    """Run one seed. Faults of nefia are reported in `Report.violation`, not raised."""
    cpu_began = time.process_time()
    scenario = evolve(draw(seed, seconds), wall_jumps=wall_jumps)
    report = Report(seed)
    journal = Journal(seed, transcript=transcript)
    survival = patch(
        "tests.storage.memory_store.SURVIVAL_PROBABILITY", 1 - scenario.lost_write_chance
    )
    blocks = patch("nefia.net.transfer.BLOCK_BYTES", scenario.block_bytes)
    restores = patch("nefia.state.restore.IDLE_TIMEOUT_MS", RESTORE_IDLE_MS)
    threads = patch("trio.to_thread.run_sync", at_once)
    with journal.in_place(), survival, blocks, restores, threads:
        run_simulated(partial(of(scenario, report, journal).run), seed=seed)
    report.cpu_seconds = time.process_time() - cpu_began
    report.counts = journal.counts
    report.trace_hash = journal.trace_hash
    report.transcript = journal.transcript or []
    return report
