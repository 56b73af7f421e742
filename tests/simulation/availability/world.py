"""A simulated cluster that suffers lasting and recurring faults."""

import math
from itertools import count, cycle

import trio
from attrs import evolve

from nefia.api.remarks.causes import ToldToCampaign
from nefia.base.errors import NefiaError
from nefia.raft.effects import Notice, Role, RoleChanged
from nefia.raft.timing import Options
from tests.node.cluster import SETTINGS, Process
from tests.node.service_stubs import Life
from tests.simulation.availability.faults import Fault, Kind
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_world import SERVICES, World

MTU_BYTES = 1400
LARGE_BYTES = 3000
BULK_BYTES = 250_000
"""The size of the changes that fill the queue of a narrow link."""
START_SECONDS = 0.01
"""How long a service takes to start, without a fault."""
NOTICE_SECONDS = 0.1
"""The oracle gets this long to notice that a switchover is about to stop the services."""


class FaultyWorld(World):
    """Its nodes have the default timeouts, except for those in `options`."""

    def __init__(self, nursery: trio.Nursery, scenario: Scenario, journal: Journal) -> None:
        super().__init__(nursery, scenario, journal)
        self.settings = evolve(SETTINGS, snapshots=scenario.snapshots)
        self.options: dict[str, Options] = {}
        self.faults: list[Fault] = []
        self.leaving: str | None = None
        """The member whose removal an operator is waiting for."""
        self.switchovers = 0
        """How many switchovers an operator is waiting for."""
        self.cuts = 0
        """How often a flapping link has dropped, a daemon has paused, or a queue was filled."""
        self.handed_terms: set[int] = set()
        """The terms that a switchover or a resignation has begun, and not a timeout."""
        self._pushes = count()

    def options_of(self, name: str) -> Options:
        return self.options.get(name, self.settings.options)

    def sync_seconds(self, name: str) -> float:
        """Return how long a sync takes on a slow disk, and 0 for any other."""
        return self.disks[name].sync_seconds

    def nodes_with(self, kind: Kind) -> set[str]:
        return {name for each in self.faults if each.kind is kind for name in each.nodes}

    # Results.

    def _watch_leaderships(self, process: Process) -> None:
        super()._watch_leaderships(process)
        process.node.replica.notice_observers.append(self._note_handed_term)

    def _note_handed_term(self, notice: Notice) -> None:
        match notice:
            case RoleChanged(new=Role.CANDIDATE, reason=ToldToCampaign()):
                self.handed_terms.add(notice.term)

    def serving(self) -> set[Life]:
        return {life for life in self.services.lives.running() if life.service in SERVICES}

    @property
    def owner(self) -> str | None:
        """The node that runs all services, if there is one."""
        lives = self.serving()
        return next(iter(lives)).node if len(lives) == len(SERVICES) else None

    async def write(self, name: str | None, size_bytes: int, **params: str) -> bool:
        """Return whether the node acknowledges a change of this size."""
        if name not in self.up or name in self.paused:
            return False
        args = {"payload": "x" * size_bytes, "request_id": f"push {next(self._pushes)}"}
        args |= params
        said = await self.call(name, "probe", "queue_push", args, self.settings.apply_timeout)
        return said is not None and bool(said["ok"])

    # Faults.

    def inflict(self, fault: Fault, nursery: trio.Nursery) -> None:
        """Begin a fault. One that recurs does so until `nursery` is cancelled."""
        self.journal.count(f"fault lasting {fault.kind}")
        self.journal.record("-", f"fault: {fault}")
        self.faults.append(fault)
        for name in fault.nodes:
            self._break_node(fault, name)
        self._break_links(fault)
        match fault.kind:
            case Kind.FLAP:
                nursery.start_soon(self._flap, fault)
            case Kind.SWITCHOVER:
                nursery.start_soon(self._switch_over, *fault.nodes)
            case Kind.PAUSES | Kind.TURNS:
                nursery.start_soon(self._keep_pausing, fault)
            case Kind.NARROW:
                nursery.start_soon(self._keep_filling_queues, fault)

    def _break_links(self, fault: Fault) -> None:
        match fault.kind:
            case Kind.CUT:
                self.block(fault.pairs)
            case Kind.NARROW:
                for name in fault.nodes:
                    self.network.narrow_down(name, fault.bytes_per_second, fault.seconds)
            case Kind.DELAY:
                self._delay(fault)
            case Kind.MTU:
                for pair in fault.pairs:
                    self.network.set_mtu(*pair, MTU_BYTES, both=False)
            case Kind.DIALS:
                self.network.no_dials.update(fault.pairs)
        if fault.kind in (Kind.UDP, Kind.PORT):
            self.network.no_udp.update(fault.pairs)
        if fault.kind in (Kind.TCP, Kind.PORT):
            self.network.no_tcp.update(fault.pairs)

    def _break_node(self, fault: Fault, name: str) -> None:
        match fault.kind:
            case Kind.CRASH:
                self.bring_down(name)
            case Kind.FREEZE if name in self.up and name not in self.paused:
                self.pause(name)
            case Kind.UNFIT:
                self.services.links_down[name].set(True)
            case Kind.STALLED:
                self.disks[name].stall()
            case Kind.SLOW:
                self.disks[name].sync_seconds = max(fault.seconds, self.sync_seconds(name))
            case Kind.SLOW_START:
                service = self.services.guards[name].services[0]
                service.start_seconds = max(fault.seconds, service.start_seconds)

    def _delay(self, fault: Fault) -> None:
        for source, target in fault.pairs:
            directions = 2 if (target, source) in fault.pairs else 1
            seconds = fault.seconds / directions
            self.network.add_delay(source, target, seconds, fault.jitter / directions)

    async def _switch_over(self, target: str) -> None:
        self.switchovers += 1
        try:
            await trio.sleep(NOTICE_SECONDS)
            if self.leader:
                await self.order(self.leader, "transfer_leader", to=target)
                self.journal.count("switchovers")
        except NefiaError as error:
            self.journal.record("op", f"no switchover to {target}: {error}")
        finally:
            self.switchovers -= 1

    async def _flap(self, fault: Fault) -> None:
        while True:
            self.cuts += 1
            self.journal.record("-", f"cut {self.cuts}, for {fault.seconds:.2f} s")
            block = self.block(fault.pairs)
            await trio.sleep(fault.seconds)
            self.unblock(block)
            await trio.sleep(fault.pause)

    async def _keep_pausing(self, fault: Fault) -> None:
        for name in cycle(fault.nodes):
            if name in self.up and name not in self.paused:
                self.cuts += 1
                self.journal.record(name, f"pause {self.cuts}, for {fault.seconds:.2f} s")
                self.pause(name)
            await trio.sleep(fault.seconds)
            if name in self.paused and name not in self.nodes_with(Kind.FREEZE):
                self.resume(name)
                self._break_again(name)
            await trio.sleep(fault.pause)

    async def _keep_filling_queues(self, fault: Fault) -> None:
        while True:
            self.cuts += 1
            self.journal.record("-", f"large change {self.cuts}")
            await self.write(self.leader, BULK_BYTES, key="bulk")  # The state keeps only one.
            await trio.sleep(fault.pause)

    async def start_again(self, name: str) -> None:
        """Start a node that was killed. Its other faults go on."""
        await self.bring_up(name)
        self.journal.count("fault restart")
        crash = Fault(Kind.CRASH, (name,))
        self.faults = [each for each in self.faults if each != crash]
        self.faults.append(Fault(Kind.RESTARTED, (name,)))
        self._break_again(name)

    def _break_again(self, name: str) -> None:
        """Restore the faults that a start or the end of a pause has undone."""
        for fault in self.faults:
            if name in fault.nodes:
                self._break_node(fault, name)

    async def end_faults(self) -> None:
        self.journal.record("-", "all is healed")
        self.faults.clear()
        self.blocks.clear()
        self.apply_blocks()
        self.network.open_firewalls()
        self.network.delays.clear()
        self.network.narrow.clear()
        for pair in list(self.network.mtus):
            self.network.set_mtu(*pair, math.inf)
        for name in self.names:
            if name in self.paused:
                self.resume(name)
            self.disks[name].release()
            self.disks[name].sync_seconds = 0.0
            self.services.links_down[name].set(False)
            self.services.guards[name].services[0].start_seconds = START_SECONDS
            await self.bring_up(name)
