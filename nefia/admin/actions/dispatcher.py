"""What each action of the admin API does: from a request to the node and back to JSON (SPEC 4).

Commands are checked before they are proposed, and get here what only the leader may decide: random
ids and the lifetimes that its configuration says.
"""

from __future__ import annotations

import secrets
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from itertools import count, islice
from typing import Any, TypeAlias

import structlog
import trio
from attrs import frozen
from msgspec import Raw
from msgspec.structs import asdict, replace

from nefia.admin import MAX_LINE_BYTES
from nefia.admin.actions.action import Access
from nefia.admin.actions.table import ACTIONS
from nefia.admin.actions.tunnel import TunnelActions
from nefia.admin.parameters import json_bytes
from nefia.admin.protocol import REQUEST_ID_BYTES, AdminRequest, Reply, Shown, Stream
from nefia.admin.views import PushedView, Views, event_view
from nefia.base.caller import client_who_asks, who_asks
from nefia.base.errors import (
    DataDamaged,
    InvalidArgument,
    NefiaError,
    NoLeader,
    NotInitialized,
    NotLeader,
    OutcomeUnknown,
    TLSFailed,
)
from nefia.base.fairness import YieldBudget, turn
from nefia.node.node import Node
from nefia.raft.timing import first_of_next_epoch
from nefia.state.commands import (
    ApplicationCommand,
    ClaimOldestTasks,
    ClaimTasks,
    Command,
    EndRestore,
    OpenSession,
    PushTasks,
)
from nefia.state.limits import MAX_PAGE_QUEUES
from nefia.state.machine import Machine
from nefia.state.records import (
    ApplicationOutcome,
    Outcome,
    Refusal,
    SessionOutcome,
    SweepOutcome,
    TasksOutcome,
    TaskState,
)
from nefia.state.restore import decode_step

SESSION_ID_BYTES = 8
MEMBERSHIP_SECONDS = 120.0
"""A leader's longest answer to a membership request: dial, add, catch up, promote."""
SLOW_ACTIONS = frozenset(
    {"add_peer", "remove_peer", "transfer_leader", "drain", "service_stop", "service_start"}
)
"""They wait for a node that catches up, or for services that start or stop."""
CLAIM_SECONDS = 15.0
"""What a claim may take besides its wait."""
NEXT_LEADER_SECONDS = 0.05
"""How long a forwarded claim pauses while it knows no leader."""

MAX_ROTATIONS = 4096
"""Claims of any queue take turns among the queues. They are counted for each host by itself: with
one count, two hosts that claim alternately would each get of every other queue only."""

READS_A_ROUND = 4
"""Answers that are made in one round of the event loop, whoever asks: a page of a list takes some
milliseconds, and heartbeats have to come between."""
LOOKS_A_ROUND = 16
"""The same of this node's own status, in its own line: a load balancer waits for no lists."""

MAX_STATS_BYTES = MAX_LINE_BYTES - 4096
"""The statistics in one answer. The rest of the line is for `seq` and the cursor."""

_StatsPage: TypeAlias = tuple[dict[str, Any], str | None]
"""Statistics by the name of the queue, and the cursor if more queues follow."""
Invite: TypeAlias = Callable[[str], Awaitable[dict[str, Any]]]
_Perform: TypeAlias = Callable[[AdminRequest], Awaitable[dict[str, Any]]]

_log = structlog.get_logger()


@frozen
class SessionLifetimes:
    """Of the sessions that are opened here, from this node's configuration."""

    ttl_ms: int
    idle_timeout_ms: int


