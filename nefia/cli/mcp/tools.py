"""The MCP tools. Each sends admin requests to the daemon, as the command line does."""

from collections.abc import Awaitable, Callable
from functools import partial
from inspect import Parameter, Signature
from typing import Annotated, Any, Literal, Protocol, TypeAlias, Unpack

import trio
from attrs import define, field, frozen
from mcp_types import ToolAnnotations
from msgspec import to_builtins
from pydantic import BaseModel, BeforeValidator, Field

from nefia.api import cluster, conditions, kv, queue, service_logs, sessions
from nefia.api.action import Access, Request
from nefia.api.hub import people, tunnels
from nefia.api.members import Transferred
from nefia.api.status import Status
from nefia.base.errors import NefiaError, Permission
from nefia.cli.mcp import models
from nefia.client.admin_client import Answer, CallOptions, new_request_id
from nefia.client.attempts import RETRY_SECONDS, Attempts, pauses
from nefia.diagnosis.verdict import Verdict, ask_verdict

MAX_CALLS_AT_ONCE = 8
"""The most concurrent requests to the daemon. Further tool calls wait."""
DEFAULT_PAGE_RECORDS = 20
"""The default number of records in a result."""
DEFAULT_LINES = 50
"""Enough of a service's output for a traceback."""
READ_SECONDS = 5.0
CHANGE_SECONDS = 30.0
FAILOVER_SECONDS = 20.0
"""How long a request that may be repeated waits for the next leader."""
SLOW_SECONDS = 150.0
"""Longer than the most that the leader takes to add a node and let it catch up."""


class Admin(Protocol):
    """The command line's access to the daemon. The methods block, and raise NefiaError."""

    def answer[R](self, request: Request[R], **options: Unpack[CallOptions]) -> Answer[R]:
        """Ask the daemon. A follower forwards a read, unless `consistency` is "local"."""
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
    """All tools reach the daemon through this. A forbidden action raises Permission."""

    admin: Admin
    read_only: bool
    no_membership: bool = False
    adds_devices: bool = False
    _slots: trio.CapacityLimiter = field(factory=lambda: trio.CapacityLimiter(MAX_CALLS_AT_ONCE))

    async def ask[R](self, request: Request[R], **options: Unpack[CallOptions]) -> Answer[R]:
        self.require(type(request))
        seconds = READ_SECONDS if request.reads_only else CHANGE_SECONDS
        options.setdefault("timeout", SLOW_SECONDS if request.is_slow else seconds)
        return await self._in_thread(partial(self.admin.answer, request, **options))

    async def ask_through_failover[R](self, request: Request[R]) -> Answer[R]:
        """Like `ask`, but wait out a failover. A change keeps its id, so it happens once."""
        options: CallOptions = {} if request.reads_only else {"request_id": new_request_id()}
        attempts = Attempts(request)
        deadline = trio.current_time() + FAILOVER_SECONDS
        pause = pauses(RETRY_SECONDS)
        while True:
            try:
                return await self.ask(request, **options)
            except NefiaError as error:
                attempts.raise_if_final(error, is_last=trio.current_time() > deadline)
            await trio.sleep(next(pause))

    async def verdict(self, status: Status) -> Verdict:
        return await self._in_thread(partial(ask_verdict, self.admin, status))

    async def initialize(self) -> str:
        self.require(cluster.Init)
        return await self._in_thread(partial(self.admin.initialize, CHANGE_SECONDS))

    def forbidding_option(self, action: type[Request[Any]]) -> str:
        """Return the option of `nefia mcp serve` that forbids the action, or "" if none does."""
        if self.read_only and not action.reads_only:
            return "--read-only"
        if self.no_membership and (action.access is Access.MEMBERS or action is cluster.Init):
            return "--no-membership"
        if action is tunnels.TunnelAdd and not self.adds_devices:
            return "no --add-devices"
        return ""

    def require(self, action: type[Request[Any]]) -> None:
        if option := self.forbidding_option(action):
            raise Permission(
                f"{action.action} is not available, because this MCP server runs with {option}",
                hint="ask the operator to make this change",
            )

    async def _in_thread[R](self, call: Callable[[], R]) -> R:
        """Run `call` in a thread. If the caller is cancelled, the thread runs until its timeout."""
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=self._slots)


