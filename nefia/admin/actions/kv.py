"""The actions on the key-value store."""

from nefia.admin.actions.action import performs, proposes
from nefia.admin.actions.context import Context
from nefia.admin.protocol import AdminRequest
from nefia.api import kv as api
from nefia.api.action import Done
from nefia.state import validation
from nefia.state.commands import Command, DeleteValue, DeleteValueInSlot, PutValue, PutValueInSlot
from nefia.state.kv import KvStore
from nefia.state.records import KeyValue, KvOutcome, unless_refused


def command_of(write: api.KvPut | api.KvDelete) -> Command:
    conditions = write.if_version, write.term
    if isinstance(write, api.KvPut):
        if write.slot:
            return PutValueInSlot(
                write.key, write.value, *conditions, write.slot, write.slot_counter
            )
        return PutValue(write.key, write.value, *conditions)
    if write.slot:
        return DeleteValueInSlot(write.key, *conditions, write.slot, write.slot_counter)
    return DeleteValue(write.key, *conditions)


def written(_: object, request: AdminRequest, outcome: KvOutcome) -> api.KeyVersion:
    return api.KeyVersion(request.params.key, outcome.version)


def value_in(store: KvStore, request: api.KvGet) -> api.OneKeyValue:
    validation.kv_key(request.key)
    found: KeyValue = unless_refused(store.find(request.key))
    return api.OneKeyValue(found.key, found.value, found.version)


def page_in(store: KvStore, request: api.KvList) -> api.KeyValuePage:
    page, cursor = store.page(request.prefix, request.limit, request.cursor)
    entries = [api.KeyValue(each.key, each.value, each.version) for each in page]
    return api.KeyValuePage(entries, cursor)


class KvActions:
    """The handlers. `nefia.testing` uses the functions above without a node."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @proposes(api.KvPut, written)
    def put(self, request: api.KvPut) -> Command:
        return command_of(request)

    @proposes(api.KvDelete, written)
    def delete(self, request: api.KvDelete) -> Command:
        return command_of(request)

    @performs(api.KvGet)
    async def get(self, request: api.KvGet) -> api.OneKeyValue:
        validation.kv_key(request.key)  # A wrong key is refused even without a leader.
        return value_in(await self._store(request), request)

    @performs(api.KvList)
    async def page(self, request: api.KvList) -> api.KeyValuePage:
        return page_in(await self._store(request), request)

    @performs(api.KvConnect)
    async def connect(self, _: api.KvConnect) -> Done:
        """Confirm the request, which the admin server has noted for its connection."""
        return Done()

    async def _store(self, request: api.KvGet | api.KvList) -> KvStore:
        machine = await self._context.machine(request)
        self._context.node.replica.require_member()
        return machine.kv
