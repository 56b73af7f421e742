"""The actions that `nefia snapshot restore` uses.

Ann was suspended today, and yesterday's snapshot would admit her again. So the command first reads
the present *rights*: the access rules, the people and what each peer may do. It merges them into
the snapshot's records, and sends those records in steps. Before the last step, the leader checks
that the records undo none of the present rights, unless the request has `old_rights`.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api import cluster as api
from nefia.base.errors import Conflict, ServiceFailed
from nefia.base.feature_levels import SOURCES_LEVEL
from nefia.hub.hubs import Hubs
from nefia.raft.timing import first_of_next_epoch
from nefia.state.commands import EndRestore
from nefia.state.records import PeerProfile
from nefia.state.restore import decode_step
from nefia.state.tunnels.rights import (
    EnabledKey,
    PeerRights,
    PersonRights,
    Rights,
    TunnelRights,
    encode_rights,
    with_rights,
)

PAGE_BYTES = 256 * 1024
"""A page ends with the record that reaches this size."""


class RestoreActions:
    def __init__(self, hubs: Hubs) -> None:
        self._context = hubs.context
        self._node = hubs.node
        self._hubs = hubs

    @performs(api.SnapshotRights)
    async def snapshot_rights(self, request: api.SnapshotRights) -> api.RightsPage:
        await self._context.machine(request)
        present = await self._present_rights()
        page = api.RightsPage([], None)
        size_bytes = 0
        # A change between two pages may hide a record, which the last step of a restore notices.
        for number in range(int(request.cursor), len(present)):
            if size_bytes >= PAGE_BYTES:
                return replace(page, cursor=str(number))
            page.records.append(encode_rights(present[number]))
            size_bytes += len(page.records[-1])
        return page

    @performs(api.SnapshotRestore)
    async def snapshot_restore(self, request: api.SnapshotRestore) -> api.Restored:
        command = decode_step(request.step)
        if not isinstance(command, EndRestore):
            await self._context.commit(command, request.request_id)
            return api.Restored(changed=False)
        async with self._context.changing_rights:
            if not request.old_rights:
                await self._require_present_rights(command.restore_id)
            raft = self._node.replica.raft
            machine = self._node.replica.applier.machine
            first = first_of_next_epoch(raft.term, machine.last_token, command.first)
            await self._context.commit(replace(command, first=first), request.request_id)
        return api.Restored(changed=True)

    async def _require_present_rights(self, restore_id: str) -> None:
        pending = (await self._node.replica.read()).pending_restore
        if pending is None or pending.begin.restore_id != restore_id:
            return  # The state refuses the step, or repeats its first answer.
        sent = pending.tunnel_records()
        saved_ms = pending.begin.time_ms
        # To disable a key again, as the command of 0.3.0 does, gives nobody access.
        present = [it for it in await self._present_rights() if not isinstance(it, EnabledKey)]
        if await self._hubs.in_thread(lambda: {*with_rights(sent, present, saved_ms)} != {*sent}):
            raise Conflict(
                "the restore would undo a change of a person, a group, an expiry or a rule",
                hint="run nefia snapshot restore again, in the leader's version",
            )

    async def _present_rights(self) -> list[Rights]:
        configured = self._hubs.tunnels()
        files = {}
        for name in configured:
            with suppress(ServiceFailed):  # A broken tunnel must not prevent a restore.
                files[name] = (await self._hubs.find(name))[1].file
        tunnels = self._node.machine.tunnels
        peers = tunnels.table.records
        profiles = tunnels.profiles.table.records
        access = tunnels.access.table.records
        people = tunnels.people.records
        disabled = tunnels.disabled.records
        copies_nothing = self._node.replica.feature_level >= SOURCES_LEVEL

        def of_peer(service: str, key: str) -> PeerRights:
            is_in_file = key in files[service].by_key if service in files else service in configured
            profile = profiles.get((service, key)) or PeerProfile(service, key)
            return PeerRights(peers[service, key], profile, is_in_file, copies_nothing)

        return await self._hubs.in_thread(
            lambda: [
                *(TunnelRights(access[name]) for name in sorted(access)),
                *(PersonRights(people[key]) for key in sorted(people)),
                *(of_peer(*place) for place in sorted(peers) if not peers[place].is_undone),
                *(EnabledKey(key) for _, key in sorted(peers) if key not in disabled),
            ]
        )
