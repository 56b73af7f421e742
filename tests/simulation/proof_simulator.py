"""Simulates failover by proof, with leaders that crash one after another as they take office.

There are no clients and no failing disks. Instead nodes crash just as a tenure begins or while a
tunnel is kept, leases lapse and return, guards are lost, and an operator recovers the cluster from
one node. An adversary sends all nodes every commitment, every revealed secret and random bytes. Two
nodes must never run the services at once, and `proof_checkers` checks the reasons why.

    python -m tests.simulation.proof_simulator SEED     # prints the seed's events
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random

import trio
from attrs import define, evolve, field
from structlog.testing import capture_logs

from nefia.api.remarks.causes import WriteFailed
from nefia.base.clock import NodeClock
from nefia.base.commitment import SECRET_BYTES
from nefia.base.errors import NefiaError
from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry, HardState
from nefia.raft.timing import first_of_next_epoch
from tests.node.cluster import Cluster
from tests.node.proving_guard import ProvingGuard
from tests.node.service_stubs import TUNNEL, Lives, ServiceCluster
from tests.node.simulated import run_simulated
from tests.simulation.proof_checkers import ProofCheckers
from tests.storage.memory_store import Disk

SECONDS = 4.0
IN_A_ROW = 0.6
"""The share of seeds with five nodes whose leaders only crash and soon return, so that failovers
follow each other quickly."""
FORMING_SECONDS = 30.0
SERVICES = ("first",)
BRIEF_CUT_SECONDS = (0.4, 1.0)
"""A cut of this length ends the lease, and some end the time of a kept tunnel too."""
LATENCY_SECONDS = (0.001, 0.004)
"""The bounds of a datagram's latency."""
LOST = 0.2
"""The share of datagrams that are lost."""
FAULT_WITHIN_SECONDS = (0.003, 0.01, 0.05, 0.4)
"""The longest delays from a tenure's start to a fault. Short ones interrupt the start."""
UNHEARD = 0.25
"""The share of tenures in which no other node learns of `acquired`, or that it is committed."""
SWITCHOVER_SHARE = 0.3
"""The share of seeds with a final switchover, so that the recovered log may end with `released`."""
MAX_ENTRIES_LOST = 12
RECOVERED_SECONDS = 1.5
"""How long the recovered node is observed."""


@define
class Outcome:
    """`proven` counts the tenures whose end was proven. `violation` is empty if there was none."""

    violation: str = ""
    begun: int = 0
    proven: int = 0
    log: list[str] = field(factory=list)


