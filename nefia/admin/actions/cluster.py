"""The actions on this node and its cluster: status, members, leadership, history and snapshots."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import trio
from msgspec import to_builtins
from msgspec.structs import replace

from nefia.admin.actions.action import (
    DEFAULT_PAGE_RECORDS,
    REASON,
    Access,
    action,
    actions_of,
    command_action,
)
from nefia.admin.actions.context import Context, log_request, read_result
from nefia.admin.parameters import (
    BOOLEAN,
    NAME,
    TEXT,
    Parameter,
    ParameterKind,
    one_of,
    text_up_to,
    whole_number,
)
from nefia.admin.protocol import AdminRequest, Stream
from nefia.admin.views import Views, event_view
from nefia.base.errors import InvalidArgument, TLSFailed
from nefia.base.fairness import turn
from nefia.raft.timing import first_of_next_epoch
from nefia.state.commands import ApplicationCommand, Command, EndRestore
from nefia.state.limits import MAX_EVENTS
from nefia.state.records import ApplicationOutcome
from nefia.state.restore import decode_step

STATUSES_PER_ROUND = 16
"""The most `status` and `members` requests that are answered in one round of the event loop. They
have their own queue, so that a load balancer's probe never waits behind lists."""
MAX_SECOND = 2**33
"""The latest time that `first_second` accepts, in the year 2242."""
MAX_SEALED_KEY_CHARACTERS = 1024
TOPICS = ("role", "leader", "membership", "service", "queue", "session")
"""The kinds of events that `watch` reports."""

Invite: TypeAlias = Callable[[str, bool, str], Awaitable[dict[str, Any]]]
"""Takes the parameters of the action `invite`, and returns its result."""

_MEMBER_ID = Parameter("id", NAME, "The id of the member.")
_NEW_NODE_ID = Parameter("id", NAME, "The id of the new node.")
_DRY_RUN = Parameter(
    "dry_run",
    BOOLEAN,
    "Run the checks but change nothing. The result has `before` and `after`, each with `voters`, "
    "`learners`, `quorum`, `answering` and `failure_tolerance`.",
    default=False,
)


def _topics(name: str, value: Any) -> list[str]:
    if not isinstance(value, list) or not value:
        raise InvalidArgument(f'"{name}" must be a list of at least one of {", ".join(TOPICS)}')
    topic = one_of(*TOPICS)
    return [topic.check(f"{name}[{number}]", item) for number, item in enumerate(value)]


def _applied(_: Views, __: AdminRequest, outcome: ApplicationOutcome) -> dict[str, Any]:
    return {"result": b64encode(outcome.result).decode()}


