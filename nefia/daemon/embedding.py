"""Runs a node inside another program, with that program's state machine and service.

The node has everything that a daemon has, including the admin socket. Signals and systemd are
left to the program. See docs/guides/embedding.md; `nefia` exports the public names.
"""

import inspect
import json
import os
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast, overload

import trio

from nefia import config as configuration
from nefia.base.clock import BootClock
from nefia.base.errors import (
    InvalidArgument,
    InvalidConfiguration,
    NefiaError,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
    unwrapped,
)
from nefia.base.text import format_duration
from nefia.config import Config
from nefia.config.validation.cluster import MIN_STOP_BUDGET, needs_nftables
from nefia.daemon.daemon import Daemon
from nefia.daemon.embedded_kv import EmbeddedKv, serve_fenced
from nefia.daemon.logs import configure_for_program
from nefia.daemon.runtime import require_assertions
from nefia.services.interface import Tenure
from nefia.state.application import StateMachine
from nefia.state.commands import ApplicationCommand, validate
from nefia.state.machine import Machine
from nefia.state.records import ApplicationOutcome, unless_refused

"""The type of the program's state machine, or None if it has none."""

_OVER = "this node has stopped or failed"


def load_config(path: str | os.PathLike[str], *, state_dir: str | None = None) -> Config:
    """Load the nefia.yaml at `path`. `state_dir` overrides the file's state directory.

    Raises InvalidConfiguration, which lists all mistakes, and Permission if the file is unreadable.
    """
    is_root = os.geteuid() == 0
    return configuration.load(Path(path), state_dir=state_dir, environ=os.environ, is_root=is_root)


class EmbeddedNode[M: StateMachine | None]:
    """The node that `open_node` yields. Use it only from tasks of the same event loop."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._calls: set[trio.CancelScope] = set()
        self._over = False
        self._daemon: Daemon
        self.kv = EmbeddedKv(self.ask, lambda: self._over)
        """The replicated key-value store."""

    async def apply(self, command: bytes, *, request_id: str = "", forward: bool = False) -> bytes:
        """Commit `command` on a majority's disks, and return the state machine's answer.

        With a `request_id`, the command is applied once however often it is repeated within an
        hour. With `forward`, a follower forwards it to the leader.

        After OutcomeUnknown the command may have been applied. Nothing has changed after Refused
        (from the machine), NotLeader, NoLeader, NoQuorum, Overloaded, TooLarge, Conflict,
        NotInitialized, OtherMachine or NewerFormat.
        """
        self._require_machine()
        if type(command) is not bytes:
            raise InvalidArgument(f"a command must be bytes, not {type(command).__name__}")
        change = ApplicationCommand(self._name, command)
        with self._call(OutcomeUnknown(_OVER, request_id=request_id or None)):
            node = self._daemon.node
            try:
                node.membership.check_machine(self._name)
                outcome = await node.replica.change(change, request_id)
            except NotLeader:
                if not forward:
                    raise
                return await self._forward(command, request_id)
        outcome = unless_refused(outcome)
        assert isinstance(outcome, ApplicationOutcome)
        return outcome.result

    async def _forward(self, command: bytes, request_id: str) -> bytes:
        text = b64encode(command).decode()
        named = {"request_id": request_id} if request_id else {}
        answer = await self.ask("apply", machine=self._name, command=text, forward=True, **named)
        return b64decode(answer["result"])

    async def read(self) -> M:
        """Return the leader's state machine, with all changes that were acknowledged before this
        call.

        Read it before the next Trio checkpoint, and never change it. Raises NotLeader, NoLeader,
        NoQuorum, Overloaded and NotInitialized.
        """
        self._require_machine()
        with self._call(ShuttingDown(_OVER)):
            return self._of(await self._daemon.node.replica.read())

    def local(self) -> M:
        """Return this node's state machine, which may be stale. The rules of `read` apply."""
        self._require_machine()
        return self._of(self._daemon.node.replica.applier.machine)

    async def ask(self, action: str, **params: Any) -> dict[str, Any]:
        """Return the result of an admin action (docs/reference/admin-api.md). Raises NefiaError."""
        unknown = OutcomeUnknown(_OVER, request_id=params.get("request_id"))
        with self._call(unknown):
            line = json.dumps({"action": action, **params}).encode()
            answer = json.loads(await self._daemon.answer(line))
        if not answer["ok"]:
            raise NefiaError.from_json(answer["error"])
        result: dict[str, Any] = answer["result"]
        return result

    @property
    def leads(self) -> bool:
        """True if this node believes that it leads. Only `apply` and `read` confirm that."""
        return not self._over and self._daemon.node.leads

    def _require_machine(self) -> None:
        if not self._name:
            raise InvalidArgument(
                "this node has no state machine", hint="pass machine= to open_node"
            )

    def _of(self, machine: Machine) -> M:
        assert machine.application is not None
        return cast(M, machine.application.machine)

    @contextmanager
    def _call(self, over: NefiaError) -> Iterator[None]:
        """Raise `over` in the block if the node stops meanwhile."""
        if self._over:
            raise ShuttingDown(_OVER)
        with trio.CancelScope() as scope:
            self._calls.add(scope)
            try:
                yield
            finally:
                self._calls.discard(scope)
        if scope.cancelled_caught:
            raise over

    def _end(self) -> None:
        self._over = True
        for scope in self._calls:
            scope.cancel()


