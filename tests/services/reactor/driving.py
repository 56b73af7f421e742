"""Test drivers: a Reactor on a state machine that commits at once, and beacons that talk to it."""

import json
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, cast

import trio
from attrs import define, evolve, field
from trio_websocket import WebSocketConnection

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import NefiaError
from nefia.base.streams import TcpNetwork
from nefia.config.schema.reactor import (
    ActionConfig,
    EnqueueConfig,
    MatchConfig,
    ReactorConfig,
    RuleConfig,
)
from nefia.net.handshake import ClusterView
from nefia.node.node import Node
from nefia.services.interface import Tenure
from nefia.services.reactor.sender import open_beacon
from nefia.services.reactor.service import Reactor
from nefia.state.codec import FEATURES
from nefia.state.commands import AdvanceTime, Command, validate
from nefia.state.machine import Machine
from nefia.state.records import Outcome, Task
from tests.processes import free_ports
from tests.state.state_driver import Driver
from tests.waiting import LIMIT_SECONDS

POLL_SECONDS = 0.01
TENURE = Tenure(node_id="n1", cluster_id="c", term=7, reason="elected")
ENQUEUE = EnqueueConfig(queue="events")
EVENT = {"id": "1", "type": "disk.usage", "host": "web-1", "severity": "warning", "data": {"n": 1}}


@define(eq=False)
class FakeNode:
    """Commits each change at once.

    If `error` is set, it is raised instead, and with `loses` the change is applied all the same.
    Changes wait while `gate` is an unset event.
    """

    driver: Driver = field(factory=Driver)
    error: NefiaError | None = None
    loses: bool = False
    gate: trio.Event | None = None
    commands: list[Command] = field(factory=list)
    attempts: int = 0
    feature_level: int = FEATURES
    failure: None = None
    leader: tuple[str | None, str | None] = ("n1", "10.0.0.1:9700")
    applied: trio.Event = field(factory=trio.Event)
    """This event is never set, because the fake has no history."""

    @property
    def replica(self) -> FakeNode:
        return self

    @property
    def waiters(self) -> FakeNode:
        return self

    @property
    def applier(self) -> FakeNode:
        return self

    @property
    def machine(self) -> Machine:
        return self.driver.machine

    async def change(self, command: Command, client: object = None) -> Outcome:
        await trio.lowlevel.checkpoint()
        validate(command)
        self.attempts += 1
        if self.gate is not None:
            await self.gate.wait()
        if self.error is not None:
            if self.loses:
                self._run_task(command)
            raise self.error
        return self._run_task(command)

    def _run_task(self, command: Command) -> Outcome:
        self.commands.append(command)
        self.driver.now_ms = 1_000_000 + round(trio.current_time() * 1000)
        return self.driver.do(command)

    async def wait(self, queue: str, hosts: tuple[str, ...], seconds: float) -> None:
        [host] = hosts
        with trio.move_on_after(seconds):
            while not self.driver.machine.ready(queue, host):
                await trio.sleep(POLL_SECONDS)
                due_ms = self.driver.machine.next_ready_ms(queue, host)
                expiry_ms = self.driver.machine.next_expiry_ms()
                soonest = min(each for each in (due_ms, expiry_ms, math.inf) if each is not None)
                if soonest <= 1_000_000 + trio.current_time() * 1000:
                    self._run_task(AdvanceTime())

    def view(self) -> ClusterView:
        leader_id, leader_addr = self.leader
        return ClusterView(
            state="Follower", term=7, leader_id=leader_id, leader_addr=leader_addr, members=()
        )

    def tasks(self, queue: str) -> list[Task]:
        return list(self.driver.machine.list_tasks(queue, limit=1000)[0])


def rule(*do: ActionConfig, name: str = "rule", **match: Any) -> RuleConfig:
    return RuleConfig(name=name, match=MatchConfig(**match), do=do)


def reactor_config(*rules: RuleConfig, **fields: Any) -> ReactorConfig:
    fields = {"listen": f"127.0.0.1:{free_ports(1)[0]}"} | fields
    return ReactorConfig(name="reactor", rules=rules or (rule(ENQUEUE),), **fields)


class RecordingNetwork(TcpNetwork):
    """Remembers the listeners that it opened last, in `listening`."""

    listening: Sequence[trio.SocketListener] = ()

    async def listen(self, bind_addr: str) -> Sequence[trio.SocketListener]:
        listeners = await super().listen(bind_addr)
        self.listening = [each for each in listeners if isinstance(each, trio.SocketListener)]
        return self.listening


@define(eq=False)
class RunningReactor:
    """A running Reactor that listens at `url`."""

    reactor: Reactor
    node: FakeNode
    network: RecordingNetwork

    @property
    def url(self) -> str:
        scheme = "wss" if self.reactor.config.tls_cert_file else "ws"
        return f"{scheme}://{self.reactor.config.listen}"

    async def reload(self, **fields: Any) -> None:
        self.reactor.config = evolve(self.reactor.config, **fields)
        await self.reactor.reload()


def make_reactor(
    config: ReactorConfig,
    node: FakeNode,
    nursery: trio.Nursery,
    network: RecordingNetwork | None = None,
) -> Reactor:
    return Reactor(
        config,
        node=cast("Node", node),
        clock=TrioNodeClock(),
        network=network or RecordingNetwork(10.0),
        nursery=nursery,
    )


@asynccontextmanager
async def started(
    config: ReactorConfig | None = None, node: FakeNode | None = None
) -> AsyncIterator[RunningReactor]:
    node, network = node or FakeNode(), RecordingNetwork(10.0)
    async with trio.open_nursery() as nursery:
        reactor = make_reactor(config or reactor_config(), node, nursery, network)
        await reactor.start(TENURE)
        yield RunningReactor(reactor, node, network)
        nursery.cancel_scope.cancel()


def connected(url: str, **options: Any) -> AbstractAsyncContextManager[WebSocketConnection]:
    """Connect to `url` as a beacon."""
    return open_beacon(url, TrioNodeClock(), **options)


async def say(beacon: WebSocketConnection, message: Any) -> None:
    await beacon.send_message(message if isinstance(message, str) else json.dumps(message))


async def heard(beacon: WebSocketConnection) -> Any:
    with trio.fail_after(LIMIT_SECONDS):
        return json.loads(await beacon.get_message())


async def asked(beacon: WebSocketConnection, message: Any) -> Any:
    await say(beacon, message)
    return await heard(beacon)