class Actions:
    """The handler of an admin server for one node. `lifetimes` may be replaced at a reload.

    `invite(node id)` lets a new machine in, where there is TLS. `unheard(request id)` is told of a
    claim that may have brought a task, and whose client has gone.
    """

    def __init__(
        self,
        node: Node,
        lifetimes: SessionLifetimes,
        invite: Invite | None = None,
        unheard: Callable[[str], None] = lambda claim: None,
    ) -> None:
        self._unheard = unheard
        self._invite = invite
        self._node = node
        self.lifetimes = lifetimes
        self._tunnels = TunnelActions(node)
        self._shown_by = Views(0)
        begun = count()
        self._rotations = lru_cache(MAX_ROTATIONS)(lambda *hosts: count(next(begun)))
        self._reads = trio.Semaphore(READS_A_ROUND)
        self._statistics = YieldBudget(0)
        self._one_long_answer = trio.Lock()  # bounds the memory of unfinished statistics
        self._looks = trio.Semaphore(LOOKS_A_ROUND)

    def handle(
        self, request: AdminRequest, reply: Reply
    ) -> Callable[[], Awaitable[None]] | Stream | None:
        """See `protocol.Handler`. One change needs no task of its own: it is the hot path."""
        change = CHANGES.get(request.action)
        if change is None or request.forward or request.wait_ms:
            if request.action == "watch":
                return self._watch(request)
            return partial(self._reply_to, request, reply)
        try:
            command = change.command(self, request)
            settle = partial(self._settle, change, request, reply)
            self._node.replica.propose(command, request.request_id, settle, client_who_asks())
        except NefiaError as error:
            reply(error)
        return None

    def _settle(
        self, change: _Change, request: AdminRequest, reply: Reply, outcome: Outcome | NefiaError
    ) -> None:
        if isinstance(outcome, NefiaError):
            reply(outcome)
        elif isinstance(outcome, Refusal):
            reply(outcome.to_error())
        else:
            reply(change.result(self._views(), request, outcome))

    async def _reply_to(self, request: AdminRequest, reply: Reply) -> None:
        try:
            result = await self(request)
        except NefiaError as error:
            reply(error)
        else:
            reply(result)

    async def __call__(self, request: AdminRequest) -> Shown:
        """The result of `request`. Raises NefiaError."""
        if request.wait_ms:
            return await self.queue_claim(request)  # it finds the leader by itself
        try:
            if change := CHANGES.get(request.action):
                return await self._change(change, request)
            perform: _Perform = getattr(self, request.action)
            return await perform(request)
        except NotLeader:
            if not request.forward:
                raise
        if ACTIONS[request.action].access is Access.READ:
            return await self._read_there(request)
        # Once and under one id: should the leader's answer be lost, a repetition is safe.
        # An extension is safe without one, and needs no room in a full state then.
        needs_id = not request.request_id and request.action != "queue_extend"
        made = {"request_id": secrets.token_hex(REQUEST_ID_BYTES)} if needs_id else {}
        passed = _to_pass_on(request, **made)
        return await self._node.forward(passed, _patience_seconds(request))

    async def _read_there(self, request: AdminRequest) -> dict[str, Any]:
        try:
            return await self._node.forward(_to_pass_on(request))
        except OutcomeUnknown as error:
            hint = "try again, or ask for what this node has itself"
            raise OutcomeUnknown(error.message, changed=False, hint=hint) from error

    # This node and the membership.

    async def status(self, request: AdminRequest) -> dict[str, Any]:
        await turn(self._looks)
        return self._node.status()

    async def members(self, request: AdminRequest) -> dict[str, Any]:
        await turn(self._looks)
        return await self._node.members()

    async def settings(self, request: AdminRequest) -> dict[str, Any]:
        return {"settings": self._node.likeness.alike}

    async def init(self, request: AdminRequest) -> dict[str, Any]:
        force = request.params.force
        confirmed = await self._node.rivals.confirm() if force else ""
        return {"cluster_id": confirmed or await self._node.joining.found(force=force)}

    async def invite(self, request: AdminRequest) -> dict[str, Any]:
        if self._invite is None:
            raise TLSFailed(
                "only a cluster with TLS can invite a machine, and this node has none",
                hint="add it with nefia cluster add-peer; docs/tls.md says how TLS is switched on",
            )
        return await self._invite(request.params.id)

    async def snapshot(self, request: AdminRequest) -> dict[str, Any]:
        info = await self._node.snapshotter.take()
        return {"index": info.place.index, "term": info.place.term, "bytes": info.data_bytes}

    async def service_list(self, request: AdminRequest) -> dict[str, Any]:
        if request.consistency == "linearizable":
            try:
                self._node.replica.require_leader()
            except (NotLeader, NoLeader, NotInitialized):
                if _asks_for_the_leader(request):
                    raise
                request = replace(request, consistency="local")
        node_id = self._node.replica.raft.node_id
        return _read(request, {"node_id": node_id, "services": self._node.services.status()})

    async def service_restart(self, request: AdminRequest) -> dict[str, Any]:
        _log_asked(request)
        self._node.replica.require_leader()
        self._node.services.restart(request.params.name)
        await self._node.chronicle.tell_of_service(request.params.name, "restarted")
        return {}

    async def service_reload(self, request: AdminRequest) -> dict[str, Any]:
        self._node.replica.require_leader()
        _log_asked(request)
        if reason := await self._node.services.reload(request.params.name):
            return {"not_reloaded": reason}
        await self._node.chronicle.tell_of_service(request.params.name, "reloaded")
        return {}

    async def snapshot_restore(self, request: AdminRequest) -> dict[str, Any]:
        command = decode_step(request.params.step)
        if isinstance(command, EndRestore):
            raft, machine = self._node.replica.raft, self._node.replica.applier.machine
            first = first_of_next_epoch(raft.term, machine.last_token, command.first)
            command = replace(command, first=first)
        await self._outcome(command, request)
        return {"changed": isinstance(command, EndRestore)}

    async def add_peer(self, request: AdminRequest) -> dict[str, Any]:
        params = request.params
        _log_asked(request)
        return await self._node.membership.add(
            params.id,
            params.addr,
            wait=params.wait,
            preflight=params.preflight,
            first_second=params.first_second,
            reason=params.reason,
            dry_run=params.dry_run,
        )

    async def remove_peer(self, request: AdminRequest) -> dict[str, Any]:
        _log_asked(request)
        params = request.params
        return await self._node.membership.remove(
            params.id,
            force=params.force,
            revoke=params.revoke,
            reason=params.reason,
            dry_run=params.dry_run,
        )

    async def transfer_leader(self, request: AdminRequest) -> dict[str, Any]:
        _log_asked(request)
        return await self._node.steward.transfer(request.params.to, request.params.reason)

    async def drain(self, request: AdminRequest) -> dict[str, Any]:
        _log_asked(request)
        params = request.params
        return await self._node.steward.drain(params.id, params.reason, force=params.force)

    async def resume(self, request: AdminRequest) -> dict[str, Any]:
        _log_asked(request)
        return await self._node.steward.resume(request.params.id, request.params.reason)

    async def service_stop(self, request: AdminRequest) -> dict[str, Any]:
        _log_asked(request)
        params = request.params
        return await self._node.steward.want_service(params.name, runs=False, reason=params.reason)

    async def service_start(self, request: AdminRequest) -> dict[str, Any]:
        _log_asked(request)
        params = request.params
        return await self._node.steward.want_service(params.name, runs=True, reason=params.reason)

    async def history(self, request: AdminRequest) -> dict[str, Any]:
        machine = await self._machine(request)
        events = machine.history(request.params.limit)
        return _read(request, {"events": [event_view(event) for event in events]})

    # The peers of tunnels.

    async def tunnel_add(self, request: AdminRequest) -> dict[str, Any]:
        return await self._tunnels.add(request.params, request.request_id)

    async def tunnel_remove(self, request: AdminRequest) -> dict[str, Any]:
        return await self._tunnels.remove(request.params, request.request_id)

    async def tunnel_disable(self, request: AdminRequest) -> dict[str, Any]:
        return await self._tunnels.set_disabled(
            request.params, request.request_id, is_disabled=True
        )

    async def tunnel_enable(self, request: AdminRequest) -> dict[str, Any]:
        return await self._tunnels.set_disabled(
            request.params, request.request_id, is_disabled=False
        )

    async def tunnel_import(self, request: AdminRequest) -> dict[str, Any]:
        return await self._tunnels.import_peers(request.params)

    async def tunnel_list(self, request: AdminRequest) -> dict[str, Any]:
        await self._machine(request)
        return _read(request, await self._tunnels.page(request.params))

    # Sessions.

    async def session_get(self, request: AdminRequest) -> dict[str, Any]:
        machine = await self._machine(request)
        session = machine.get_session(request.params.id)
        return _read(request, {"session": self._views().session(session)})

    async def session_list(self, request: AdminRequest) -> dict[str, Any]:
        machine = await self._machine(request)
        sessions, cursor = machine.list_sessions(**vars(request.params))
        return _read(request, {"sessions": self._views().sessions(sessions), "cursor": cursor})

    # The queue.

    async def queue_claim(self, request: AdminRequest) -> dict[str, Any]:
        """One that waits for a task, which may take several changes.

        With `forward` it waits wherever there is a leader, under one request id, so that a task
        that was leased to it is its own whichever answer was lost. Without, it ends with its
        leader's leadership.
        """
        deadline = trio.current_time() + request.params.wait_ms / 1000
        if not request.request_id:
            request = replace(request, request_id=secrets.token_hex(REQUEST_ID_BYTES))
        while True:
            remaining = max(deadline - trio.current_time(), 0.0)
            try:
                return await self._claim_here(request, deadline)
            except (NotLeader, NoLeader, OutcomeUnknown) as error:
                if not request.forward or (not remaining and not isinstance(error, NotLeader)):
                    raise
            wait = f"{int(remaining * 1000)}ms"
            passed = _to_pass_on(request, request_id=request.request_id, wait=wait)
            try:
                patience = remaining + CLAIM_SECONDS
                with self._given_back(request):
                    return await self._node.forward(passed, patience, waits=True)
            except (NotLeader, NoLeader, OutcomeUnknown):
                if not remaining:
                    raise
            await trio.sleep(min(NEXT_LEADER_SECONDS, remaining))

    @contextmanager
    def _given_back(self, claim: AdminRequest) -> Iterator[None]:
        """What it brings, should its client go meanwhile."""
        try:
            yield
        except trio.Cancelled:
            self._unheard(claim.request_id)
            raise

    async def _claim_here(self, request: AdminRequest, deadline: float) -> dict[str, Any]:
        while True:
            remaining = max(deadline - trio.current_time(), 0.0)
            claim = replace(_claim(self, request), wait=remaining > 0)
            with self._given_back(request):
                outcome = await self._outcome(claim, request)
            assert isinstance(outcome, TasksOutcome)
            if outcome.tasks or not claim.wait:
                return _claimed(self._views(), request, outcome)
            await self._node.waiters.wait(claim.queue, claim.hosts, remaining)

    async def queue_get(self, request: AdminRequest) -> dict[str, Any]:
        machine = await self._machine(request)
        task = machine.get_task(request.params.id)
        return _read(request, {"task": self._views().task(task)})

    async def queue_list(self, request: AdminRequest) -> dict[str, Any]:
        machine = await self._machine(request)
        state = request.params.state
        tasks, cursor = machine.list_tasks(
            **vars(request.params) | {"state": TaskState(state) if state else None}
        )
        return _read(request, {"tasks": self._views().tasks(tasks), "cursor": cursor})

    async def queue_stats(self, request: AdminRequest) -> dict[str, Any]:
        await self._statistics.renewed()  # a page of them is the longest of all answers to make
        machine = await self._machine(request)
        params = request.params
        limit = params.limit or MAX_PAGE_QUEUES
        queues, cursor = self._stats_page(machine, params.queue, limit, params.cursor)
        if cursor is not None and params.limit is None:
            del queues, machine  # many requests may wait here
            queues, cursor = await self._all_stats(params.cursor)
        return _read(request, {"queues": queues, "cursor": cursor})

    def _stats_page(self, machine: Machine, queue: str, limit: int, cursor: str) -> _StatsPage:
        views = self._views()
        found = machine.queue_stats(queue, limit + 1, cursor)
        page = {
            name: views.stats(stats, machine.queue_rates(name))
            for name, stats in islice(found.items(), limit)
        }
        return page, max(page) if len(found) > len(page) else None

    async def _all_stats(self, cursor: str) -> _StatsPage:
        """As many queues as fit into one answer, counted a page in each turn."""
        queues: dict[str, Any] = {}
        room_bytes = MAX_STATS_BYTES
        async with self._one_long_answer:
            while True:
                await self._statistics.renewed()
                machine = await self._node.replica.applier.whole()
                page, following = self._stats_page(machine, "", MAX_PAGE_QUEUES, cursor)
                for name, stats in page.items():
                    room_bytes -= len(json_bytes({name: stats})) - 1  # a comma in place of braces
                    if room_bytes < 0:
                        return queues, max(queues)
                    queues[name] = stats
                if following is None:
                    return queues, None
                cursor = following

    # Watching.

    async def _watch(self, request: AdminRequest) -> Stream:
        status = self._node.status()
        names = ("node_id", "state", "term", "leader_id", "leader_addr", "applied_index")
        with self._node.watching.watch(request.params.events) as watcher:
            yield [{"event": "watching"} | {name: status[name] for name in names}]
            while True:
                events = await watcher.take()
                await turn(self._reads)
                yield [self._views().event(event) for event in events]

    async def watch(self, request: AdminRequest) -> dict[str, Any]:
        """Only a client's own connection can be a stream."""
        raise InvalidArgument("a node cannot watch for another one; watch there")

    # What they have in common.

    async def _change(self, change: _Change, request: AdminRequest) -> Shown:
        outcome = await self._outcome(change.command(self, request), request)
        return change.result(self._views(), request, outcome)

    async def _outcome(self, command: Command, request: AdminRequest) -> Outcome:
        outcome = await self._node.replica.change(command, request.request_id, client_who_asks())
        if isinstance(outcome, Refusal):
            raise outcome.to_error()
        return outcome

    async def _machine(self, request: AdminRequest) -> Machine:
        """As it is when the turn has come: never older than what `Replica.read` has confirmed."""
        replica = self._node.replica
        if request.consistency == "linearizable":
            await replica.read()
        if replica.raft.healing.lacks_snapshot:
            raise DataDamaged(
                "this node has no state to read until its snapshot is repaired",
                hint="ask the leader, or see nefia cluster why",
            )
        await turn(self._reads)
        return await replica.applier.whole()

    def _views(self) -> Views:
        """Made anew when the clocks have drifted by a millisecond."""
        offset_ms = self._node.wall_offset_ms()
        if offset_ms != self._shown_by.offset_ms:
            self._shown_by = Views(offset_ms)
        return self._shown_by


