"""The MCP tools. Each sends admin requests to the daemon, as the command line does."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, Protocol, TypeVar

import trio
from attrs import define, field, frozen
from mcp_types import ToolAnnotations

from nefia.admin import READING_ACTIONS
from nefia.admin.why import explain, needs_leader_services
from nefia.base.errors import NefiaError, Permission
from nefia.cli.mcp.models import (
    Added,
    Address,
    Changed,
    Cursor,
    DryRun,
    EventList,
    Force,
    Forward,
    Limit,
    Local,
    Members,
    NewCluster,
    NodeId,
    OneTask,
    Only,
    QueuePage,
    Reason,
    ServiceList,
    SessionPage,
    ShownEvent,
    ShownQueue,
    ShownService,
    ShownSession,
    ShownTask,
    StateOfTask,
    Status,
    TaskPage,
    Wait,
)

MAX_CALLS_AT_ONCE = 8
"""The most concurrent requests to the daemon. Further tool calls wait."""
DEFAULT_PAGE_RECORDS = 20
"""The default number of records in a result."""
READ_SECONDS = 5.0
LEADER_SECONDS = 1.0
CHANGE_SECONDS = 30.0
MEMBERSHIP_SECONDS = 150.0
"""Longer than the most that the leader takes to add a node and let it catch up."""

R = TypeVar("R")


class Admin(Protocol):
    """The command line's access to the daemon. The methods block, and raise NefiaError."""

    def ask(self, action: str, *, timeout: float | None, **params: object) -> dict[str, Any]:
        """Return the result of an admin action. Parameters that are None are not sent."""
        ...

    def initialize(self, timeout: float | None) -> str:
        """Create a cluster, through the daemon or directly if none runs, and return its id."""
        ...


READS = ToolAnnotations(read_only_hint=True, idempotent_hint=True, open_world_hint=False)
ADDS = ToolAnnotations(
    read_only_hint=False, destructive_hint=False, idempotent_hint=True, open_world_hint=False
)
CREATES = ToolAnnotations(
    read_only_hint=False, destructive_hint=False, idempotent_hint=False, open_world_hint=False
)
DESTROYS = ToolAnnotations(
    read_only_hint=False, destructive_hint=True, idempotent_hint=False, open_world_hint=False
)


@define
class DaemonGateway:
    """All tools reach the daemon through this. With `read_only`, changes raise Permission."""

    admin: Admin
    read_only: bool
    _slots: trio.CapacityLimiter = field(factory=lambda: trio.CapacityLimiter(MAX_CALLS_AT_ONCE))

    async def ask(self, action: str, timeout: float, **params: object) -> dict[str, Any]:
        self._require(action)
        return await self._in_thread(
            functools.partial(self.admin.ask, action, timeout=timeout, **params)
        )

    async def read(self, action: str, local: bool, **params: object) -> dict[str, Any]:
        """Read the leader's state, or this node's own if `local` is set."""
        where = {"consistency": "local"} if local else {"forward": True}
        return await self.ask(action, READ_SECONDS, **where, **params)

    async def initialize(self) -> str:
        self._require("init")
        return await self._in_thread(functools.partial(self.admin.initialize, CHANGE_SECONDS))

    def _require(self, action: str) -> None:
        if self.read_only and action not in READING_ACTIONS:
            raise Permission(
                f"{action} changes the cluster, but this MCP server is read-only",
                hint="ask the operator, or start nefia mcp serve without --read-only",
            )

    async def _in_thread(self, call: Callable[[], R]) -> R:
        """Run `call` in a thread. If the caller is cancelled, the thread runs until its timeout."""
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=self._slots)