async def _init(gateway: DaemonGateway) -> models.NewCluster:
    cluster_id = await gateway.initialize()
    try:
        await gateway.ask(cluster.GetStatus())
    except NefiaError:
        return models.NewCluster(cluster_id=cluster_id, node_runs=False)
    return models.NewCluster(cluster_id=cluster_id, node_runs=True)


async def _status(gateway: DaemonGateway) -> Any:
    status = await gateway.ask(cluster.GetStatus())
    verdict = await gateway.verdict(status.result)
    why = [each.text for each in verdict.explanation]
    return models.Status(**status.json, verdict=to_builtins(verdict), why=why)


def _switchover_outcome(result: Transferred) -> str:
    if not result.phases:
        return "The target was already the leader, so nothing has moved."
    return (
        "The leadership has moved. The services may not run yet: list them until they are "
        "`running`, then check the status."
    )


def _restart_outcome(_: object) -> str:
    return (
        "The leader has accepted the restart, which may not be over yet. List the services until "
        "this one is `running` again, which resets its `since_ms`."
    )


def _digits(value: object) -> object:
    """A condition's data gives a task's id as a number, but the daemon takes a string."""
    return str(value) if type(value) is int else value


_STANDBY = (
    "only the leader runs services, so on a follower, `stopped` with `wanted: true` is normal"
)

TaskId: TypeAlias = Annotated[
    str,
    BeforeValidator(_digits, json_schema_input_type=str | int),
    Field(description="The id of the task, as a string or a number."),
]
_OwnServices: TypeAlias = Annotated[
    bool, Field(description=f"List this node's own services instead of the leader's: {_STANDBY}.")
]
_Limit: TypeAlias = Annotated[
    int, Field(ge=1, le=200, description="The maximum number of records to return.")
]
_Holder: TypeAlias = Annotated[
    str, Field(min_length=1, description="The id of the person whose device it is.")
]
_Local: TypeAlias = Annotated[
    bool, Field(description="Read this node's own state, which needs no leader but may be stale.")
]


@frozen
class Tool:
    """One tool, which performs the action `declared`. `name` follows "nefia.", as the command."""

    name: str
    title: str
    description: str
    declared: type[Request[Any]]
    result: type[BaseModel]
    takes: tuple[str, ...] = ()
    """The action's parameters that an agent may give."""
    annotations: ToolAnnotations = READS
    perform: Callable[[DaemonGateway], Awaitable[BaseModel]] | None = None
    """Set if the tool does more than send its request."""
    outcome: Callable[[Any], str] | None = None
    """Set if the daemon's result does not show what has happened. It puts that in words."""
    redefines: dict[str, tuple[Any, Any]] = field(factory=dict)
    """The type and the default of each parameter that differs from the action's."""

    def function(self, gateway: DaemonGateway) -> Callable[..., Awaitable[BaseModel]]:
        """Return the tool as a function, whose signature is its schema."""

        async def call(local: bool = False, forward: bool = False, **given: Any) -> BaseModel:
            if self.perform:
                return await self.perform(gateway)
            request = self.declared(**{k: v for k, v in given.items() if v is not None})
            options: CallOptions = {"consistency": "local" if local else None}
            if forward:  # A follower forwards every other change by itself.
                options["forward"] = True
            answer = await gateway.ask(request, **options)
            if self.outcome:
                return self.result(**answer.json, outcome=self.outcome(answer.result))
            return self.result(**answer.json)

        known = models.fields_of(self.declared) | models.fields_of(self.declared.options)
        known |= {"limit": (_Limit, DEFAULT_PAGE_RECORDS), "local": (_Local, False)}
        known |= self.redefines
        names = (*self.takes, "local") if self.declared.access is Access.READ else self.takes
        parameters = [_parameter(name, *known[name]) for name in names]
        call.__name__ = self.declared.action
        vars(call)["__signature__"] = Signature(parameters, return_annotation=self.result)
        return call


