"""The actions that `nefia snapshot restore` uses.

Ann was suspended today, and yesterday's snapshot would admit her again. So the command first reads
the present *rights*: the access rules, the people and what each peer may do. It merges them into
the snapshot's records, and sends those records in steps. Before the last step, the leader checks
that the records undo none of the present rights, unless the request has `old_rights`. It
also writes the settings that are about to be lost into the history.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, islice
from typing import TypeVar

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api import cluster as api
from nefia.api.history import ValueBeforeRestore
from nefia.base.errors import Conflict, Overloaded, ServiceFailed
from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.hub.hubs import Hubs
from nefia.raft.timing import first_of_next_epoch
from nefia.state.codec import RECORDS
from nefia.state.commands import EndRestore
from nefia.state.differences import Difference, differences, is_restored, restored
from nefia.state.records import PeerProfile, Record, TunnelRecord
from nefia.state.restore import decode_step
from nefia.state.tunnels.rights import (
    EnabledKey,
    PeerRights,
    PersonRights,
    Rights,
    TunnelRights,
    before_undoing,
    encode_rights,
    with_rights,
)

PAGE_BYTES = 256 * 1024
"""A page ends with the record that reaches this size."""
MAX_LOSS_EVENTS = 100
"""The history has room for 1,000 events."""
MAX_LOSS_CHARACTERS = 1200

T = TypeVar("T")


class RestoreActions:
    def __init__(self, hubs: Hubs) -> None:
        self._context = hubs.context
        self._node = hubs.node
        self._hubs = hubs
        self._listing: list[Record] | None = None
        """The records whose pages are being read. Finding them takes a pass over all tasks."""

    @performs(api.SnapshotRights)
    async def snapshot_rights(self, request: api.SnapshotRights) -> api.RightsPage:
        await self._context.machine(request)
        # A change between two pages may hide a record, which the last step of a restore notices.
        return _page(await self._present_rights(), encode_rights, int(request.cursor))

    @performs(api.SnapshotRecords)
    async def snapshot_records(self, request: api.SnapshotRecords) -> api.RightsPage:
        machine = await self._context.machine(request)
        listing = self._listing
        if listing is None or request.cursor == "0":
            records = machine.snapshot_records()
            listing = await self._hubs.in_thread(
                lambda: [record for _, record in records if is_restored(record)]
            )
        page = _page(listing, _encode_record, int(request.cursor))
        self._listing = listing if page.cursor else None
        return page

    @performs(api.SnapshotRestore)
    async def snapshot_restore(self, request: api.SnapshotRestore) -> api.Restored:
        command = decode_step(request.step)
        if not isinstance(command, EndRestore):
            await self._context.commit(command, request.request_id)
            return api.Restored(changed=False)
        async with self._context.changing_rights:
            pending = (await self._node.replica.read()).pending_restore
            # Otherwise the state refuses the step, or repeats its first answer.
            if pending is not None and pending.begin.restore_id == command.restore_id:
                sent = pending.tunnel_records()
                if not request.old_rights:
                    await self._require_present_rights(sent, pending.begin.time_ms)
                await self._record_losses(sent)
            raft = self._node.replica.raft
            machine = self._node.replica.applier.machine
            first = first_of_next_epoch(raft.term, machine.last_token, command.first)
            keeps_last_rights = self._node.replica.feature_level >= SAFE_DEFAULTS_LEVEL
            command = replace(command, first=first, keeps_last_rights=keeps_last_rights)
            await self._context.commit(command, request.request_id)
        return api.Restored(changed=True)

    async def _record_losses(self, sent: list[TunnelRecord]) -> None:
        """This comes first, since the last step ends the leader's term."""
        records = self._node.machine.tunnels.records()

        def find() -> list[ValueBeforeRestore]:
            present = [record for _, record in records if is_restored(record)]
            found = differences(present, restored(present, sent))
            return [*islice(_losses(found), MAX_LOSS_EVENTS)]

        with suppress(Overloaded):  # A slow machine must not prevent a restore.
            for event in await self._hubs.in_thread(find):
                await self._node.history.record(event)

    async def _require_present_rights(self, sent: list[TunnelRecord], saved_ms: int) -> None:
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

        def of_peer(service: str, key: str) -> PeerRights:
            is_in_file = key in files[service].by_key if service in files else service in configured
            profile = profiles.get((service, key)) or PeerProfile(service, key)
            return PeerRights(peers[service, key], profile, is_in_file, copies_nothing=True)

        def of_undone_peers() -> Iterator[PeerRights]:
            for place in sorted(profiles):
                if last := profiles[place].last_rights:
                    yield before_undoing(peers[place], last)

        return await self._hubs.in_thread(
            lambda: [
                *(TunnelRights(access[name]) for name in sorted(access)),
                *(PersonRights(people[key]) for key in sorted(people)),
                *(of_peer(*place) for place in sorted(peers) if not peers[place].is_undone),
                *of_undone_peers(),
                *(EnabledKey(key) for _, key in sorted(peers) if key not in disabled),
            ]
        )


def _page(items: Sequence[T], encode: Callable[[T], str], first: int) -> api.RightsPage:
    page = api.RightsPage([], None)
    size_bytes = 0
    for number in range(first, len(items)):
        if size_bytes >= PAGE_BYTES:
            return replace(page, cursor=str(number))
        page.records.append(encode(items[number]))
        size_bytes += len(page.records[-1])
    return page


def _encode_record(record: Record) -> str:
    return b64encode(RECORDS.encode(record)).decode()


def _losses(found: Iterable[Difference]) -> Iterator[ValueBeforeRestore]:
    """Yield an event for each record, or several if its values do not fit into one."""
    lost = (each for each in found if each.field and each.now is not None)
    for subject, of_record in groupby(lost, lambda each: each.subject):
        values: list[str] = []
        for each in of_record:
            if sum(map(len, values)) > MAX_LOSS_CHARACTERS:
                yield ValueBeforeRestore(subject, "; ".join(values))
                values = []
            values.append(f"{each.field}: {each.now}")
        yield ValueBeforeRestore(subject, "; ".join(values))
