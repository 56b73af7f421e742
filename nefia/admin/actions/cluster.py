"""The actions on this node and its cluster: status, members, leadership, history and snapshots."""

from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import trio
from msgspec import to_builtins

from nefia.admin.actions.action import performs, proposes
from nefia.admin.actions.context import Context, log_request
from nefia.admin.protocol import AdminRequest, Stream
from nefia.admin.views import Views
from nefia.api import cluster as api
from nefia.api.action import Done
from nefia.api.certificates import Invited
from nefia.api.conditions import Conditions, GetConditions
from nefia.api.losses import Loss, require_accepted
from nefia.api.members import Changed, Members, PeerAdded, PeerRemoved, SnapshotTaken, Transferred
from nefia.api.status import Status
from nefia.base.caller import set_via
from nefia.base.errors import InvalidArgument, TLSFailed
from nefia.base.fairness import turn
from nefia.node.node import Node
from nefia.state.cluster.conditions import open_conditions
from nefia.state.cluster.events import shown
from nefia.state.commands import ApplicationCommand, Command
from nefia.state.machine import Machine
from nefia.state.records import ApplicationOutcome
from nefia.tls.key_holders import KeyHolders

STATUSES_PER_ROUND = 16
"""The most `status` and `members` requests that are answered in one round of the event loop. They
have their own queue, so that a load balancer's probe never waits behind lists."""

Invite: TypeAlias = Callable[[str, bool, str, bool], Awaitable[Invited]]
"""Takes the parameters of the action `invite`, and returns its result."""
FindKeyHolders: TypeAlias = Callable[[], Awaitable[KeyHolders]]


def _applied(_: Views, __: object, outcome: ApplicationOutcome) -> api.Applied:
    return api.Applied(b64encode(outcome.result).decode())


def recorded_conditions(node: Node, machine: Machine) -> Conditions:
    gone = node.survey_conditions().gone
    known = open_conditions(machine.history_after(0))
    return Conditions([each.shown(is_gone=each.key in gone) for each in known])