def _to_pass_on(request: AdminRequest, **changed: str) -> dict[str, Any]:
    """As the leader gets it from here; in JSON, which takes a twentieth of what values can."""
    given = request.raw.items()
    passed = {name: Raw(json_bytes(v)) for name, v in given if name not in ("seq", "forward")}
    return passed | changed


def _asks_for_the_leader(request: AdminRequest) -> bool:
    """Whether the client has said that it wants the leader's answer, and not this node's."""
    was_forwarded = isinstance(client_who_asks(), str)
    return request.forward or was_forwarded or "consistency" in request.raw


def _patience_seconds(request: AdminRequest) -> float | None:
    """How long the leader may take for what is more than one change."""
    if request.action in SLOW_ACTIONS:
        return MEMBERSHIP_SECONDS
    if wait_ms := request.wait_ms:
        return float(wait_ms / 1000 + CLAIM_SECONDS)
    return None


def _log_asked(request: AdminRequest) -> None:
    asked = {name: value for name, value in vars(request.params).items() if value not in ("", None)}
    _log.info("change_asked", action=request.action, by=who_asks("this node"), **asked)


def _read(request: AdminRequest, result: dict[str, Any]) -> dict[str, Any]:
    """A result that says so if it may be stale."""
    return result | {"consistency": "local"} if request.consistency == "local" else result


