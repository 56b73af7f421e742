"""Real nodes on in-memory disks and network, each behaving like a separate process.

`Cluster` starts, kills, freezes and partitions nodes. `Cluster.ask` is a client of one node's admin
API. Each leadership, the time that a node spends in its leadership scope, is recorded.
"""

import json
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Any
from weakref import WeakKeyDictionary

import trio
from attrs import define, evolve, field

from nefia.admin.actions.dispatcher import Dispatcher
from nefia.admin.actions.requeue import ClaimRequeuer
from nefia.admin.actions.session import SessionLifetimes
from nefia.admin.parser import parse_request
from nefia.admin.protocol import BadLine, encode_answer, encode_error
from nefia.base.errors import (
    DataDamaged,
    DiskFailed,
    MachineFailed,
    NefiaError,
    NewerFormat,
    OtherMachine,
    OutcomeUnknown,
    first_of,
)
from nefia.config import PeerConfig
from nefia.daemon.daemon import make_dispatcher
from nefia.node.node import Node, open_node
from nefia.node.settings import Settings
from nefia.raft.core import Raft
from nefia.raft.timing import Options
from nefia.state.application import Host
from nefia.state.machine import Machine
from tests.net.net_memory import MemoryNetwork
from tests.storage.memory_store import Disk, open_memory
from tests.waiting import LIMIT_SECONDS, eventually

WRITE_SECONDS = 0.002

SETTINGS = Settings(
    address="",
    peers=(),
    options=Options(),
    apply_timeout=10.0,
    max_pool=3,
    transport_timeout=10.0,
)


class PausableClock:
    """The clock of one process. While the process is paused, time advances but no timer fires."""

    def __init__(self) -> None:
        self.running = trio.Event()
        self.running.set()
        self._deadlines: WeakKeyDictionary[trio.CancelScope, float] = WeakKeyDictionary()

    def now(self) -> float:
        return trio.current_time()

    async def sleep_until(self, when: float) -> None:
        await trio.sleep_until(when)
        await self.running.wait()

    def deadline_scope(self, when: float) -> trio.CancelScope:
        scope = trio.CancelScope()
        self.move_deadline(scope, when)
        return scope

    def move_deadline(self, scope: trio.CancelScope, when: float) -> None:
        self._deadlines[scope] = when
        if self.running.is_set():
            scope.deadline = when

    def pause(self) -> None:
        self.running = trio.Event()
        for scope in self._deadlines:
            scope.deadline = float("inf")

    def resume(self) -> None:
        self.running.set()
        for scope, when in self._deadlines.items():
            scope.deadline = when


@define(eq=False)
class Leadership:
    """`periods` are the times when the node acted as leader, on the common clock. The last one ends
    at infinity while it lasts."""

    node_id: str
    term: int
    periods: list[list[float]]


@define(eq=False)
class Process:
    """One run of a node. The disk outlives it."""

    name: str
    node: Node
    actions: Dispatcher
    clock: PausableClock
    requeuer: ClaimRequeuer
    requeues: bool = False
    """True once `requeuer` runs, which the first of `tests.node.connections` causes."""
    scope: trio.CancelScope = field(factory=trio.CancelScope)
    calls: set[trio.CancelScope] = field(factory=set)
    leadership: Leadership | None = None

    @property
    def raft(self) -> Raft:
        return self.node.replica.raft

    @property
    def machine(self) -> Machine:
        return self.node.replica.applier.machine

    async def runs(self) -> None:
        """Wait while the process is paused."""
        await self.clock.running.wait()
        await trio.lowlevel.checkpoint_if_cancelled()


@define(eq=False)
class Call:
    """A client's request in progress, which gets a result or an error when it ends."""

    result: dict[str, Any] | None = None
    error: NefiaError | None = None
    ended_at: float = 0.0

    @property
    def over(self) -> bool:
        return self.result is not None or self.error is not None

    @property
    def task(self) -> dict[str, Any] | None:
        """The task that a claim has returned."""
        return self.result["task"] if self.result else None


