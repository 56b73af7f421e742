"""Routes each admin request to its handler, or forwards it to the leader.

One client's changes must apply in the order in which it sent them. Suppose that this node proposes
change 1, loses the leadership, and forwards change 2 to the new leader. If change 1 then turns out
to be dropped, forwarding it would put it after change 2. So changes are numbered as they arrive,
and a change that has been overtaken is refused with `NotForwarded`.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import TypeAlias
from weakref import WeakKeyDictionary

from nefia.admin.actions import backups, cluster, kv, queue, restore, service, session
from nefia.admin.actions.action import Action, actions_of
from nefia.admin.actions.context import Context, to_forward
from nefia.admin.actions.relay import forward_all, new_request_id, perform_all
from nefia.admin.actions.table import ACTIONS, COMMANDS
from nefia.admin.protocol import (
    AdminRequest,
    Answers,
    JsonObject,
    NotForwarded,
    Reply,
    Requeue,
    Result,
    Stream,
)
from nefia.api.action import Access
from nefia.api.services import stop_seconds
from nefia.base.caller import caller_key, caller_user
from nefia.base.errors import NefiaError, NotLeader, OutcomeUnknown, TLSFailed
from nefia.node.node import Node
from nefia.node.replication.forwarding import CHANGES
from nefia.node.replication.proposals import ChangeResult
from nefia.state.commands import Command
from nefia.state.records import Refusal

SLOW_ACTION_SECONDS = 120.0
"""How long a follower waits for the leader's answer to an action that `is_slow`, besides the time
that the services may need to stop."""

MakeOwners: TypeAlias = Callable[[Context], Iterable[object]]


class Dispatcher:
    """Performs the admin requests for one node.

    `invite` and `find_key_holders` are None without TLS. Each of `features` makes the owners of
    further actions. `load_features` returns more of them, for an action that has no owner yet.
    """

    def __init__(
        self,
        node: Node,
        lifetimes: session.SessionLifetimes,
        invite: cluster.Invite | None = None,
        requeue: Requeue = lambda claim: None,
        features: Iterable[MakeOwners] = (),
        load_features: Callable[[], Awaitable[Iterable[MakeOwners]]] | None = None,
        find_key_holders: cluster.FindKeyHolders | None = None,
    ) -> None:
        self._node = node
        self._context = context = Context(node)
        self._cluster = cluster.ClusterActions(context, invite, find_key_holders)
        self._queue = queue.QueueActions(context, requeue)
        self.sessions = session.SessionActions(context, lifetimes)
        owners: list[object] = [
            self._cluster,
            self._queue,
            self.sessions,
            kv.KvActions(context),
            service.ServiceActions(context),
            backups.BackupActions(context),
            restore.RestoreActions(context),
        ]
        self.actions: dict[str, Action] = {}
        self._handlers: dict[str, object] = {}
        """For each action, the object whose method it is."""
        self._features: set[MakeOwners] = set()
        self._load_features = load_features
        self._add_owners(owners)
        self._add_features(features)
        self._next_number = 0
        """Numbers the changes of local clients, in the order of their arrival."""
        self._last_forwarded: WeakKeyDictionary[Hashable, int] = WeakKeyDictionary()
        """For each client, the number of its newest change that has gone to another leader."""
        node.calls.serve_without_task(CHANGES, partial(perform_all, self._propose_here))

    def _add_owners(self, owners: Iterable[object]) -> None:
        for owner in owners:
            for each in actions_of(type(owner)):
                self.actions[each.name] = each
                self._handlers[each.name] = owner

    def _add_features(self, features: Iterable[MakeOwners]) -> None:
        for make in features:
            if make not in self._features:
                self._features.add(make)
                self._add_owners(make(self._context))

    def handle(
        self, request: AdminRequest, reply: Reply
    ) -> Callable[[], Awaitable[None]] | Stream | None:
        """Act as the admin server's `Handler`."""
        if request.action == "watch":
            return self._cluster.events(request)
        return partial(self._reply_to, request, reply)

    def propose(self, requests: Sequence[AdminRequest], reply: Callable[[Answers], None]) -> None:
        """Act as the admin server's `Proposer`."""
        first = self._next_number
        self._next_number += len(requests)
        forward = partial(
            self._forward_in_order, requests, first, caller_user(), caller_key(), reply
        )
        if not self._node.forwarder.takes_batches:
            self._propose_here(requests, partial(self._forward_dropped, forward, reply))
            return
        if local := [request for request in requests if not request.forward]:
            self._propose_here(local, reply)
        forward([request for request in requests if request.forward])

    def _forward_dropped(
        self,
        forward: Callable[[list[AdminRequest]], bool],
        reply: Callable[[Answers], None],
        answers: Answers,
    ) -> None:
        """Forward the changes that this node has dropped with its leadership, and answer others."""
        if not self._node.forwarder.takes_batches:
            reply(answers)
            return
        dropped: list[tuple[AdminRequest, NotLeader]] = []
        final: list[tuple[AdminRequest, Result]] = []
        for request, result in answers:
            if request.forward and isinstance(result, NotLeader):
                dropped.append((request, result))
            else:
                final.append((request, result))
        if not forward([request for request, _ in dropped]):
            final += [(request, NotForwarded.of(error)) for request, error in dropped]
        reply(final)

    def _forward_in_order(
        self,
        batch: Sequence[AdminRequest],
        first: int,
        user: str,
        client: Hashable,
        reply: Callable[[Answers], None],
        requests: list[AdminRequest],
    ) -> bool:
        """Forward `requests`, a part of `batch`, unless later changes of `client` have gone ahead.

        `first` is the number of the batch's first change. Returns False if nothing may be sent.
        """
        if requests:
            number = first + next(n for n, each in enumerate(batch) if each is requests[0])
            if number < self._last_forwarded.get(client, 0):
                return False
            self._last_forwarded[client] = number
            forward_all(self._node.forwarder, requests, reply, user, client, self._queue)
        return True

    def _propose_here(
        self, requests: Sequence[AdminRequest], reply: Callable[[Answers], None]
    ) -> None:
        handlers = self._handlers
        replica = self._node.replica
        proposed: list[AdminRequest] = []
        changes: list[tuple[Command, str]] = []
        for request in requests:
            try:
                command = COMMANDS[request.action].command(handlers[request.action], request)
            except NefiaError as error:
                reply([(request, error)])
            else:
                proposed.append(request)
                changes.append((command, request.request_id))
        replica.propose(changes, partial(self._settle, proposed, reply), caller_key())
        replica.proceed()

    def _settle(
        self,
        requests: Sequence[AdminRequest],
        reply: Callable[[Answers], None],
        ended: list[tuple[int, ChangeResult]],
    ) -> None:
        views = self._context.views()
        answers: list[tuple[AdminRequest, Result]] = []
        for position, outcome in ended:
            request = requests[position]
            if isinstance(outcome, NefiaError):
                answers.append((request, outcome))
            elif isinstance(outcome, Refusal):
                answers.append((request, outcome.to_error()))
            else:
                view = COMMANDS[request.action].view
                assert view is not None, request.action
                answers.append((request, view(views, request, outcome)))
        reply(answers)

    async def _reply_to(self, request: AdminRequest, reply: Reply) -> None:
        try:
            result = await self(request)
        except NefiaError as error:
            reply(error)
        else:
            reply(result)

    async def __call__(self, request: AdminRequest) -> JsonObject:
        """Return the result of `request`, or raise NefiaError."""
        if request.wait_ms:
            return await self._queue.claim_and_wait(request)  # It finds the leader by itself.
        try:
            return await self._perform(request)
        except NotLeader as error:
            # If a part of the action is done already, the next leader's answer would leave it out.
            if error.changed or not request.forward:
                raise
        if ACTIONS[request.action].access is Access.READ:
            return await self._forward_read(request)
        return await self._forward_change(request)

    async def _perform(self, request: AdminRequest) -> JsonObject:
        if request.action not in self.actions and self._load_features:
            self._add_features(await self._load_features())
        action = self.actions.get(request.action)
        handlers = self._handlers.get(request.action)
        if action is None:
            raise TLSFailed(
                f"{request.action} needs TLS, which is not enabled on this node",
                hint="enable TLS as docs/operate/certificates.md describes",
            )
        if action.view is None:
            assert action.perform is not None, action.name
            return await action.perform(handlers, request)
        outcome = await self._context.commit(action.command(handlers, request), request.request_id)
        return action.view(self._context.views(), request, outcome)

    async def _forward_read(self, request: AdminRequest) -> dict[str, object]:
        try:
            return await self._node.forwarder.forward(to_forward(request))
        except OutcomeUnknown as error:
            hint = "retry, or read this node's own state with consistency local"
            raise OutcomeUnknown(error.message, changed=False, hint=hint) from error

    async def _forward_change(self, request: AdminRequest) -> dict[str, object]:
        """Forward a change once, under a request id."""
        added = new_request_id(request) | self._queue.delivery_of(request)
        timeout_seconds = None
        action = ACTIONS[request.action]
        if action.is_slow:
            # The leader's services are those of every server, so this node's own will do.
            stops = stop_seconds(self._node.services.status())
            timeout_seconds = SLOW_ACTION_SECONDS + max(stops, action.leader_waits_seconds)
        forwarder = self._node.forwarder
        forwarded = to_forward(request, **added)
        return await forwarder.forward(forwarded, timeout_seconds)
