"""A simulated cluster of real nodes, on which `daemon_faults` and `daemon_clients` act."""

import json
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractContextManager
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

import trio
from attrs import evolve

from nefia.admin.actions.session import SessionLifetimes
from nefia.admin.protocol import encode_error
from nefia.base.errors import DataDamaged, DiskFailed, NefiaError, OutcomeUnknown
from nefia.node.placement.leadership_transfer import LeadershipTransfer
from nefia.raft.quorum import majority
from tests.net.net_memory import MemoryNetwork
from tests.node.cluster import SETTINGS, Cluster, PausableClock, Process
from tests.node.service_stubs import ServiceCluster
from tests.simulation.copies import Copies, lacks_snapshot
from tests.simulation.daemon_checkers import Checkers
from tests.simulation.daemon_journal import NODE, Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.history import Json, Recorder
from tests.storage.memory_store import Disk

Pair = tuple[str, str]

SERVICES = ("first", "second")
APPLY_SECONDS = 2.0
TRANSPORT_SECONDS = 4.0
REVIVE_SECONDS = 0.1
"""The delay before a failed start is retried."""
DAY_MS = 86_400_000
MAX_STALL_STEPS = 100
MAX_STALL_SECONDS = 3.0
ALLOCATION_FAILURE_CHANCE = 0.3
CRASH_SHARE = 0.9
"""A crash during a write comes within this fraction of the write's duration."""


class RatedClock(PausableClock):
    """A clock with its own rate and offset."""

    def __init__(self, rate: float, offset: float) -> None:
        super().__init__()
        self._rate = rate
        self._offset = offset

    def now(self) -> float:
        return trio.current_time() * self._rate + self._offset

    def _real(self, when: float) -> float:
        return (when - self._offset) / self._rate

    async def sleep_until(self, when: float) -> None:
        await super().sleep_until(self._real(when))

    def move_deadline(self, scope: trio.CancelScope, when: float) -> None:
        super().move_deadline(scope, self._real(when))