class ClusterActions:
    """The handlers. `invite` and `find_key_holders` are None on a node without TLS."""

    def __init__(
        self, context: Context, invite: Invite | None, find_key_holders: FindKeyHolders | None
    ) -> None:
        self._context = context
        self._node = context.node
        self._invite = invite
        self._find_key_holders = find_key_holders
        self._statuses = trio.Semaphore(STATUSES_PER_ROUND)

    # This node's view.

    @performs(api.GetStatus)
    async def status(self, request: api.GetStatus) -> Status:
        await turn(self._statuses)
        return self._node.status()

    @performs(api.GetMembers)
    async def members(self, request: api.GetMembers) -> Members:
        await turn(self._statuses)
        return await self._node.list_members()

    @performs(api.Identify)
    async def identify(self, request: api.Identify) -> Done:
        set_via(request.via)
        return Done()

    @performs(api.GetSettings)
    async def settings(self, request: api.GetSettings) -> api.Settings:
        return api.Settings(self._node.drift_monitor.digests)

    @performs(api.Watch)
    async def watch(self, request: api.Watch) -> Done:
        # The dispatcher gives a client `events`. This handler is reached only without a connection.
        raise InvalidArgument("watch cannot be forwarded; connect to the node's own admin socket")

    async def events(self, request: AdminRequest) -> Stream:
        """Yield the events that answer a `watch` request."""
        status = self._node.status()
        first = api.Watching(
            status.node_id,
            status.state,
            status.term,
            status.leader_id,
            status.leader_addr,
            status.applied_index,
        )
        with self._node.watchers.watch(request.params.events) as watcher:
            yield [to_builtins(first)]
            while True:
                events = await watcher.take()
                await turn(self._context.reads)
                yield [self._context.views().event(event) for event in events]

    @performs(api.GetHistory)
    async def history(self, request: api.GetHistory) -> api.History:
        machine = await self._context.machine(request)
        return api.History([shown(event) for event in machine.history(request.limit)])

    @performs(GetConditions)
    async def conditions(self, request: GetConditions) -> Conditions:
        return recorded_conditions(self._node, await self._context.machine(request))

    # Members.

    @performs(api.Init)
    async def init(self, request: api.Init) -> api.Founded:
        if request.force:
            # A cluster that yields to a duplicate is told to run its services after all.
            cluster_id = await self._node.duplicates.confirm()
            if cluster_id:
                return api.Founded(cluster_id)
        return api.Founded(await self._node.bootstrapper.bootstrap(force=request.force))

    @performs(api.Invite)
    async def invite(self, request: api.Invite) -> Invited:
        if self._invite is None:
            raise TLSFailed(
                "invitations need TLS, which is not enabled on this node",
                hint="use nefia cluster add-peer, or enable TLS (docs/operate/certificates.md)",
            )
        return await self._invite(request.id, request.witness, request.sealed_key, request.force)

    @performs(api.AddPeer)
    async def add_peer(self, request: api.AddPeer) -> PeerAdded:
        log_request(request)
        return await self._node.membership.add(
            request.id,
            request.addr,
            wait=request.wait,
            preflight=request.preflight,
            first_second=request.first_second,
            reason=request.reason,
            dry_run=request.dry_run,
            if_needed=request.if_needed,
        )

    @performs(api.RemovePeer)
    async def remove_peer(self, request: api.RemovePeer) -> PeerRemoved:
        log_request(request)
        if self._node.leads and request.id == self._node.node_id and not request.force:
            await self._node.placement_requests.require_free_to_leave()
        self._node.replica.require_leader()
        holders = await self._find_key_holders() if self._find_key_holders else KeyHolders()
        losses: list[Loss] = []

        def judge_losses() -> None:
            """Another holder may be removed while this request waits, so this runs again."""
            ids = self._node.configuration.ids
            losses[:] = holders.losses_without(request.id, ids)
            if not request.dry_run:
                avoidable = holders.avoidable_losses(request, ids)
                require_accepted(avoidable, request.accept)

        removed = await self._node.membership.remove(
            request.id,
            force=request.force,
            revoke=request.revoke,
            reason=request.reason,
            dry_run=request.dry_run,
            if_needed=request.if_needed,
            judge=judge_losses,
        )
        if losses:
            removed.losses = losses
        return removed

    # Leadership.

    @performs(api.TransferLeader)
    async def transfer_leader(self, request: api.TransferLeader) -> Transferred:
        log_request(request)
        requests = self._node.placement_requests
        return await requests.transfer(request.to, request.reason, force=request.force)

    @performs(api.CancelTransfer)
    async def cancel_transfer(self, request: api.CancelTransfer) -> Changed:
        log_request(request)
        return await self._node.placement_requests.cancel_transfer(request.reason)

    @performs(api.Drain)
    async def drain(self, request: api.Drain) -> Changed:
        log_request(request)
        return await self._node.placement_requests.drain(
            request.id, request.reason, force=request.force
        )

    @performs(api.Resume)
    async def resume(self, request: api.Resume) -> Changed:
        log_request(request)
        return await self._node.placement_requests.resume(request.id, request.reason)

    # The replicated state as a whole.

    @performs(api.TakeSnapshot)
    async def snapshot(self, request: api.TakeSnapshot) -> SnapshotTaken:
        info = await self._node.snapshotter.take()
        return SnapshotTaken(info.place.index, info.place.term, info.data_bytes)

    @proposes(api.Apply, _applied)
    def apply(self, request: api.Apply) -> Command:
        self._node.membership.check_machine(request.machine)
        try:
            return ApplicationCommand(request.machine, b64decode(request.command, validate=True))
        except ValueError as error:
            raise InvalidArgument(f'"command" is not base64: {error}') from None