type ServeNode[M: StateMachine | None] = Callable[[EmbeddedNode[M], Tenure], Awaitable[None]]


@overload
def open_node[S: StateMachine](
    config: Config, *, machine: Callable[[], S], serve: ServeNode[S] | None = None
) -> AbstractAsyncContextManager[EmbeddedNode[S]]: ...


@overload
def open_node(
    config: Config, *, machine: None = None, serve: ServeNode[None] | None = None
) -> AbstractAsyncContextManager[EmbeddedNode[None]]: ...


@asynccontextmanager
async def open_node(
    config: Config,
    *,
    machine: Callable[[], StateMachine] | None = None,
    serve: ServeNode[Any] | None = None,
) -> AsyncIterator[EmbeddedNode[Any]]:
    """Run a node for the duration of the block. `machine()` returns an empty state machine.

    A program that only wants to lead needs no `machine`. Its node then has no `apply`, `read` and
    `local`, which raise InvalidArgument.

    `serve(node, tenure)` runs only on the leader. It is cancelled when the tenure ends, and
    restarted if it ends earlier. `tenure.term` is the fencing token.

    Leaving the block is a planned stop, even after an exception or a cancellation. It takes up to
    10 s, and the stop time of each service.

    The node logs through structlog or `logging` if the program has configured one of them by now,
    and otherwise as the daemon does.

    Raises InvalidArgument and InvalidConfiguration. An error that ends the node cancels the block
    and is raised too: DiskFailed at the start, DataDamaged, DataInUse, OtherMachine, MachineFailed
    and others.
    """
    _check_process()
    configure_for_program(os.environ)
    if serve is not None:
        _check_stop_budget(config)
    node: EmbeddedNode[Any] = EmbeddedNode(_name_of(machine()) if machine else "")
    service = partial(serve_fenced, partial(serve, node)) if serve else None
    daemon = node._daemon = Daemon(config, machine, service)
    failure: BaseException | None = None
    try:
        async with trio.open_nursery() as nursery:
            everything = await nursery.start(_run, daemon, node)
            try:
                yield node
            except BaseException as error:
                failure = error
                raise
            finally:
                with trio.CancelScope(shield=True):
                    if not node._over:
                        await daemon.stop(everything, "its program leaves the node")
    except BaseExceptionGroup as group:
        if group.exceptions != (failure,):
            failure = unwrapped(group)
    if failure is not None:
        raise failure


async def _run[M: StateMachine | None](
    daemon: Daemon,
    node: EmbeddedNode[M],
    task_status: trio.TaskStatus[trio.CancelScope] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run the daemon. Once started it is shielded, so that only a planned stop ends it."""
    try:
        with trio.CancelScope() as scope:
            async with daemon.opened() as nursery:
                await daemon.start(nursery)
                scope.shield = True
                task_status.started(nursery.cancel_scope)
    finally:
        node._end()


def _check_process() -> None:
    require_assertions()
    if not isinstance(trio.lowlevel.current_clock(), BootClock):
        raise InvalidConfiguration(
            "nefia needs a clock that keeps running while the machine is suspended",
            hint="trio.run(main, clock=nefia.BootClock())",
        )


def _check_stop_budget(config: Config) -> None:
    """Refuse a budget that only virtual IPs may have: nftables does not fence `serve`."""
    raft = config.cluster.raft
    needs_fence = config.cluster.enabled or config.services
    if needs_fence and needs_nftables(raft.heartbeat_timeout - raft.leader_lease):
        raise InvalidConfiguration(
            f"serve needs at least {format_duration(MIN_STOP_BUDGET)} between leader_lease and "
            "heartbeat_timeout, to stop once the lease is lost",
            hint="write a shorter leader_lease or a longer heartbeat_timeout",
        )


def _name_of(machine: StateMachine) -> str:
    """Return the machine's name. Raises InvalidArgument if the machine cannot work."""
    validate(ApplicationCommand(machine.name, b""))
    if inspect.isgeneratorfunction(machine.snapshot):
        raise InvalidArgument(
            f"snapshot of the state machine {machine.name} is a generator function, whose body "
            "would run only after later commands",
            hint="return a list, or an iterator over something that never changes",
        )
    return machine.name