def _parameter(name: str, kind: Any, default: Any) -> Parameter:
    default = Parameter.empty if default is ... else default
    return Parameter(name, Parameter.KEYWORD_ONLY, annotation=kind, default=default)


TOOLS = (
    Tool(
        "cluster.init",
        "Create a new cluster",
        "Create a new cluster with this node as its only member.\n\nRun it on the first node only, "
        "then add the others. It changes nothing if this node already has a cluster.",
        cluster.Init,
        models.NewCluster,
        annotations=CREATES,
        perform=_init,
    ),
    Tool(
        "cluster.status",
        "Status of the cluster",
        "Start here. `verdict` says who is affected, what is wrong on any member, and what to do "
        "next. It needs no leader. The other fields are this node's state, the leader, the term "
        "and the commit index. `healthy` says only that there is a leader and all voters answer. "
        f"`services` are this node's own: {_STANDBY}. `verdict` and `why` judge the leader's.",
        cluster.GetStatus,
        models.Status,
        perform=_status,
    ),
    Tool(
        "cluster.members",
        "Members of the cluster",
        "List the members with their address, Raft state and reachability.",
        cluster.GetMembers,
        models.Members,
    ),
    Tool(
        "cluster.add_peer",
        "Add a node",
        "Add a node to the cluster, or change the address of a member.\n\nThe node's daemon must "
        "be running. The leader checks the node, adds it as a learner, and makes it a voter once "
        "it has caught up, also without `wait`. Repeating the call changes nothing.",
        cluster.AddPeer,
        models.Added,
        ("id", "addr", "wait", "dry_run", "forward", "reason"),
        ADDS,
    ),
    Tool(
        "cluster.remove_peer",
        "Remove a node",
        "Remove a member from the cluster. If it is the leader, another node takes over.\n\nOnly a "
        "removal that would stop the cluster at once is always refused. Without force, a cluster "
        "whose members all answer can be reduced to one node, which has no failover. So use "
        "dry_run first, read its `warning` and `losses`, and ask the operator. List a loss in "
        "`accept` only if the operator has accepted it.",
        cluster.RemovePeer,
        models.Removed,
        ("id", "force", "accept", "dry_run", "forward", "reason"),
        DESTROYS,
    ),
    Tool(
        "cluster.transfer_leader",
        "Switch over",
        "Move the leadership and the services to another node.\n\nThe services stop on this leader "
        "before they start on the next, so clients are briefly not served. Running jobs finish "
        "first, which can outlast the call. The answer does not wait for the services to start.",
        cluster.TransferLeader,
        models.Transferred,
        ("to", "force", "reason"),
        DESTROYS,
        outcome=_switchover_outcome,
    ),
    Tool(
        "cluster.conditions",
        "Recorded faults and warnings",
        "List what the leader has recorded as wrong on any member, with its code, its beginning "
        "and its remedy. A condition appears once it has lasted, usually for 10 s. One with "
        "`is_gone` true does not hold at the moment, and needs no remedy unless it returns. It is "
        "listed until its end is recorded, which takes seconds, or longer if it keeps returning.",
        conditions.GetConditions,
        models.Conditions,
    ),
    Tool(
        "cluster.history",
        "History of the cluster",
        "List recent elections, switchovers, failures and membership changes, oldest first.",
        cluster.GetHistory,
        models.History,
        ("limit",),
    ),
    Tool(
        "service.list",
        "The leader's services",
        "List the leader's services with their state, its age, and their last error. With "
        "`local`, it lists this node's own instead. `node_id` says whose they are.",
        cluster.ServiceList,
        models.Services,
        redefines={"local": (_OwnServices, False)},
    ),
    Tool(
        "service.logs",
        "A service's output",
        "Show what a service has recently printed on all members, oldest first, with marks for its "
        "starts and ends. It needs no leader. Its variables are masked, and long lines are cut.",
        service_logs.ServiceLogs,
        models.ServiceLog,
        ("name", "lines"),
        redefines={"lines": (_Limit, DEFAULT_LINES)},
    ),
    Tool(
        "service.restart",
        "Restart a service",
        "Stop and start a service on the leader, which interrupts its clients.\n\nThe answer does "
        "not wait for the restart, so list the services afterwards.",
        cluster.ServiceRestart,
        models.Repaired,
        ("name",),
        DESTROYS,
        outcome=_restart_outcome,
    ),
    Tool(
        "queue.stats",
        "Queue statistics",
        "Count the tasks of each queue by state, with the rates of the last minute.",
        queue.QueueStats,
        models.QueuePage,
        ("queue", "limit", "cursor"),
    ),
    Tool(
        "queue.list",
        "Tasks",
        "List tasks, oldest first. Long payloads, results and errors are cut.",
        queue.QueueList,
        models.TaskPage,
        ("queue", "state", "host", "limit", "cursor"),
    ),
    Tool(
        "queue.show",
        "One task",
        "Show one task with its payload, result and last error. Each is cut after "
        f"{models.MAX_SHOWN_CHARACTERS} characters. `nefia queue show` prints them whole.",
        queue.QueueGet,
        models.OneTask,
        ("id",),
        redefines={"id": (TaskId, ...)},
    ),
    Tool(
        "queue.retry",
        "Retry a task",
        "Requeue a dead or cancelled task, so that a worker runs it again. A task that waits "
        "for its next attempt, as for a host that was down, gets it now.\n\nA command that has "
        "run and failed is `done`, and needs the tool that runs failed commands again, if the "
        "operator has offered it. The cluster's history has no events about tasks, so tell the "
        "operator which task you have retried.",
        queue.QueueRetry,
        models.OneTask,
        ("id",),
        DESTROYS,
        redefines={"id": (TaskId, ...)},
    ),
    Tool(
        "session.list",
        "Sessions",
        "List the open SSH sessions with their host, user, directory, labels and expiry.",
        sessions.SessionList,
        models.SessionPage,
        ("host", "limit", "cursor"),
    ),
    Tool(
        "kv.get",
        "One value",
        "Show a key of the store in which services keep their progress. Its value is cut after "
        f"{models.MAX_SHOWN_CHARACTERS} characters. `nefia kv get` prints it whole.",
        kv.KvGet,
        models.OneKeyValue,
        ("key",),
    ),
    Tool(
        "kv.list",
        "Keys and values",
        "List the keys that begin with a prefix, with their versions. Long values are cut.",
        kv.KvList,
        models.KeyValuePage,
        ("prefix", "limit", "cursor"),
    ),
    Tool(
        "person.list",
        "The VPN's people",
        "List the people who own VPN devices, with their id, state, group and number of devices.",
        people.PersonList,
        models.PersonPage,
        ("search", "state", "limit", "cursor"),
    ),
    Tool(
        "tunnel.add",
        "Add a person's VPN device",
        "Admit a device to the VPN by its public key, as a known person's. It has that person's "
        "group, and stops when they leave.\n\nThis lets whoever has the key into the network. Use "
        "only a key and a person that the operator has named.",
        tunnels.TunnelAdd,
        models.AddedDevice,
        ("name", "public_key", "person", "service"),
        CREATES,
        redefines={"person": (_Holder, ...)},
    ),
    Tool(
        "person.rename",
        "Rename a person",
        "Give a person another name. Their id and their access stay as they are.\n\nSet "
        "is_namesake only if the operator has said that this is somebody else.",
        people.PersonRename,
        models.OnePerson,
        ("who", "name", "is_namesake"),
        DESTROYS,
    ),
    Tool(
        "person.delete",
        "Delete a person",
        "Take a person who has no devices off the list, and end their sign-ins and invitations."
        "\n\nAn active guest is forgotten. Anybody else stays refused until the operator runs "
        "`nefia person resume`. List a loss in `accept` only if the operator has accepted it.",
        people.PersonDelete,
        models.OnePerson,
        ("who", "accept"),
        DESTROYS,
    ),
)

ToolNames = Literal["dotted", "underscore"]


def tool_name(name: str, names: ToolNames) -> str:
    dotted = f"nefia.{name}"
    return dotted if names == "dotted" else dotted.replace(".", "_")
