"""Shows and changes a tunnel's access rules, for the admin API."""

from __future__ import annotations

from collections import Counter

import trio

from nefia.admin.actions.action import performs
from nefia.api import access as api
from nefia.api.history import (
    AccessAllowed,
    AccessDefaultSet,
    AccessEnded,
    AccessRevoked,
    Happening,
)
from nefia.api.tunnels import needs_upgrade
from nefia.base.errors import Conflict, NotFound, ServiceFailed
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.access import tables
from nefia.hub.access.layout import layout_of
from nefia.hub.access.restriction import Restriction
from nefia.hub.hubs import Hubs
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.service import Tunnel
from nefia.state.commands import AllowAccess, Command, EndAccess, RevokeAccess
from nefia.state.records import PeerState, TunnelAccess

PROBE_SECONDS = 3.0
MAX_TOLD_RULES = 10
"""The most rules that an event of the history lists."""


class RuleAdmin:
    """One change runs at a time."""

    def __init__(self, hubs: Hubs) -> None:
        self._node, self._hubs, self._commit = hubs.node, hubs, hubs.context.commit
        self._changing = trio.Lock()

    @performs(api.AccessShow)
    async def show(self, request: api.AccessShow) -> api.AccessRules:
        await self._hubs.context.machine(request)
        _, directory = await self._hubs.find(request.service)
        return await self._shown(directory)

    @performs(api.AccessAllow)
    async def allow(self, request: api.AccessAllow) -> api.AccessResult:
        async with self._changing:
            tunnel, directory = await self._find(request.service)
            group, to = as_stored(request.group), tuple(map(_spelled, request.to))
            default = _spelled(request.default)
            command = AllowAccess(directory.service, group, to, request.ports, default)
            await self._require_ready(tunnel, directory, command)
            return await self._change(tunnel, directory, command, request.request_id)

    @performs(api.AccessSetDefault)
    async def set_default(self, request: api.AccessSetDefault) -> api.AccessResult:
        async with self._changing:
            tunnel, directory = await self._find(request.service)
            command = AllowAccess(directory.service, default=_spelled(request.default))
            await self._require_ready(tunnel, directory, command)
            return await self._change(tunnel, directory, command, request.request_id)

    @performs(api.AccessRevoke)
    async def revoke(self, request: api.AccessRevoke) -> api.AccessResult:
        async with self._changing:
            tunnel, directory = await self._find(request.service)
            group, to = as_stored(request.group), tuple(map(_spelled, request.to))
            command = RevokeAccess(directory.service, group, to, request.ports)
            try:
                return await self._change(tunnel, directory, command, request.request_id)
            except NotFound as error:  # The state's hint is about tasks.
                hint = "write targets and ports as nefia tunnel access show does"
                raise NotFound(error.message, hint=hint) from None

    @performs(api.AccessOff)
    async def end(self, request: api.AccessOff) -> api.AccessResult:
        async with self._changing:
            await self._node.replica.read()
            if self._stored(name := request.service) and name not in self._hubs.tunnels():
                # These are the rules of a tunnel that has been renamed or deleted.
                await self._commit(EndAccess(name), request.request_id)
                await self._hubs.record(AccessEnded(name))
                return api.AccessResult(api.AccessRules(name, None, 0, []), True, in_effect=True)
            tunnel, directory = await self._find(name)
            command = EndAccess(directory.service)
            return await self._change(tunnel, directory, command, request.request_id)

    def _stored(self, service: str) -> TunnelAccess | None:
        return self._node.machine.tunnels.access.table.records.get(service)

    async def _find(self, service: str) -> tuple[Tunnel, PeerDirectory]:
        await self._node.replica.read()
        if self._node.replica.feature_level < AllowAccess.level:
            raise needs_upgrade()
        return await self._hubs.find(service)

    async def _require_ready(
        self, tunnel: Tunnel, directory: PeerDirectory, command: AllowAccess
    ) -> None:
        """Refuse a first change that would cut peers off by surprise, or end the tunnel."""
        service, clock = directory.service, self._node.history.clock
        if self._stored(service):
            return
        if not command.default and (count := (await self._group_sizes(directory))[""]):
            raise Conflict(
                f"the first rule restricts all peers of {service}, and {count} of them "
                f"{'has' if count == 1 else 'have'} no group",
                hint="say what those may reach: add --default any, none or group:NAME",
            )
        layout = layout_of(tunnel.config.interface, Restriction.of(TunnelAccess(service), {}, {}))
        with clock.deadline_scope(clock.now() + PROBE_SECONDS):  # A held lock is no refusal.
            try:
                await trio.to_thread.run_sync(tables.probe, layout, abandon_on_cancel=True)
            except OSError as error:
                cause = f"on {self._node.node_id}, {tables.explained(error)}"
                raise ServiceFailed(cause, changed=False) from None

    async def _change(
        self, tunnel: Tunnel, directory: PeerDirectory, command: Command, request_id: str
    ) -> api.AccessResult:
        before = self._stored(directory.service)
        await self._commit(command, request_id)
        after = self._stored(directory.service)
        in_effect = await tunnel.sync_peers()
        for event in _events(directory.service, before, after):
            await self._hubs.record(event)
        return api.AccessResult(await self._shown(directory), after != before, in_effect)

    async def _group_sizes(self, directory: PeerDirectory) -> Counter[str]:
        return await self._hubs.in_thread(
            lambda: Counter(p.group for p in directory.peers if p.state is not PeerState.REMOVED)
        )

    async def _shown(self, directory: PeerDirectory) -> api.AccessRules:
        sizes, stored = await self._group_sizes(directory), self._stored(directory.service)
        access = stored or TunnelAccess(directory.service)
        groups = [
            api.GroupAccess(group, sizes[group], access.shown_for(group))
            for group in sorted({*sizes, *access.groups} - {""})
        ]
        default = stored.default if stored else None
        return api.AccessRules(directory.service, default, sizes[""], groups)


def _spelled(target: str) -> str:
    """Write a group's name as a peer's profile has it."""
    return api.OF_GROUP + as_stored(group) if (group := api.named_group(target)) else target


def _events(
    service: str, before: TunnelAccess | None, after: TunnelAccess | None
) -> list[Happening]:
    """Describe a change, which concerns at most one group. A retry makes no event."""
    if after is None:
        return [AccessEnded(service)] if before else []
    events: list[Happening] = []
    if before is None or before.default != after.default:
        events.append(AccessDefaultSet(service, after.default))
    old, new = before.rules if before else (), after.rules
    for kind, these, others in ((AccessAllowed, new, {*old}), (AccessRevoked, old, {*new})):
        if rules := [rule for rule in these if rule not in others]:
            said = api.described([rule.shown() for rule in rules[:MAX_TOLD_RULES]])
            more = f" and {len(rules) - MAX_TOLD_RULES} more" * (len(rules) > MAX_TOLD_RULES)
            events.append(kind(service, rules[0].group, said + more))
    return events
