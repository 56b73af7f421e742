"""A fake node with ideal replication, and an in-process client of its admin API."""

import json
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import AbstractContextManager
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import trio

from nefia.admin.actions.dispatcher import Dispatcher
from nefia.admin.actions.session import SessionLifetimes
from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, Result, encode_answer
from nefia.admin.server import is_one_command
from nefia.api.services import ServiceStatus
from nefia.base.errors import NefiaError, NotLeader, OtherMachine, Overloaded
from nefia.node import node as node_module
from nefia.node.leader_services import LeaderServices
from nefia.node.watchers import Watcher
from nefia.state.codec import FEATURES
from nefia.state.commands import Change, Command, validate
from nefia.state.machine import Machine
from nefia.state.records import Outcome

START_MS = 1_000
WALL_MS = 1_767_323_045_006
"""2026-01-02T03:04:05.006Z."""
TUNNEL = ServiceStatus(
    name="wg0",
    kind="wireguard",
    state="running",
    since_ms=0,
    term=1,
    error=None,
    failures=0,
    stop_timeout_ms=10_000,
)


class Node:
    """A leader that commits each change at once, or a follower. Its time stands still.

    It plays all parts of a node except the services.
    """

    def __init__(self) -> None:
        self.state = Machine()
        self.time_ms = START_MS
        self.leads = True
        self.forwarded: list[tuple[dict[str, Any], float | None]] = []
        self.asked: list[tuple[Any, ...]] = []
        """The calls that the membership and the services have received."""
        self.reads: list[bool] = []
        self.changes: list[Command] = []
        self.waits: list[float] = []
        self.pushed = trio.Event()

    @property
    def replica(self) -> Node:
        return self

    applier = history = membership = placement_requests = bootstrapper = snapshotter = replica
    waiters = watchers = raft = repair = replica
    calls = forwarder = replica
    takes_batches = False
    node_id = "n1"
    lacks_snapshot = False
    feature_level = FEATURES
    configuration = SimpleNamespace(ids=("n1", "n2", "n3"))
    scheduler = SimpleNamespace(status=lambda service: None)
    drift_monitor = SimpleNamespace(apply_files=lambda service: None)

    @property
    def services(self) -> _Services:
        return _Services(self)

    def require_leader(self) -> None:
        if not self.leads:
            raise NotLeader("not the leader", leader_id="n2", leader_addr="h:1")

    async def change(self, command: Command, request_id: str, client: object) -> Outcome:
        await trio.lowlevel.checkpoint()
        return self._apply(command, request_id)

    def propose(self, changes, settle, client):
        ended = []
        for position, (command, request_id) in enumerate(changes):
            try:
                ended.append((position, self._apply(command, request_id)))
            except NefiaError as error:
                ended.append((position, error))
        settle(ended)

    def serve_without_task(self, call, handler):
        pass

    def proceed(self):
        pass

    def _apply(self, command, request_id):
        validate(command, request_id)
        self.require_leader()
        self.changes.append(command)
        change = Change(self.time_ms, request_id, command)
        return self.state.apply(self.state.applied_index + 1, [change])[0]

    async def read(self) -> Machine:
        await trio.lowlevel.checkpoint()
        self.reads.append(True)
        self.require_leader()
        return self.state

    @property
    def machine(self) -> Machine:
        return self.state

    async def consistent_machine(self) -> Machine:
        await trio.lowlevel.checkpoint()
        self.reads.append(False)
        return self.state

    def check_machine(self, name: str) -> None:
        raise OtherMachine(f"{name} is not here")

    def status(self) -> dict[str, Any]:
        return {"node_id": "n1"}

    async def list_members(self) -> dict[str, Any]:
        return {"members": []}

    async def bootstrap(self, *, force: bool) -> str:
        return "c0ffee"

    async def take(self) -> SimpleNamespace:
        """Take a snapshot."""
        return SimpleNamespace(place=SimpleNamespace(index=7, term=2), data_bytes=90)

    async def add(self, node_id: str, address: str, **options: Any) -> dict[str, Any]:
        self.require_leader()
        self.asked.append(("add", node_id, address, options))
        return {"changed": True}

    async def remove(
        self, node_id: str, *, judge: Callable[[], None], **options: Any
    ) -> dict[str, Any]:
        judge()
        self.asked.append(("remove", node_id, options))
        return {"changed": True}

    async def transfer(self, to: str | None, reason: str, force: bool = False) -> dict[str, Any]:
        self.require_leader()
        self.asked.append(("transfer", to, reason))
        return {"leader_id": to}

    async def record(self, what: Any) -> None:
        self.asked.append(("told", what.service, what.change))

    async def forward(
        self, request: dict[str, Any], timeout_seconds: float | None = None, *, waits: bool = False
    ) -> dict[str, Any]:
        self.forwarded.append((json.loads(msgspec.json.encode(request)), timeout_seconds))
        return {"forwarded": True}

    async def wait(
        self, queue: str, hosts: tuple[str, ...], seconds: float, in_order: bool = False
    ) -> None:
        self.waits.append(seconds)
        with trio.move_on_after(seconds):
            await self.pushed.wait()
            self.pushed = trio.Event()

    def wall_offset_ms(self) -> int:
        return WALL_MS - START_MS

    def watch(self, topics: Collection[str]) -> AbstractContextManager[Watcher]:
        raise Overloaded("this node cannot be watched")


class _Services(LeaderServices):
    def __init__(self, node: Node) -> None:
        self._node = node

    def status(self) -> list[ServiceStatus]:
        return [TUNNEL]

    def restart(self, name: str) -> None:
        self._node.asked.append(("restart", name))

    async def reload(self, name: str) -> None:
        self._node.asked.append(("reload", name))


async def ask(node: Node, action: str, **params: Any) -> dict[str, Any]:
    """Return the result as a client gets it, encoded and decoded by the protocol."""
    request = parse_request(json.dumps({"action": action, **params}).encode())
    assert isinstance(request, AdminRequest), request
    handler = Dispatcher(
        cast("node_module.Node", node), SessionLifetimes(ttl_ms=3_600_000, idle_timeout_ms=60_000)
    )
    ended: list[Result] = []
    if is_one_command(request) and (node.leads or not request.forward):
        handler.propose([request], lambda answers: ended.extend(result for _, result in answers))
    elif rest := handler.handle(request, ended.append):
        assert not isinstance(rest, AsyncGenerator)
        await rest()
    (end,) = ended
    if isinstance(end, NefiaError):
        raise end
    answer = json.loads(encode_answer(None, end))
    assert answer["ok"], answer
    result: dict[str, Any] = answer["result"]
    return result