class ClusterActions:
    """The handlers. `invite` is None on a node without TLS."""

    def __init__(self, context: Context, invite: Invite | None) -> None:
        self._context = context
        self._node = context.node
        self._invite = invite
        self._statuses = trio.Semaphore(STATUSES_PER_ROUND)

    # This node's view.

    @action(Access.NODE, result="the object of `nefia cluster status -o json`")
    async def status(self, request: AdminRequest) -> dict[str, Any]:
        """Return this node's view of itself and its cluster."""
        await turn(self._statuses)
        return dict(to_builtins(self._node.status()))

    @action(
        Access.NODE,
        result='`{"members": [{"id", "address", "state", "local", "voter", "reachable", ...}]}`',
    )
    async def members(self, request: AdminRequest) -> dict[str, Any]:
        """List the members as the leader sees them, or as this node does if no leader answers."""
        await turn(self._statuses)
        return await self._node.members()

    @action(Access.NODE, result='`{"settings": {key: digest}}`')
    async def settings(self, request: AdminRequest) -> dict[str, Any]:
        """Return digests of the settings that must match on all nodes: `raft:`, the services and
        their files. Followers use it to detect configuration drift."""
        return {"settings": self._node.drift_monitor.digests}

    @action(
        Access.NODE,
        Parameter(
            "events",
            ParameterKind("list of strings", _topics),
            f"The kinds of events to report: {', '.join(f'`{topic}`' for topic in TOPICS)}.",
            default=TOPICS,
        ),
        result='a stream of `{"seq", "event", ...}` lines until the client closes; see "Watching"',
    )
    async def watch(self, request: AdminRequest) -> dict[str, Any]:
        """Stream the events of this node: changes of its role, the leader, the members and the
        services, and each change of a task or session that it applies. Followers report them too.
        """
        # The dispatcher gives a client `events`. This handler is reached only without a connection.
        raise InvalidArgument("watch cannot be forwarded; connect to the node's own admin socket")

    async def events(self, request: AdminRequest) -> Stream:
        """Yield the events that answer a `watch` request."""
        status = self._node.status()
        names = ("node_id", "state", "term", "leader_id", "leader_addr", "applied_index")
        with self._node.watchers.watch(request.params.events) as watcher:
            yield [{"event": "watching"} | {name: getattr(status, name) for name in names}]
            while True:
                events = await watcher.take()
                await turn(self._context.reads)
                yield [self._context.views().event(event) for event in events]

    @action(
        Access.READ,
        Parameter(
            "limit",
            whole_number(1, MAX_EVENTS),
            f"How many of the newest events to return. The cluster keeps {MAX_EVENTS}.",
            default=DEFAULT_PAGE_RECORDS,
        ),
        result='`{"events": [{"number", "at", "kind", "node_id", "term", "index", "detail", '
        '"reason", "asked_by"}]}`, oldest first',
    )
    async def history(self, request: AdminRequest) -> dict[str, Any]:
        """List the cluster's elections, switchovers, membership changes and failures."""
        machine = await self._context.machine(request)
        events = machine.history(request.params.limit)
        return read_result(request, {"events": [event_view(event) for event in events]})

    # Members.

    @action(
        Access.NODE,
        Parameter(
            "force",
            BOOLEAN,
            "Create it even if a peer has a cluster. On a node whose cluster yields to a peer's "
            "cluster, keep this node's cluster instead.",
            default=False,
        ),
        result='`{"cluster_id"}`',
    )
    async def init(self, request: AdminRequest) -> dict[str, Any]:
        """Create a cluster with this node as its only member. Refused if a peer has a cluster."""
        force = request.params.force
        confirmed = await self._node.duplicates.confirm() if force else ""
        return {"cluster_id": confirmed or await self._node.bootstrapper.bootstrap(force=force)}

    @action(
        Access.NODE,
        _NEW_NODE_ID,
        Parameter(
            "witness",
            BOOLEAN,
            "Invite a witness, which gets no services, none of their files and no operator key.",
            default=False,
        ),
        Parameter(
            "sealed_key",
            text_up_to(MAX_SEALED_KEY_CHARACTERS),
            "Set by `nefia cluster invite`: the operator key for the new node, encrypted with a "
            "secret that the command appends to the token.",
            default="",
        ),
        result='`{"address", "token", "expires_at"}`',
    )
    async def invite(self, request: AdminRequest) -> dict[str, Any]:
        """Create a token with which a new machine can join within an hour, by `nefia cluster join
        ADDRESS --token TOKEN`. It needs TLS, and the CA key on this member."""
        if self._invite is None:
            raise TLSFailed(
                "invitations need TLS, which is not enabled on this node",
                hint="use nefia cluster add-peer, or enable TLS as docs/certificates.md describes",
            )
        params = request.params
        return await self._invite(params.id, params.witness, params.sealed_key)

    @action(
        Access.MEMBERS,
        _NEW_NODE_ID,
        Parameter("addr", NAME, "The `host:port` at which the other nodes reach it."),
        Parameter("wait", BOOLEAN, "Wait until the node is a voter.", default=True),
        Parameter(
            "preflight", BOOLEAN, "First connect to the node and check it can join.", default=True
        ),
        Parameter(
            "invitation",
            TEXT,
            "Set by the member that invited the node: its proof, signed with the CA key.",
            default="",
        ),
        Parameter(
            "first_second",
            whole_number(0, MAX_SECOND),
            "When the invited node's certificate became valid, in seconds since 1970. Earlier "
            "certificates for the same id are revoked.",
            default=0,
        ),
        _DRY_RUN,
        REASON,
        result='`{"changed": bool, "member": {...}}`',
    )
    async def add_peer(self, request: AdminRequest) -> dict[str, Any]:
        """Add a node as a learner. It becomes a voter once it has caught up."""
        params = request.params
        log_request(request)
        return await self._node.membership.add(
            params.id,
            params.addr,
            wait=params.wait,
            preflight=params.preflight,
            first_second=params.first_second,
            reason=params.reason,
            dry_run=params.dry_run,
        )

    @action(
        Access.MEMBERS,
        _MEMBER_ID,
        Parameter(
            "force",
            BOOLEAN,
            "Remove it even if the cluster could then survive no further failure, or no node "
            "could run the services.",
            default=False,
        ),
        Parameter(
            "revoke",
            BOOLEAN,
            "For a lost or stolen machine: also revoke every key that only this member has used, "
            "and every certificate for its id that became valid before now. The result lists "
            "`locked_keys`, and `shared_keys`, which other members use and which stay valid.",
            default=False,
        ),
        _DRY_RUN,
        REASON,
        result='`{"changed": bool}`',
    )
    async def remove_peer(self, request: AdminRequest) -> dict[str, Any]:
        """Remove a member."""
        log_request(request)
        params = request.params
        return await self._node.membership.remove(
            params.id,
            force=params.force,
            revoke=params.revoke,
            reason=params.reason,
            dry_run=params.dry_run,
        )

    # Leadership.

    @action(
        Access.CHANGE,
        Parameter(
            "to",
            NAME,
            "The next leader. By default it is the best eligible voter that has caught up.",
            default=None,
        ),
        REASON,
        result='`{"leader_id", "term", "phases"}`',
    )
    async def transfer_leader(self, request: AdminRequest) -> dict[str, Any]:
        """Switch over to another leader. If `to` is the leader, nothing changes and `phases` is
        empty."""
        log_request(request)
        return await self._node.placement.transfer(request.params.to, request.params.reason)

    @action(
        Access.CHANGE,
        _MEMBER_ID,
        Parameter(
            "force",
            BOOLEAN,
            "Drain it even if no other member can run the services, which then stop.",
            default=False,
        ),
        REASON,
        result='`{"changed": bool}`',
    )
    async def drain(self, request: AdminRequest) -> dict[str, Any]:
        """Keep the services off a member until `resume`, across failovers and restarts. A drained
        member leads only while no other node can."""
        log_request(request)
        params = request.params
        return await self._node.placement.drain(params.id, params.reason, force=params.force)

    @action(Access.CHANGE, _MEMBER_ID, REASON, result='`{"changed": bool}`')
    async def resume(self, request: AdminRequest) -> dict[str, Any]:
        """Let a drained member run the services again."""
        log_request(request)
        return await self._node.placement.resume(request.params.id, request.params.reason)

    # The replicated state as a whole.

    @action(Access.NODE, result='`{"index", "term", "bytes"}`')
    async def snapshot(self, request: AdminRequest) -> dict[str, Any]:
        """Take a snapshot of this node's state, and compact its log."""
        info = await self._node.snapshotter.take()
        return {"index": info.place.index, "term": info.place.term, "bytes": info.data_bytes}

    @action(
        Access.CHANGE,
        Parameter("step", TEXT, "An encoded command, in base64."),
        result='`{"changed": bool}`',
    )
    async def snapshot_restore(self, request: AdminRequest) -> dict[str, Any]:
        """Apply one of the steps that `nefia snapshot restore` sends. The last step replaces the
        state."""
        command = decode_step(request.params.step)
        if isinstance(command, EndRestore):
            raft, machine = self._node.replica.raft, self._node.replica.applier.machine
            first = first_of_next_epoch(raft.term, machine.last_token, command.first)
            command = replace(command, first=first)
        await self._context.commit(command, request.request_id)
        return {"changed": isinstance(command, EndRestore)}

    @command_action(
        Parameter("machine", NAME, "The name of the state machine."),
        Parameter("command", TEXT, "Up to 512 KiB of any bytes, in base64."),
        result='`{"result"}`, in base64',
        view=_applied,
    )
    def apply(self, request: AdminRequest) -> Command:
        """Apply a command to the state machine of the program that embeds this node. A plain daemon
        has none, and answers `other_machine`."""
        machine, text = request.params.machine, request.params.command
        self._node.membership.check_machine(machine)
        try:
            return ApplicationCommand(machine, b64decode(text, validate=True))
        except ValueError as error:
            raise InvalidArgument(f'"command" is not base64: {error}') from None


ACTIONS = actions_of(ClusterActions)


def overrides_checks(name: str, params: Any) -> bool:
    """Return whether a membership change skips a check of the leader or revokes certificates.

    With TLS no member may forward such a change, since the member's key may have been stolen.
    """
    if name == "add_peer":
        return bool(params.first_second or not params.preflight)
    return name == "remove_peer" and bool(params.force or params.revoke)