@frozen
class Tools:
    """The tools. Their signatures are the schemas, and their docstrings the descriptions."""

    gateway: DaemonGateway

    async def init(self) -> NewCluster:
        """Create a new cluster with this node as its only member.

        Run it on the first node only, then add the others. It changes nothing if this node already
        has a cluster.
        """
        cluster_id = await self.gateway.initialize()
        try:
            await self.gateway.ask("status", READ_SECONDS)
        except NefiaError:
            return NewCluster(cluster_id=cluster_id, node_runs=False)
        return NewCluster(cluster_id=cluster_id, node_runs=True)

    async def status(self) -> Status:
        """Show this node's state, the leader, term and commit index. `why` explains any problem."""
        status = await self.gateway.ask("status", READ_SECONDS)
        leader_services = None
        if needs_leader_services(status):
            with suppress(NefiaError):  # `why` then says that the leader did not report them.
                listed = await self.gateway.ask("service_list", LEADER_SECONDS, forward=True)
                leader_services = listed["services"]
        return Status(**status, why=explain(status, leader_services))

    async def members(self) -> Members:
        """List the members with their address, Raft state and reachability."""
        return Members(**await self.gateway.ask("members", READ_SECONDS))

    async def add_peer(
        self,
        id: NodeId,  # noqa: A002, the parameter's public name
        addr: Address,
        wait: Wait = True,
        dry_run: DryRun = False,
        forward: Forward = False,
        reason: Reason = None,
    ) -> Added:
        """Add a node to the cluster, or change the address of a member.

        The node's daemon must be running. The leader checks the node, adds it as a learner, and
        makes it a voter once it has caught up. Repeating the call changes nothing.
        """
        params = {"id": id, "addr": addr, "wait": wait, "dry_run": dry_run} | _forwarded(forward)
        answer = await self.gateway.ask("add_peer", MEMBERSHIP_SECONDS, **params, reason=reason)
        return Added(**answer)

    async def remove_peer(
        self,
        id: NodeId,  # noqa: A002
        force: Force = False,
        dry_run: DryRun = False,
        forward: Forward = False,
        reason: Reason = None,
    ) -> Changed:
        """Remove a member from the cluster. If it is the leader, another node takes over.

        The call is refused if the cluster would lose its quorum. Use dry_run first.
        """
        params = {"id": id, "force": force, "dry_run": dry_run} | _forwarded(forward)
        answer = await self.gateway.ask("remove_peer", MEMBERSHIP_SECONDS, **params, reason=reason)
        return Changed(**answer)

    async def history(self, limit: Limit = DEFAULT_PAGE_RECORDS, local: Local = False) -> EventList:
        """List recent elections, switchovers, failures and membership changes, oldest first."""
        answer = await self.gateway.read("history", local, limit=limit)
        return EventList(events=[ShownEvent.of(each) for each in answer.pop("events")], **answer)

    async def services(self, local: Local = False) -> ServiceList:
        """List the leader's services with their state, its age, and their last error."""
        answer = await self.gateway.read("service_list", local)
        shown = [ShownService.of(each) for each in answer.pop("services")]
        return ServiceList(services=shown, **answer)

    async def queues(
        self,
        queue: Only = None,
        limit: Limit = DEFAULT_PAGE_RECORDS,
        cursor: Cursor = None,
        local: Local = False,
    ) -> QueuePage:
        """Count the tasks of each queue by state, with the rates of the last minute."""
        answer = await self.gateway.read(
            "queue_stats", local, queue=queue, limit=limit, cursor=cursor
        )
        found = answer.pop("queues").items()
        shown = [ShownQueue.of({"queue": name, **counts}) for name, counts in found]
        return QueuePage(queues=shown, **answer)

    async def tasks(
        self,
        queue: Only = None,
        state: StateOfTask | None = None,
        host: Only = None,
        limit: Limit = DEFAULT_PAGE_RECORDS,
        cursor: Cursor = None,
        local: Local = False,
    ) -> TaskPage:
        """List tasks, oldest first. Long payloads, results and errors are cut."""
        which = {"queue": queue, "state": state, "host": host}
        answer = await self.gateway.read("queue_list", local, **which, limit=limit, cursor=cursor)
        return TaskPage(tasks=[ShownTask.of(each) for each in answer.pop("tasks")], **answer)

    async def task(self, id: str, local: Local = False) -> OneTask:  # noqa: A002
        """Show one task with its full payload, result and last error."""
        answer = await self.gateway.read("queue_get", local, id=id)
        return OneTask(task=ShownTask.of(answer.pop("task"), whole=True), **answer)

    async def sessions(
        self,
        host: Only = None,
        limit: Limit = DEFAULT_PAGE_RECORDS,
        cursor: Cursor = None,
        local: Local = False,
    ) -> SessionPage:
        """List the open SSH sessions with their host, user, directory, labels and expiry."""
        answer = await self.gateway.read(
            "session_list", local, host=host, limit=limit, cursor=cursor
        )
        shown = [ShownSession.of(each) for each in answer.pop("sessions")]
        return SessionPage(sessions=shown, **answer)


def _forwarded(forward: bool) -> dict[str, bool]:
    """Leave the parameter out unless it is true, since an older daemon refuses it."""
    return {"forward": True} if forward else {}


@frozen
class Tool:
    """One tool. `name` follows "nefia." and mirrors the command; `method` is one of `Tools`."""

    name: str
    method: str
    title: str
    annotations: ToolAnnotations


TOOLS = (
    Tool("cluster.init", "init", "Create a new cluster", CREATES),
    Tool("cluster.status", "status", "Status of this node", READS),
    Tool("cluster.members", "members", "Members of the cluster", READS),
    Tool("cluster.add_peer", "add_peer", "Add a node", ADDS),
    Tool("cluster.remove_peer", "remove_peer", "Remove a node", DESTROYS),
    Tool("cluster.history", "history", "History of the cluster", READS),
    Tool("service.list", "services", "The leader's services", READS),
    Tool("queue.stats", "queues", "Queue statistics", READS),
    Tool("queue.list", "tasks", "Tasks", READS),
    Tool("queue.show", "task", "One task", READS),
    Tool("session.list", "sessions", "Sessions", READS),
)

ToolNames = Literal["dotted", "underscore"]


def tool_name(name: str, names: ToolNames) -> str:
    dotted = f"nefia.{name}"
    return dotted if names == "dotted" else dotted.replace(".", "_")
