"""The actions that `nefia snapshot restore` uses: one for its preview, and one for its steps."""

from base64 import b64encode
from collections.abc import Sequence

import trio
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.admin.actions.context import Context
from nefia.api import cluster as api
from nefia.api.losses import Loss, LossCode, require_accepted
from nefia.base.errors import InvalidArgument
from nefia.base.threads import in_thread
from nefia.raft.timing import first_of_next_epoch
from nefia.state.codec import RECORDS
from nefia.state.commands import BeginRestore, EndRestore
from nefia.state.records import KeyValue
from nefia.state.restore import decode_step

PAGE_BYTES = 256 * 1024
"""A page ends with the record that reaches this size."""

_PRESENT_STATE = Loss(
    LossCode.PRESENT_STATE.value,
    "a restore replaces all sessions, tasks and kv keys, and interrupts running jobs",
    "first keep the present ones with nefia snapshot save",
)


class RestoreActions:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._node = context.node
        self._threads = trio.CapacityLimiter(1)
        self._listing: list[KeyValue] | None = None
        """The records whose pages are being read."""

    @performs(api.SnapshotRecords)
    async def snapshot_records(self, request: api.SnapshotRecords) -> api.RecordsPage:
        machine = await self._context.machine(request)
        has_peers = bool(machine.tunnels.table.records)
        listing = self._listing
        if listing is None or request.cursor == "0":
            records = machine.kv.table.snapshot()
            listing = await in_thread(lambda: [*records], limiter=self._threads)
        page = _page(listing, int(request.cursor))
        self._listing = listing if page.cursor else None
        return replace(page, has_peers=has_peers)

    @performs(api.SnapshotRestore)
    async def snapshot_restore(self, request: api.SnapshotRestore) -> api.Restored:
        command = decode_step(request.step)
        replica = self._node.replica
        replica.require_leader()
        if isinstance(command, BeginRestore):  # No other step has an effect without it.
            require_accepted([_PRESENT_STATE], request.accept)
        if not isinstance(command, EndRestore):
            await self._context.commit(command, request.request_id)
            return api.Restored(changed=False)
        if command.vpn is None:
            raise InvalidArgument(
                "this step comes from an older nefia, whose restore would replace the VPN",
                hint="run nefia snapshot restore again, in the leader's version",
            )
        machine = await replica.read()
        first = first_of_next_epoch(replica.raft.term, machine.last_token, command.first)
        await self._context.commit(replace(command, first=first), request.request_id)
        return api.Restored(changed=True)


def _page(records: Sequence[KeyValue], first: int) -> api.RecordsPage:
    page = api.RecordsPage([], None)
    size_bytes = 0
    for number in range(first, len(records)):
        if size_bytes >= PAGE_BYTES:
            return replace(page, cursor=str(number))
        page.records.append(b64encode(RECORDS.encode(records[number])).decode())
        size_bytes += len(page.records[-1])
    return page
