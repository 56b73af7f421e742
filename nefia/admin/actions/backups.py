"""Performs the actions on the record of backups."""

from nefia.admin.actions.action import performs
from nefia.admin.actions.context import Context, log_request
from nefia.api import backups as api
from nefia.api.members import Changed
from nefia.base.caller import caller_origin


class BackupActions:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._node = context.node

    @performs(api.GetBackups)
    async def backups(self, request: api.GetBackups) -> api.BackupList:
        await self._context.machine(request)
        return api.BackupList(self._node.backups.all(), self._node.backups.max_age_ms())

    @performs(api.BackupMade)
    async def backup_made(self, request: api.BackupMade) -> Changed:
        node_id = caller_origin(self._node.node_id)
        return Changed(await self._node.backups.add(node_id, request.sha256, request.lacks))

    @performs(api.BackupCopied)
    async def backup_copied(self, request: api.BackupCopied) -> Changed:
        return Changed(await self._node.backups.confirm_copy(request.sha256))

    @performs(api.BackupMaxAge)
    async def backup_max_age(self, request: api.BackupMaxAge) -> Changed:
        if changed := await self._node.backups.set_max_age(request.max_age.ms or None):
            log_request(request)
        return Changed(changed)
