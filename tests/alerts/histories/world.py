"""Three real nodes with real alerts, and a record of what holds in each second."""

from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import NamedTuple
from unittest.mock import patch

import trio
from attrs import define, evolve, field

from nefia.alerts import wording
from nefia.alerts.message import Message
from nefia.api.remarks import Remark
from nefia.api.remarks.gateways import GatewayWithoutNat
from nefia.api.remarks.node import LowDisk
from nefia.api.services import ServiceDetail
from nefia.base.errors import NefiaError
from nefia.raft.timing import Options
from tests.alerts.simulated import MAIL, MONITOR, Phone, Sent
from tests.node.cluster import SETTINGS, Cluster, Process
from tests.node.service_stubs import ServiceCluster, StubService

NODES = ("n1", "n2", "n3")
SERVICE = "vpn"
DEVICES = 3
OPTIONS = Options(heartbeat_timeout=3.0, election_timeout=3.0, leader_lease=1.5)
"""A third of the usual heartbeats makes a history cheaper."""
PING_SECONDS = 3.0


class Truth(NamedTuple):
    at: float
    away: frozenset[str]
    """The machines that are off, or cut off."""
    in_maintenance: frozenset[str]
    full_disks: frozenset[str]
    runs_on: str | None
    is_stopped: bool
    """An operator has stopped the service."""
    lacks_nat: bool
    are_devices_lost: bool
    """No device has followed the last move."""
    is_dark: bool
    """All machines are off."""
    does_channel_work: bool
    term: int
    """The newest term of any node, which tells when a new leader begins its times again."""

    @property
    def has_quorum(self) -> bool:
        return len(self.away) <= 1

    @property
    def is_outage(self) -> bool:
        return self.runs_on is None or self.lacks_nat


class Made(NamedTuple):
    message: Message
    truth: Truth
    is_queued: bool


class Episode(NamedTuple):
    name: str
    start: float
    end: float
    allowed_messages: int


@define
class Record:
    sent: list[Sent]
    seconds: list[Truth] = field(factory=list)
    made: list[Made] = field(factory=list)
    episodes: list[Episode] = field(factory=list)
    crashes: list[float] = field(factory=list)
    story: list[str] = field(factory=list)


class World:
    def __init__(self, nursery: trio.Nursery, seed: int) -> None:
        self.nodes = Cluster(nursery, seed=seed, settings=evolve(SETTINGS, options=OPTIONS))
        self.services = ServiceCluster(self.nodes, nursery, (SERVICE,))
        self.phone = Phone(self.nodes, MAIL, MONITOR)
        self.record = Record(self.phone.sent)
        self.away: set[str] = set()
        self.in_maintenance: set[str] = set()
        self.full_disks: set[str] = set()
        self.is_stopped = False
        self.lacks_nat = False
        self.devices_stuck_on: str | None = None
        """The devices reach a hub only on this node."""
        self._started = self.nodes.started
        self.nodes.started = self._equip

    def _equip(self, process: Process) -> None:
        def warnings() -> Iterator[Remark]:
            if process.name in self.full_disks:
                yield LowDisk(1 << 20, 1 << 34)
            if self.lacks_nat and self.truth().runs_on == process.name:
                yield GatewayWithoutNat(SERVICE, "no module")

        self._started(process)
        process.node.conditions.add_source(warnings)
        self.service_on(process.name).status = self._detail
        self.service_on(process.name).attendance = self._call_devices

    def _detail(self) -> ServiceDetail:
        return ServiceDetail(connected_count=0 if self.truth().are_devices_lost else DEVICES)

    async def _call_devices(self, since: float, deadline: float):
        from nefia.node.outages.attendance import Attendance

        if self.truth().are_devices_lost:
            await trio.sleep_until(deadline)
            return Attendance(DEVICES, 0, None)
        return Attendance(DEVICES, DEVICES, trio.current_time())

    def service_on(self, name: str) -> StubService:
        return self.services.guards[name].services[0]

    def truth(self) -> Truth:
        runs_on = next((life.node for life in self.services.lives.running()), None)
        return Truth(
            at=trio.current_time(),
            away=frozenset(self.away),
            in_maintenance=frozenset(self.in_maintenance),
            full_disks=frozenset(self.full_disks),
            runs_on=runs_on,
            is_stopped=self.is_stopped,
            lacks_nat=self.lacks_nat,
            are_devices_lost=self.devices_stuck_on not in (None, runs_on),
            is_dark=not self.nodes.up,
            does_channel_work=not self.phone.broken,
            term=max((each.node.term for each in self.nodes.up.values()), default=0),
        )

    def say(self, what: str) -> None:
        self.record.story.append(f"{trio.current_time():6.0f} {what}")

    async def command(self, action: str, **params: object) -> None:
        """An operator repeats a command until it works."""
        self.say(f"{action} {params}")
        for _ in range(600):
            with suppress(NefiaError):
                if leader := self.nodes.leader:
                    await self.nodes.ask(leader, action, **params)
                    return
            await trio.sleep(1)
        raise AssertionError(f"{action} has never worked")

    @asynccontextmanager
    async def without(self, *names: str, has_power: bool = False) -> AsyncIterator[None]:
        self.say(f"{', '.join(names)}: {'cut off' if has_power else 'no power'}")
        self.away |= {*names}
        for name in names:
            self.nodes.isolate(name)
            if not has_power:
                self.nodes.crash(name)
                self.services.guards[name].end_all()
        yield
        self.nodes.heal()
        for name in sorted(self.away - {*names}):
            self.nodes.isolate(name)
        for name in names:
            if not has_power:
                await self.nodes.restart(name)
        self.away -= {*names}
        self.say(f"{', '.join(names)}: back")

    async def keep_record(self) -> None:
        while True:
            self.record.seconds.append(self.truth())
            await trio.sleep(1)

    def recording(self, name: str):
        """Wrap a function of `wording`, to note the truth of the moment when a message is made."""
        make = getattr(wording, name)

        def made(*arguments) -> Message:
            message = make(*arguments)
            self.record.made.append(Made(message.inert(), self.truth(), name == "report"))
            self.say(f"    [{message.title}] {' | '.join(filter(None, message.body.splitlines()))}")
            return message

        return patch.object(wording, name, made)


@asynccontextmanager
async def open_world(seed: int = 1) -> AsyncIterator[World]:
    with ExitStack() as patches:
        patches.enter_context(patch("nefia.net.interfaces.MAX_PING_SECONDS", PING_SECONDS))
        async with trio.open_nursery() as nursery:
            world = World(nursery, seed)
            for name in ("report", "quorum_lost", "quorum_back", "unworded"):
                patches.enter_context(world.recording(name))
            await world.nodes.form(*NODES)
            await trio.sleep(5)
            nursery.start_soon(world.keep_record)
            yield world
            nursery.cancel_scope.cancel()
