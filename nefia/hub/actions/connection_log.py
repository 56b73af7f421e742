"""Searches the connection log, and switches it on and off."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from heapq import nlargest
from typing import TypeAlias

import trio
from attrs import frozen
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api import connection_log as api
from nefia.api.history import ConnectionLogEnded, ConnectionLogKept
from nefia.base.errors import NewerFormat, NotFound
from nefia.base.text import format_days, format_second
from nefia.config.tunnel.peer_names import composed
from nefia.hub.actions.gate import Gate
from nefia.hub.link.endpoints import CONNECTED_SECONDS
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.people.roster import find_person
from nefia.state.commands import SetLogRetention
from nefia.state.records import Identity, LoggedConnection, PeerState
from nefia.state.tunnels.connection_log import Place, room_bytes

Asked: TypeAlias = api.LogShow | api.PortalLog

FULL_RATIO = 0.99
"""A log that deletes an entry for each new entry stays just below its room."""
MAX_PAGE_ENTRIES = 200
"""With the longest names, this many entries still fit into an answer."""


class ConnectionLogActions:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._node = gate.hubs.node
        self._searching = trio.Lock()
        """Each request goes through all entries, so hundreds at once would delay heartbeats."""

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

    async def _set_retention(self, retention_ms: int, request_id: str) -> api.LogSettings:
        await self._node.replica.read()
        before = self._settings()
        if (before.retention_ms or 0) == retention_ms:
            return before
        if self._node.replica.feature_level < SetLogRetention.level:
            raise NewerFormat(
                "a member runs nefia 0.4 or older, which cannot store a connection log",
                changed=False,
                hint="upgrade all members first",
            )
        await self._hubs.context.commit(SetLogRetention(retention_ms), request_id)
        after = self._settings()
        if after.retention_ms is None:
            await self._hubs.record(ConnectionLogEnded())
        else:
            await self._hubs.record(ConnectionLogKept(format_days(after.retention_ms / 1000)))
        return after

    def _settings(self) -> api.LogSettings:
        machine = self._node.machine
        log = machine.tunnels.connection_log
        is_full = log.footprint_bytes >= FULL_RATIO * room_bytes(machine.budget.limit_bytes)
        return api.LogSettings(log.retention_ms or None, is_full)

    async def _page(self, directory: PeerDirectory, asked: Asked) -> api.LogPage:
        async with self._searching:
            person = await find_person(self._hubs, asked.person) if asked.person else None
            log = self._node.machine.tunnels.connection_log
            search = _Search(
                records=log.table.records,
                directory=directory,
                asked=asked,
                identity=person.identity if person else None,
                expired_ms=self._hubs.now() - log.retention_ms,
            )
            entries, cursor = await self._hubs.in_thread(search.page)
        return api.LogPage(entries, cursor, self._settings())


@frozen
class _Search:
    """One request, with a snapshot of the log. Use it in a thread, since it reads all entries."""

    records: Mapping[Place, LoggedConnection]
    directory: PeerDirectory
    asked: Asked
    identity: Identity | None
    expired_ms: int
    """An entry that was last seen by this cluster time is overdue, and only awaits its deletion."""

    def page(self) -> tuple[list[api.LogEntry], str | None]:
        asked = self.asked
        entries = self._entries()
        if asked.device:
            entries = self._of_device(entries)
        if self.identity:
            entries = [entry for entry in entries if entry.identity == self.identity]
        if asked.search:
            text = composed(asked.search).casefold()
            entries = [entry for entry in entries if _mentions(entry, text)]
        if asked.cursor:
            entries = [entry for entry in entries if _cursor(entry) < asked.cursor]
        since = api.seconds_of(asked.since) if asked.since else -math.inf
        until = api.seconds_of(asked.until) if asked.until else math.inf
        entries = [entry for entry in entries if _overlaps(entry, since, until)]

        page = nlargest(min(asked.limit, MAX_PAGE_ENTRIES), entries, key=_cursor)
        cursor = _cursor(page[-1]) if len(entries) > len(page) else None
        return [self._shown(entry) for entry in page], cursor

    def _entries(self) -> list[LoggedConnection]:
        """Return the tunnel's entries. Its file completes those of the peers that it lists."""
        in_file = {peer.public_key: peer for peer in self.directory.hub.peers}
        entries = []
        for entry in self.records.values():
            if entry.service != self.directory.service or entry.seen_ms <= self.expired_ms:
                continue
            peer = None if entry.name else in_file.get(entry.public_key)
            if peer is None:
                entries.append(entry)
                continue
            hosts = [str(ip.network) for ip in peer.allowed_ips if ip.network.num_addresses == 1]
            entries.append(replace(entry, name=peer.name, addresses=tuple(hosts)))
        return entries

    def _of_device(self, entries: list[LoggedConnection]) -> list[LoggedConnection]:
        """Select by the device's present name, and by the name in each entry."""
        wanted = self.asked.device
        peer = self.directory.find(wanted)
        key = peer.public_key if peer else wanted
        found = [entry for entry in entries if entry.public_key == key or entry.name == wanted]
        if peer is None and not found:
            raise NotFound(
                f"neither {self.directory.service} nor its log has a device {wanted}",
                hint="see nefia tunnel list, or look for a part of the name with --search",
                reason="no_such_peer",
            )
        return found

    def _is_admitted(self, public_key: str) -> bool:
        peer = self.directory.find(public_key)
        return peer is not None and peer.state is PeerState.ACTIVE

    def _shown(self, entry: LoggedConnection) -> api.LogEntry:
        is_newest = (entry.service, entry.public_key, entry.number + 1) not in self.records
        is_recent = time.time() - entry.last_handshake <= api.SILENT_SECONDS
        return api.LogEntry(
            device=entry.name or None,
            public_key=entry.public_key,
            person=entry.identity.id if entry.identity else None,
            person_name=entry.person_name or None,
            addresses=entry.addresses,
            endpoint=entry.endpoint,
            first_seen=format_second(entry.first_handshake),
            last_seen=format_second(entry.last_handshake),
            is_ongoing=is_newest and is_recent and self._is_admitted(entry.public_key),
            is_merged=entry.is_merged,
        )


def _overlaps(entry: LoggedConnection, since: float, until: float) -> bool:
    """A device can send for a while after its last handshake, so that time counts too."""
    return entry.first_handshake <= until and since <= entry.last_handshake + CONNECTED_SECONDS


def _mentions(entry: LoggedConnection, text: str) -> bool:
    """An address has to match whole, or a search for 10.77.0.2 would also find 10.77.0.23."""
    public_address = entry.endpoint.rpartition(":")[0].strip("[]")
    if text == public_address or any(text == it.partition("/")[0] for it in entry.addresses):
        return True
    return any(text in composed(name).casefold() for name in (entry.name, entry.person_name))


def _cursor(entry: LoggedConnection) -> str:
    """Return text that sorts by the entry's beginning."""
    return f"{entry.first_handshake:012}-{entry.number:08}-{entry.public_key}"