# Changes: from a request to the command, and from its outcome to the result.


@frozen
class _Change:
    command: Callable[[Actions, AdminRequest], Command]
    result: Callable[[Views, AdminRequest, Any], Shown]


def _open_session(actions: Actions, request: AdminRequest) -> Command:
    lifetimes = actions.lifetimes
    return OpenSession(
        id=secrets.token_hex(SESSION_ID_BYTES),
        ttl_ms=lifetimes.ttl_ms,
        idle_timeout_ms=lifetimes.idle_timeout_ms,
        **vars(request.params),
    )


def _push(_: Actions, request: AdminRequest) -> Command:
    """Of one task, or several."""
    params = request.params
    return params if type(params) is PushTasks else PushTasks((params,))


def _apply(actions: Actions, request: AdminRequest) -> Command:
    machine, text = request.params.machine, request.params.command
    actions._node.membership.check_machine(machine)
    try:
        return ApplicationCommand(machine, b64decode(text, validate=True))
    except ValueError as error:
        raise InvalidArgument(f'"command" is no base64: {error}') from None


def _claim(actions: Actions, request: AdminRequest) -> ClaimTasks:
    params = request.params
    # Within one queue both orders are the same, and the plain claim needs no new feature level.
    kind = ClaimOldestTasks if params.order == "oldest" and not params.queue else ClaimTasks
    return kind(
        worker=params.worker,
        queue=params.queue,
        host=params.host,
        lease_ms=params.lease_ms,
        limit=params.limit or 1,
        or_no_host=params.or_no_host,
        rotation=0 if params.queue else next(actions._rotations(params.host, params.or_no_host)),
    )