class Cluster:
    """The nodes and their network. `failures` holds the errors with which nodes have exited."""

    def __init__(
        self, nursery: trio.Nursery, *, seed: int = 1, settings: Settings = SETTINGS
    ) -> None:
        self.net = MemoryNetwork()
        self.random = Random(seed)
        self.settings = settings
        self.disks: dict[str, Disk] = {}
        self.witnesses: set[str] = set()
        self.up: dict[str, Process] = {}
        self.hosts: dict[str, Host] = {}
        """The factory of the state machine for each node that is embedded in a program."""
        self.failures: dict[str, NefiaError] = {}
        self.leaderships: list[Leadership] = []
        self.started: Callable[[Process], None] = lambda process: None
        """Called with each new process before it runs."""
        self.on_pause: Callable[[Process], None] = lambda process: None
        """Called with each process that is paused. The next hook is called when it resumes."""
        self.on_resume: Callable[[Process], None] = lambda process: None
        self.ended: Callable[[Process], None] = lambda process: None
        """Called with each process that has died."""
        self.nursery = nursery
        self._cuts: set[tuple[str, str]] = set()
        self._starts = 0

    # Processes.

    async def start(self, name: str, *, peers: Sequence[str] = (), address: str = "") -> Process:
        self._starts += 1
        if name not in self.disks:
            self.disks[name] = Disk(write_latency=lambda: WRITE_SECONDS)
        clock = self.new_clock(name)
        store = await open_memory(self.disks[name], name, clock, f"data-of-{name}-{self._starts}")
        address = address or f"{name}:9700"
        try:
            node = await open_node(
                settings=evolve(
                    self.settings,
                    address=address,
                    features=self.level_of(name),
                    options=evolve(self.options_of(name), may_lead=name not in self.witnesses),
                    peers=self.settings.peers
                    + tuple(PeerConfig(id=peer, address=f"{peer}:9700") for peer in peers),
                ),
                store=store,
                clock=clock,
                network=self.net.of(name),
                random=Random(self.random.getrandbits(32)),
                answer=lambda line: self._answer(name, line),
                host=self.hosts.get(name),
            )
        except BaseException:
            await store.close()
            raise
        lifetimes = SessionLifetimes(ttl_ms=3_600_000, idle_timeout_ms=60_000)

        async def release(line: bytes) -> bytes:
            await process.runs()
            return await self._answer(name, line)

        requeuer = ClaimRequeuer(release)
        actions = make_dispatcher(node, lifetimes, requeuer, None)
        process = Process(name, node, actions, clock, requeuer)
        self.up[name] = process
        self._watch_leaderships(process)
        self.started(process)
        self.nursery.start_soon(self._run, process, await self.net.of(name).listen(address))
        return process

    def options_of(self, name: str) -> Options:
        return self.settings.options

    def level_of(self, name: str) -> int:
        """Return the feature level that a node knows when it starts."""
        return self.settings.features

    def new_clock(self, name: str) -> PausableClock:
        return PausableClock()

    async def _run(
        self, process: Process, listeners: Sequence[trio.abc.Listener[trio.abc.Stream]]
    ) -> None:
        try:
            with process.scope:
                await self._run_node(process, listeners)
        except* (DataDamaged, DiskFailed, MachineFailed, NewerFormat, OtherMachine) as group:
            error = first_of(group)
            assert isinstance(error, NefiaError)
            self.failures[process.name] = error
            self.crash(process.name)

    async def _run_node(self, process: Process, listeners: Sequence[Any]) -> None:
        async def take(data: bytes) -> None:
            await process.runs()
            await process.node.udp_port.take(data)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.net.receive_datagrams, listeners[0].address, take)
            await process.node.run(listeners)

    async def run_in(self, process: Process, run: Callable[[], Awaitable[None]]) -> None:
        """Run a part of the daemon besides the node, until it returns or the process dies."""
        if self.up.get(process.name) is process:
            with trio.CancelScope() as scope:
                process.calls.add(scope)
                await run()
            process.calls.discard(scope)

    def _watch_leaderships(self, process: Process) -> None:
        """Record leaderships by wrapping the replica's entry to the leadership scope."""
        replica = process.node.replica
        lead = replica.lead

        async def watched(term: int) -> None:
            begun = Leadership(process.name, term, [[trio.current_time(), float("inf")]])
            process.leadership = begun
            self.leaderships.append(begun)
            if not process.clock.running.is_set():  # It was paused just before this step.
                self._acts_until_now(process)

            async def until_it_is_lost() -> None:
                """Services may still be stopping afterwards. They are recorded separately."""
                try:
                    await trio.sleep_forever()
                finally:
                    # A node that was killed or paused has acted only until then.
                    begun.periods[-1][1] = min(begun.periods[-1][1], trio.current_time())
                    process.leadership = None

            async with trio.open_nursery() as nursery:
                nursery.start_soon(until_it_is_lost)
                await lead(term)
                nursery.cancel_scope.cancel()

        replica.lead = watched

    def crash(self, name: str) -> None:
        """Like kill -9: connections close, new ones are refused, and writes in flight may be
        lost.
        """
        process = self.up.pop(name)
        self._acts_until_now(process)
        self.net.kill(name)
        process.scope.cancel()
        for call in process.calls:
            call.cancel()
        process.clock.resume()  # Its remaining tasks end only as time passes.
        self.disks[name].crash(self.random)
        self._apply_cuts()
        self.ended(process)

    async def restart(self, name: str) -> Process:
        if name in self.up:
            self.crash(name)
        self.disks[name].release()
        self.disks[name].repair()
        return await self.start(name)

    async def leave(self, name: str) -> None:
        """Stop the node gracefully, as SIGTERM does."""
        await self.up[name].node.leave()
        self.crash(name)

    def pause(self, name: str) -> None:
        """Freeze the node, as SIGSTOP does."""
        process = self.up[name]
        process.clock.pause()
        self.on_pause(process)
        self.disks[name].stall()
        self._apply_cuts()
        self._acts_until_now(process)

    def _acts_until_now(self, process: Process) -> None:
        if process.leadership:
            end = process.leadership.periods[-1][1]
            process.leadership.periods[-1][1] = min(end, trio.current_time())

    def pause_at_timeout_now(self, name: str) -> None:
        """Freeze the node at the moment when it receives TimeoutNow."""
        self.up[name].raft.election.on_timeout_now = (  # type: ignore[method-assign]
            lambda message: self.pause(name)
        )

    def resume(self, name: str) -> None:
        process = self.up[name]
        if process.leadership:
            process.leadership.periods.append([trio.current_time(), float("inf")])
        process.clock.resume()
        self.on_resume(process)
        self.disks[name].release()
        self._apply_cuts()

    @property
    def paused(self) -> set[str]:
        return {name for name, p in self.up.items() if not p.clock.running.is_set()}

    # The network.

    def cut(self, one: str, other: str) -> None:
        """Partition two nodes silently, in both directions."""
        self._cuts |= {(one, other), (other, one)}
        self._apply_cuts()

    def isolate(self, name: str) -> None:
        for other in self.disks:
            if other != name:
                self.cut(name, other)

    def heal(self) -> None:
        self._cuts.clear()
        self._apply_cuts()

    def _apply_cuts(self) -> None:
        """Apply the partitions. A paused process neither reads nor writes either."""
        silent = {
            pair
            for other in self.disks
            for name in self.paused
            for pair in ((name, other), (other, name))
        }
        # This wakes all streams. Those that are still partitioned go back to sleep.
        self.net.heal()
        self.net.silent |= self._cuts | silent
        self.net.frozen |= silent - self._cuts

    # Clients.

    async def ask(self, node: str, action: str, **params: Any) -> dict[str, Any]:
        """Send a request to `node`, and return its result. Raises the answer's error."""
        line = await self._answer(node, json.dumps({"action": action, **params}).encode())
        answer = json.loads(line)
        if not answer["ok"]:
            raise NefiaError.from_json(answer["error"])
        result: dict[str, Any] = answer["result"]
        return result

    def begin(self, name: str, action: str, /, **params: Any) -> Call:
        """Like `ask`, but do not wait for the answer."""
        call = Call()

        async def run() -> None:
            try:
                call.result = await self.ask(name, action, **params)
            except NefiaError as error:
                call.error = error
            call.ended_at = trio.current_time()

        self.nursery.start_soon(run)
        return call

    async def _answer(self, name: str, line: bytes) -> bytes:
        """Answer as the daemon does. If the process dies first, the outcome is unknown."""
        process = self.up[name]
        request = parse_request(line)
        with trio.CancelScope() as call:
            process.calls.add(call)
            try:
                if not process.clock.running.is_set():  # The daemon has no checkpoint here.
                    await process.clock.running.wait()
                if isinstance(request, BadLine):
                    return encode_error(request.seq, request.error)
                return encode_answer(request.seq, await process.actions(request))
            except NefiaError as error:
                if self.up.get(name) is process:
                    return encode_error(request.seq, error)
            finally:
                process.calls.discard(call)
        return encode_error(request.seq, OutcomeUnknown("the daemon ended"))

    async def push(self, name: str, payload: object, **params: Any) -> dict[str, Any]:
        return await self.ask(name, "queue_push", payload=payload, **params)

    # Set-up, and waiting.

    async def form(self, first: str, *others: str) -> None:
        """Form a cluster that `first` leads, with `others` as voters."""
        for name in (first, *others):
            await self.start(name)
        await self.ask(first, "init")
        await self.new_leader()
        for name in others:
            await self.ask(first, "add_peer", id=name, addr=f"{name}:9700")
        await self.until(self.is_calm)

    until = staticmethod(eventually)

    @property
    def leader(self) -> str | None:
        """The only node that leads with a lease, or None."""
        now = trio.current_time()
        leading = [n for n, p in self.up.items() if p.raft.lease_end > now and n not in self.paused]
        return leading[0] if len(leading) == 1 else None

    async def new_leader(self, *old: str, seconds: float = LIMIT_SECONDS) -> str:
        """Wait until a node other than `old` leads and has committed an entry of its term."""

        def leads() -> bool:
            leader = self.leader
            if leader is None or leader in old:
                return False
            raft = self.up[leader].raft
            return raft.leader is not None and raft.commit_index >= raft.leader.term_start

        await self.until(leads, seconds)
        leader = self.leader
        assert leader is not None
        return leader

    def follower(self) -> str:
        return next(name for name in sorted(self.up) if name != self.leader)

    def is_calm(self) -> bool:
        """Return whether all nodes follow one leader and have applied its whole log."""
        leader = self.leader
        if leader is None or self.paused:
            return False
        indexes = {
            (p.raft.leader_id, p.raft.log.last_index, p.machine.applied_index)
            for p in self.up.values()
        }
        last_index = self.up[leader].raft.log.last_index
        return indexes == {(leader, last_index, last_index)}

    def digests(self) -> set[str]:
        return {process.machine.digest() for process in self.up.values()}

    def members(self) -> dict[str, bool]:
        """Return whether each member votes, according to the leader."""
        assert self.leader is not None
        members = self.up[self.leader].raft.log.configuration.members
        return {member.id: member.voter for member in members}


def overlapping(leaderships: Sequence[Leadership]) -> list[tuple[Leadership, Leadership]]:
    """Return the pairs of leaderships in which two nodes acted at once."""
    periods = sorted(
        (
            (begin, end, leadership)
            for leadership in leaderships
            for begin, end in leadership.periods
        ),
        key=lambda period: period[:2],
    )
    return [
        (one, other)
        for i, (_, one_end, one) in enumerate(periods)
        for begin, other_end, other in periods[i + 1 :]
        if one is not other and begin < min(one_end, other_end)
    ]
