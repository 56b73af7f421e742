"""The action that commits a statement signed with the operator key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from nefia.admin.actions.action import actions_of, performs
from nefia.api.cluster import Committed, PutStatement
from nefia.state.cluster.statements import decode_statement
from nefia.state.records import Statement


class StatementActions:
    """The handlers. `commit` verifies a statement and commits it."""

    def __init__(self, commit: Callable[[Statement], Awaitable[None]]) -> None:
        self._commit = commit

    @performs(PutStatement)
    async def put_statement(self, request: PutStatement) -> Committed:
        statement = decode_statement(request.statement)
        await self._commit(statement)
        return Committed(statement.version)


ACTIONS = actions_of(StatementActions)