class Stalls(trio.abc.Instrument):
    """Freezes a node just before an arbitrary step of one of its tasks, as a busy machine may."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"stalls {world.scenario.seed}")
        self._due: dict[str, int] = {}
        """The steps that each armed node has left before it freezes."""

    def maybe_arm(self, process: Process) -> None:
        """Sometimes freeze the process. This is called when one of its services is about to
        stop.
        """
        if self._random.random() < self._world.scenario.stall_chance:
            self.arm(process.name)

    def arm(self, name: str) -> None:
        if not self._due:
            trio.lowlevel.add_instrument(self)
        self._due[name] = self._random.randrange(MAX_STALL_STEPS)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        name = task.context.get(NODE, "")
        if name not in self._due:
            return
        self._due[name] -= 1
        if self._due[name] >= 0:
            return
        del self._due[name]
        if not self._due:
            trio.lowlevel.remove_instrument(self)
        world = self._world
        if world.fault_nursery is not None and name in world.up and name not in world.paused:
            world.stall(name, self._random.uniform(0.05, MAX_STALL_SECONDS), world.fault_nursery)


class World(Cluster):
    """The cluster and its current faults.

    The nodes in `kept_down` are not restarted automatically. `blocks` holds one set of blocked
    (sender, recipient) pairs for each partition.
    """

    def __init__(self, nursery: trio.Nursery, scenario: Scenario, journal: Journal) -> None:
        settings = evolve(
            SETTINGS,
            options=scenario.options,
            apply_timeout=APPLY_SECONDS,
            transport_timeout=TRANSPORT_SECONDS,
            snapshots=scenario.snapshots,
        )
        super().__init__(nursery, seed=scenario.seed, settings=settings)
        self.scenario = scenario
        self.journal = journal
        self.random = Random(f"run {scenario.seed}")
        self.network = MemoryNetwork(
            Random(f"network {scenario.seed}"), scenario.delay, scenario.jitter
        )
        self.network.backs_off, self.network.blocks_udp = scenario.backs_off, scenario.blocks_udp
        self.net = self.network
        self.names = [f"n{number + 1}" for number in range(scenario.size)]
        self.addresses = {name: f"{name}:9700" for name in self.names}
        self.checkers = Checkers(journal, scenario.options.leader_lease)
        self.recorder = Recorder(trio.current_time)
        self.kept_down: set[str] = set()
        self.copies = Copies(self.disks, self.checkers.entries)
        self.slow: set[str] = set()
        self.transfers = 0
        """How many leadership transfers are under way."""
        self.starved: set[str] = set()
        """The nodes that are short of memory."""
        self.crash_in_write: set[str] = set()
        self.blocks: list[frozenset[Pair]] = []
        self.starting: dict[str, trio.CancelScope] = {}
        self.nursery = nursery
        self.fault_nursery: trio.Nursery | None = None
        """The nursery of the tasks that end faults, or None once faults have stopped."""
        self._clocks = dict(zip(self.names, scenario.rates, strict=True))
        for name in self.names:
            self.new_disk(name)
        self.stalls = Stalls(self)
        self.services = ServiceCluster(self, nursery, SERVICES, self.stalls.maybe_arm)

    # Machines.

    def new_clock(self, name: str) -> PausableClock:
        return RatedClock(self._clocks[name], offset=1000.0 * (1 + self.names.index(name)))

    def new_disk(self, name: str) -> None:
        self.disks[name] = Disk(write_latency=partial(self._write_seconds, name))
        self.copies.watch(name)

    def allocation_fails(self) -> bool:
        """The predicate for `copies.failing_allocations`."""
        fails = NODE.get() in self.starved and self.random.random() < ALLOCATION_FAILURE_CHANCE
        if fails:
            self.journal.count("allocations failed")
        return fails

    def _write_seconds(self, name: str) -> float:
        seconds = self.scenario.write_seconds * self.random.uniform(0.2, 2.0)
        if name in self.slow:
            seconds *= self.random.uniform(5, 50)
        if name in self.crash_in_write and name in self.up:
            self.crash_in_write.discard(name)
            share = self.random.uniform(0, CRASH_SHARE)
            self.nursery.start_soon(self._crash_after, self.up[name], seconds * share)
        return seconds

    async def _crash_after(self, process: Process, seconds: float) -> None:
        await trio.sleep(seconds)
        if self.up.get(process.name) is process:
            self.journal.record(process.name, "crashes within a write")
            self.bring_down(process.name)
            self.revive_later(process.name)

    # Processes.

    async def bring_up(self, name: str) -> None:
        """Start the node, unless it is running, starting or kept down."""
        if name in self.up or name in self.starting or name in self.kept_down:
            return
        self.disks[name].release()
        self.disks[name].repair()
        scope = self.starting[name] = trio.CancelScope()
        token = NODE.set(name)
        try:
            with scope:
                peers = [peer for peer in self.names if peer != name]
                process = await self.start(name, peers=peers, address=self.addresses[name])
                process.actions.sessions.lifetimes = SessionLifetimes(DAY_MS, DAY_MS)
                self.journal.count("process starts")
                self.journal.record(name, "started")
        except (DiskFailed, MemoryError) as error:
            self.journal.record(name, f"could not start: {error!r}")
        finally:
            NODE.reset(token)
            del self.starting[name]

    def bring_down(self, name: str) -> None:
        """Kill the node at once, even during its start."""
        if name in self.starting:
            self.starting[name].cancel()
            self.disks[name].crash(self.random)
        elif name in self.up:
            self.crash(name)

    def switch_off(self) -> None:
        """Kill all nodes, including frozen ones."""
        self.fault_nursery = None
        for name in sorted(self.up.keys() | self.starting.keys()):
            self.bring_down(name)

    def revive_later(self, name: str, seconds: float | None = None) -> None:
        if seconds is None:
            seconds = self.random.uniform(0.02, 4.0)
        self.nursery.start_soon(self._revive, name, seconds)

    async def _revive(self, name: str, seconds: float) -> None:
        await trio.sleep(seconds)
        while name not in self.up and name not in self.kept_down:
            await self.bring_up(name)
            await trio.sleep(REVIVE_SECONDS)

    async def _run(
        self, process: Process, listeners: Sequence[trio.abc.Listener[trio.abc.Stream]]
    ) -> None:
        NODE.set(process.name)
        try:
            with process.scope:
                await self._run_node(process, listeners)
        except* DiskFailed, DataDamaged, MemoryError:
            self.journal.record(process.name, "ends, to read its disk again")
            self.journal.count("nodes ended by a failed disk")
            if self.up.get(process.name) is process:
                self.bring_down(process.name)
                self.revive_later(process.name)

    async def run_in(self, process: Process, run: Callable[[], Awaitable[None]]) -> None:
        NODE.set(process.name)
        try:
            await super().run_in(process, run)
        except* MemoryError:
            if self.up.get(process.name) is process:
                self.bring_down(process.name)
                self.revive_later(process.name)

    def _watch_leaderships(self, process: Process) -> None:
        super()._watch_leaderships(process)
        self.checkers.watch(process, trio.current_time())

    def counting_transfers(self) -> AbstractContextManager[object]:
        """Return a context in which `transfers` is kept up to date."""
        transfer = LeadershipTransfer.transfer

        async def counted(*arguments: Any, **options: Any) -> dict[str, Any]:
            self.transfers += 1
            try:
                return await transfer(*arguments, **options)
            finally:
                self.transfers -= 1

        return patch.object(LeadershipTransfer, "transfer", counted)

    def leaders(self) -> list[str]:
        """Return the nodes that believe they lead."""
        return [name for name in sorted(self.up) if self.up[name].raft.leader is not None]

    def stall(self, name: str, seconds: float, nursery: trio.Nursery) -> None:
        """SIGSTOP, and SIGCONT after `seconds`, unless it has died by then."""
        self.journal.record(name, f"stands still for {seconds:.3f} s")
        self.pause(name)
        nursery.start_soon(self._resume_after, self.up[name], seconds)

    async def _resume_after(self, process: Process, seconds: float) -> None:
        await trio.sleep(seconds)
        if self.up.get(process.name) is process and process.name in self.paused:
            self.journal.record(process.name, "goes on")
            self.resume(process.name)

    # The network.

    def block(self, pairs: Sequence[Pair]) -> frozenset[Pair]:
        """Block traffic from the first node of each pair to the second."""
        block = frozenset(pairs)
        self.blocks.append(block)
        self.apply_blocks()
        return block

    def unblock(self, block: frozenset[Pair]) -> None:
        self.blocks = [other for other in self.blocks if other is not block]
        self.apply_blocks()

    def apply_blocks(self) -> None:
        self._cuts = set[Pair]().union(*self.blocks)
        self._apply_cuts()

    def pairs(self) -> list[Pair]:
        return [(one, other) for one in self.names for other in self.names if one != other]

    # Clients.

    async def call(
        self, name: str, client: str, action: str, args: dict[str, Json], seconds: float
    ) -> Json | None:
        """Send a request to `name` and record it in the history. Return the answer, or None."""
        number = self.recorder.called(client, action, args)
        said: Json | None = None
        with trio.move_on_after(seconds):
            said = json.loads(await self.serve(name, {"action": action, **args}))
        if said is not None:
            self.recorder.answered(number, said)
        shown = "no answer" if said is None else "ok" if said["ok"] else said["error"]["code"]
        self.journal.record(client, f"{name} {action} {args.get('request_id', '')}: {shown}")
        self.journal.count("client calls")
        return said

    async def serve(self, name: str, request: dict[str, Any]) -> bytes:
        token = NODE.set(name)
        try:
            return await self._answer(name, json.dumps(request).encode())
        except MemoryError:
            self.bring_down(name)
            self.revive_later(name)
            return encode_error(None, OutcomeUnknown("the daemon ran out of memory"))
        finally:
            NODE.reset(token)

    async def order(self, name: str, action: str, /, **params: Any) -> dict[str, Any]:
        """Send an operator's request and return the result. Raises the answer's error."""
        answer = json.loads(await self.serve(name, {"action": action, **params}))
        if not answer["ok"]:
            raise NefiaError.from_json(answer["error"])
        result: dict[str, Any] = answer["result"]
        return result

    # Membership and quorums.

    def named(self) -> set[str]:
        """Return the members of every configuration that is, or may yet be, in force."""
        return {node_id for c in self.checkers.undecided_configurations() for node_id in c.ids}

    def is_intact(self, name: str) -> bool:
        disk = self.disks[name]
        return (
            disk.corruption is None and disk.hard_state.repair is None and not lacks_snapshot(disk)
        )

    def has_intact_quorum(self, names: Collection[str]) -> bool:
        """Return whether those nodes with intact logs are a majority of each possible
        configuration."""
        whole = set(filter(self.is_intact, names))
        return all(
            len(c.voters & whole) >= majority(c.voters)
            for c in self.checkers.undecided_configurations()
        )

    async def wait_for(self, condition: Callable[[], object], seconds: float) -> bool:
        """Return whether `condition` held within `seconds`."""
        with trio.move_on_after(seconds):
            while not condition():  # noqa: ASYNC110
                await trio.sleep(0.02)
        return bool(condition())
