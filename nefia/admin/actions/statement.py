"""The action that commits a statement signed with the operator key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from nefia.admin.actions.action import Access, action, actions_of
from nefia.admin.parameters import TEXT, Parameter
from nefia.admin.protocol import AdminRequest
from nefia.state.cluster.statements import decode_statement
from nefia.state.records import Statement


class StatementActions:
    """The handlers. `commit` verifies a statement and commits it."""

    def __init__(self, commit: Callable[[Statement], Awaitable[None]]) -> None:
        self._commit = commit

    @action(
        Access.CHANGE,
        Parameter("statement", TEXT, "The encoded statement, in base64."),
        result='`{"version"}`',
    )
    async def put_statement(self, request: AdminRequest) -> dict[str, Any]:
        """Commit what `nefia config push` or `nefia cert rotate-ca` has signed with the operator
        key. Its version must be higher than the cluster's."""
        statement = decode_statement(request.params.statement)
        await self._commit(statement)
        return {"version": statement.version}


ACTIONS = actions_of(StatementActions)
