"""The actions on the key-value store."""

from __future__ import annotations

from nefia.admin.actions.action import performs, proposes
from nefia.admin.actions.context import Context
from nefia.admin.protocol import AdminRequest
from nefia.api import kv as api
from nefia.node.replication.replica import unknown_to_a_member
from nefia.state import validation
from nefia.state.commands import Command, DeleteValue, PutValue
from nefia.state.kv import KvStore
from nefia.state.records import KeyValue, KvOutcome, unless_refused


def _written(_: object, request: AdminRequest, outcome: KvOutcome) -> api.KeyVersion:
    return api.KeyVersion(request.params.key, outcome.version)


class KvActions:
    """The handlers."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @proposes(api.KvPut, _written)
    def put(self, request: api.KvPut) -> Command:
        return PutValue(request.key, request.value, request.if_version, request.term)

    @proposes(api.KvDelete, _written)
    def delete(self, request: api.KvDelete) -> Command:
        return DeleteValue(request.key, request.if_version, request.term)

    @performs(api.KvGet)
    async def get(self, request: api.KvGet) -> api.OneKeyValue:
        validation.kv_key(request.key)
        store = await self._store(request)
        found: KeyValue = unless_refused(store.find(request.key))
        return api.OneKeyValue(found.key, found.value, found.version)

    @performs(api.KvList)
    async def page(self, request: api.KvList) -> api.KeyValuePage:
        store = await self._store(request)
        page, cursor = store.page(request.prefix, request.limit, request.cursor)
        entries = [api.KeyValue(each.key, each.value, each.version) for each in page]
        return api.KeyValuePage(entries, cursor)

    async def _store(self, request: api.KvGet | api.KvList) -> KvStore:
        """Return the store for a read. Raises NewerFormat while a member lacks it.

        A service that found its key missing would start its work, and could not record any of it.
        """
        machine = await self._context.machine(request)
        replica = self._context.node.replica
        replica.require_member()
        if replica.raft.log.configuration.features < KeyValue.stored.level:
            raise unknown_to_a_member(request.action)
        return machine.kv
