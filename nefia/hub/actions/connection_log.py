"""The actions that search the connection log, erase from it, and switch it on and off."""

import trio
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import ConnectionLogEnded, ConnectionLogKept, ConnectionsErased
from nefia.api.hub import connection_log as api
from nefia.base.errors import Conflict, NefiaError, NotFound
from nefia.base.text import format_days, format_second, listed
from nefia.config.tunnel.peer_names import composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.log_search import Asked, LogSearch
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.people.listing import find_person
from nefia.state.commands import AdvanceTime, EraseConnections, SetLogRetentionV7
from nefia.state.records import Identity, SweepOutcome
from nefia.state.tunnels.connection_log import ConnectionLog, room_bytes
from nefia.state.tunnels.timelines import place_of

FULL_RATIO = 0.99
"""The log is full from this share of its room on. It deletes old entries to stay below 100 %."""


class ConnectionLogActions:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._node = gate.hubs.node
        self._searching = trio.Lock()
        """A request may go through all entries, so hundreds at once would delay heartbeats."""

    @performs(api.LogShow)
    async def show(self, request: api.LogShow) -> api.LogPage:
        await self._hubs.context.machine(request)
        _, directory = await self._hubs.find(request.service)
        return await self._page(directory, request)

    @performs(api.PortalLog)
    async def portal_log(self, request: api.PortalLog) -> api.LogPage:
        async with self._gate.visit(request, admin=True) as visit:
            return await self._page(visit.directory, request)

    @performs(api.LogKeep)
    async def keep(self, request: api.LogKeep) -> api.LogSettings:
        return await self._set_retention(request.retention.ms, request.request_id)

    @performs(api.LogOff)
    async def off(self, request: api.LogOff) -> api.LogSettings:
        return await self._set_retention(0, request.request_id)

    @performs(api.LogErase)
    async def erase(self, request: api.LogErase) -> api.Erased:
        await self._node.replica.read()
        identity = await self._identity_of(request.person)
        # The history comes first, so that no entry can be gone without a record of that.
        entries = len(self._log.timelines.of(identity))
        await self._hubs.record(ConnectionsErased(identity.id, entries))
        count = 0
        while True:
            try:
                step = await self._hubs.context.commit(EraseConnections(identity), "")
            except NefiaError as error:
                raise error.with_unknown_outcome() from None
            assert isinstance(step, SweepOutcome)
            count += step.affected
            if step.affected == step.matched:
                return api.Erased(identity.id, count)

    @property
    def _log(self) -> ConnectionLog:
        return self._node.machine.tunnels.connection_log

    async def _set_retention(self, retention_ms: int, request_id: str) -> api.LogSettings:
        await self._node.replica.read()
        await self._delete_overdue()
        if self._log.retention_ms == retention_ms:
            return replace(self._settings(), changed=False)
        await self._hubs.context.commit(SetLogRetentionV7(retention_ms), request_id)
        if self._log.retention_ms:
            await self._hubs.record(ConnectionLogKept(format_days(self._log.retention_ms / 1000)))
        else:
            await self._hubs.record(ConnectionLogEnded())
        try:
            await self._delete_overdue()
        except NefiaError as error:
            error.changed = True
            raise
        return replace(self._settings(), changed=True)

    async def _delete_overdue(self) -> None:
        """Delete the expired entries now. Each commit deletes only some of them."""
        while self._log.has_overdue(self._hubs.now()):
            await self._hubs.context.commit(AdvanceTime(), "")

    def _settings(self) -> api.LogSettings:
        log = self._log
        room = room_bytes(self._node.machine.budget.limit_bytes)
        oldest = log.oldest if log.retention_ms else None
        return api.LogSettings(
            retention_ms=log.retention_ms or None,
            is_full=log.footprint_bytes >= FULL_RATIO * room,
            reaches_back_to=format_second(oldest.last_handshake) if oldest else None,
        )

    async def _identity_of(self, who: str) -> Identity:
        """The log also knows people whose devices are gone, and whom the hub has forgotten."""
        if identity := self._log.timelines.person_with_id(who):
            return identity
        records = self._log.table.records
        newest = self._log.timelines.people()
        name = composed(who)
        found = {each for each in newest if records[place_of(newest[each])].person_name == name}
        try:
            person = await find_person(self._hubs, who)
            found = {person.identity} if person.id == who else found | {person.identity}
        except NotFound:
            if not found:
                raise
        if len(found) > 1:
            hint = f"give one of their ids: {listed(sorted(each.id for each in found))}"
            raise Conflict(f"{len(found)} people are called {who}", hint=hint, reason="namesakes")
        return found.pop()

    async def _page(self, directory: PeerDirectory, asked: Asked) -> api.LogPage:
        async with self._searching:
            identity = await self._identity_of(asked.person) if asked.person else None
            tunnels = self._node.machine.tunnels
            search = LogSearch.of(tunnels, directory, asked, identity, self._hubs.now())
            entries, cursor = await self._hubs.in_thread(search.page)
        return api.LogPage(entries, cursor, self._settings())