def _params(_: Actions, request: AdminRequest) -> Command:
    """The parameters are those of the command, which the protocol has made of them."""
    command: Command = request.params
    return command


def _nothing(_: Views, __: AdminRequest, ___: Outcome) -> dict[str, Any]:
    return {}


def _record(views: Views, _: AdminRequest, outcome: SessionOutcome | TasksOutcome) -> Shown:
    """The one that was changed."""
    if isinstance(outcome, SessionOutcome):
        return {"session": views.session(outcome.session)}
    return {"task": views.task(outcome.tasks[0])}


def _pushed(views: Views, request: AdminRequest, outcome: TasksOutcome) -> Shown:
    if type(request.params) is PushTasks:
        return {"tasks": views.pushed(outcome.tasks), "changed": any(outcome.changed)}
    return PushedView(views.task(outcome.tasks[0]), outcome.changed[0])


def _applied(_: Views, __: AdminRequest, outcome: ApplicationOutcome) -> dict[str, Any]:
    return {"result": b64encode(outcome.result).decode()}


def _claimed(views: Views, request: AdminRequest, outcome: TasksOutcome) -> dict[str, Any]:
    tasks = views.tasks(outcome.tasks)
    if request.params.limit is None:
        return {"task": tasks[0] if tasks else None}
    return {"tasks": tasks}


def _released(views: Views, _: AdminRequest, outcome: TasksOutcome) -> dict[str, Any]:
    return {"tasks": views.tasks(outcome.tasks)}


def _swept(_: Views, __: AdminRequest, outcome: SweepOutcome) -> dict[str, Any]:
    return asdict(outcome)


CHANGES: dict[str, _Change] = {
    "session_open": _Change(_open_session, _record),
    "queue_push": _Change(_push, _pushed),
    "queue_claim": _Change(_claim, _claimed),
    "apply": _Change(_apply, _applied),
    **{name: _Change(_params, _record) for name, action in ACTIONS.items() if action.made},
    "queue_release": _Change(_params, _released),
    "queue_cancel_all": _Change(_params, _swept),
    "queue_retry_all": _Change(_params, _swept),
    "queue_remove": _Change(_params, _nothing),
}
"""The actions that are one command each; all others are methods of `Actions`, by their names."""