class ProofSimulation:
    def __init__(self, seed: int, nursery: trio.Nursery, outcome: Outcome) -> None:
        self._random = Random(f"successions {seed}")
        self._in_a_row = self._random.random() < IN_A_ROW
        self._nursery = nursery
        self._outcome = outcome
        self._cluster = Cluster(nursery, seed=seed)
        self._secrets: set[bytes] = set()
        self._commitments: set[str] = set()
        self._begun = trio.Event()
        self._leader = ""
        self._faults_enabled = False
        self._kept_down: set[str] = set()
        names = SERVICES if self._in_a_row else (TUNNEL, *SERVICES)
        self.services = ServiceCluster(
            self._cluster, nursery, names, lambda process: None, self._new_guard
        )
        self._checkers = ProofCheckers(self._cluster, self.services.lives)

    def _new_guard(
        self, node: str, lives: Lives, names: tuple[str, ...], clock: NodeClock
    ) -> ProvingGuard:
        return ProvingGuard(
            node,
            lives,
            names,
            clock,
            random=Random(self._random.random()),
            nursery=self._nursery,
            checkers=self._checkers,
            tell=self._tell,
            on_begin=self._begins,
        )

    def _say(self, text: str) -> None:
        self._outcome.log.append(f"{trio.current_time():9.4f} {text}")

    # Datagrams.

    def _tell(self, sender: str, secret: bytes) -> None:
        if secret not in self._secrets:
            self._say(f"{sender} proves that its tenure is over")
            self._outcome.proven += 1
            self._secrets.add(secret)
        for name in self._cluster.disks:
            if name != sender and self._random.random() > LOST:
                self._nursery.start_soon(self._deliver, name, secret)

    async def _deliver(self, name: str, data: bytes) -> None:
        await trio.sleep(self._random.uniform(*LATENCY_SECONDS))
        if name in self._cluster.up:
            self._cluster.up[name].node.fence_proofs.on_datagram(data)

    async def _intrude(self) -> None:
        """Act as an adversary that sees all traffic and can send any datagram."""
        while True:
            await trio.sleep(self._random.uniform(0.0, 0.1))
            hashes = [each for p in self._commitments for each in (p.encode(), bytes.fromhex(p))]
            known = [*sorted(self._secrets), *sorted(hashes), self._random.randbytes(SECRET_BYTES)]
            for name in sorted(self._cluster.up):
                for data in self._random.sample(known, len(known) // 2):
                    self._cluster.up[name].node.fence_proofs.on_datagram(data)

    # Faults.

    def _begins(self, node: str, commitment: str) -> None:
        self._say(f"{node} begins a tenure, commitment {commitment[:8] or 'none'}")
        self._outcome.begun += 1
        if any(each.runs for each in self.services.guards[node].services):
            self._say(f"{node} has kept its tunnel")
        self._leader = node
        if process := self._cluster.up.get(node):
            process.node.replica.observers.append(partial(self._checkers.applied, node))
        if commitment:
            self._commitments.add(commitment)
        if self._faults_enabled and self._random.random() < UNHEARD:
            self._random.choice((self._crash_unheard, self._crash_once_acquired))(node)
        else:
            self._begun.set()

    async def _inject_faults(self) -> None:
        while not self._checkers.violation:
            with trio.move_on_after(2.0):
                await self._begun.wait()
            self._begun = trio.Event()
            within = self._random.choice(FAULT_WITHIN_SECONDS)
            await trio.sleep(self._random.uniform(0, within))
            if self._leader in self._cluster.up:
                kinds = (self._crash, self._crash, self._crash, self._crash_both, self._lose_guard)
                others = (self._isolate, self._lose_guard_and_resign, *[self._cut_briefly] * 3)
                fault = self._random.choice((*kinds, *others))
                (self._crash if self._in_a_row else fault)(self._leader)

    def _crash(self, name: str) -> None:
        self._say(f"{name} crashes")
        self._cluster.crash(name)
        away_seconds = self._random.uniform(0.05, 0.3 if self._in_a_row else 1.5)
        self._nursery.start_soon(self._revive, name, away_seconds)

    def _crash_unheard(self, name: str) -> None:
        """Isolate the node just before it crashes, so that its last messages are lost."""
        self._say(f"{name} is cut off for its last moments")
        self._cluster.isolate(name)

        async def crash() -> None:
            await trio.sleep(self._random.uniform(0.01, 0.05))
            if name in self._cluster.up:
                self._crash(name)
                self._cluster.net.lose(name)
            await self._heal(0.0)

        self._nursery.start_soon(crash)

    def _crash_once_acquired(self, name: str) -> None:
        process, acquired = self._cluster.up.get(name), trio.Event()

        def look() -> None:
            assert process is not None
            if not acquired.is_set() and process.machine.service_lease.term == process.raft.term:
                acquired.set()
                self._crash_unheard(name)

        if process is not None:
            process.node.replica.observers.append(look)

    def _crash_both(self, name: str) -> None:
        self._crash(name)
        self._say(f"the guard of {name} too")
        self.services.guards[name].vanish()
        self._nursery.start_soon(self._guard_returns, name)

    def _lose_guard(self, name: str) -> None:
        self._say(f"{name} loses its guard, and then crashes, or not")
        guard = self.services.guards[name]
        assert isinstance(guard, ProvingGuard)
        guard.disconnect()
        self._nursery.start_soon(self._guard_returns, name)

    def _lose_guard_and_resign(self, name: str) -> None:
        """Lose the guard and resign, so that another node leads while a service still stops
        here.
        """
        self._lose_guard(name)
        self._cluster.up[name].node.replica.resign(WriteFailed())

    async def _guard_returns(self, name: str) -> None:
        await trio.sleep(self._random.uniform(0.26, 0.4))
        self.services.guards[name].return_()

    def _isolate(self, name: str) -> None:
        self._say(f"{name} is cut off")
        self._cluster.isolate(name)
        self._nursery.start_soon(self._heal, self._random.uniform(0.1, 2.0))

    def _cut_briefly(self, name: str) -> None:
        """Let the lease lapse. Often something else ends the term at about the same time."""
        self._say(f"{name} is cut off briefly")
        self._cluster.isolate(name)
        seconds = self._random.uniform(*BRIEF_CUT_SECONDS)
        self._nursery.start_soon(self._heal, seconds)

        async def interfere(fault: Callable[[str], None]) -> None:
            await trio.sleep(seconds + self._random.uniform(-0.05, 0.05))
            if name in self._cluster.up:
                fault(name)

        if fault := self._random.choice((None, self._crash, self._resign, self._switch_over)):
            self._nursery.start_soon(interfere, fault)

    def _resign(self, name: str) -> None:
        self._say(f"{name} resigns")
        self._cluster.up[name].node.replica.resign(WriteFailed())

    def _switch_over(self, name: str) -> None:
        self._say(f"{name} is asked for a switchover")
        self._cluster.begin(name, "transfer_leader")

    async def _heal(self, seconds: float) -> None:
        await trio.sleep(seconds)
        self._say("nobody is cut off")
        self._cluster.heal()

    async def _revive(self, name: str, seconds: float) -> None:
        await trio.sleep(seconds)
        if name not in self._cluster.up and name not in self._kept_down:
            self._say(f"{name} is back")
            await self._cluster.restart(name)

    # The run.

    async def run(self) -> None:
        size = 5 if self._in_a_row else self._random.choice([3, 5])
        names = ["n1", "n2", "n3", "n4", "n5"][:size]
        with trio.fail_after(FORMING_SECONDS):
            await self._cluster.form(*names)
        self._nursery.start_soon(self._intrude)
        self._faults_enabled = True
        with trio.move_on_after(SECONDS):
            await self._inject_faults()
        self._faults_enabled = False
        if not self._checkers.violation:
            await self._recover(names)
        self._checkers.finish()
        self._outcome.violation = self._checkers.violation

    async def _recover(self, names: list[str]) -> None:
        """Crash all nodes, then recover from one whose log may lack the newest entries."""
        with trio.move_on_after(RECOVERED_SECONDS):
            await self._cluster.until(self.services.lives.running)
            if self._random.random() < SWITCHOVER_SHARE and self._leader in self._cluster.up:
                with suppress(NefiaError):
                    await self._cluster.ask(self._leader, "transfer_leader")
                await self._cluster.until(self.services.lives.running)
        running = self.services.lives.running()
        chosen = self._random.choice([n for n in names if not running or n != running[-1].node])
        self._kept_down.update(names)
        for name in sorted(self._cluster.up):
            self._cluster.crash(name)
        disk = self._cluster.disks[chosen]
        lost = self._random.randrange(MAX_ENTRIES_LOST)
        while disk.entries and lost and not isinstance(disk.entries[-1].payload, Configuration):
            disk.entries.pop()
            lost -= 1
        configuration = newest_configuration(disk)
        term = first_of_next_epoch(disk.hard_state.term)
        members = tuple(each for each in configuration.members if each.id == chosen)
        alone = evolve(configuration, members=members)
        disk.entries.append(Entry(disk.last_index + 1, term, alone))
        disk.hard_state = HardState(term)
        self._say(f"{chosen} is recovered")
        await self._cluster.restart(chosen)
        await trio.sleep(RECOVERED_SECONDS)


def newest_configuration(disk: Disk) -> Configuration:
    for entry in reversed(disk.entries):
        if isinstance(entry.payload, Configuration):
            return entry.payload
    raise AssertionError("these logs are too short for a snapshot")


async def _run(seed: int, outcome: Outcome) -> None:
    async with trio.open_nursery() as nursery:
        simulation = ProofSimulation(seed, nursery, outcome)
        await simulation.run()
        for name in list(simulation._cluster.up):
            simulation._cluster.crash(name)
        nursery.cancel_scope.cancel()


def simulate(seed: int) -> Outcome:
    outcome = Outcome()
    with capture_logs():
        run_simulated(partial(_run, seed, outcome), seed=seed)
    return outcome


if __name__ == "__main__":
    shown = simulate(int(sys.argv[1]))
    print(*shown.log, shown.violation or "no two at once", sep="\n")
