"""The two actions of `nefia config push`. Both need a signature that only that command can make."""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from nefia.admin.actions.action import Access, action, actions_of
from nefia.admin.parameters import NAME, TEXT, Parameter
from nefia.admin.protocol import AdminRequest
from nefia.api.pushes import PushChecked, Pushed
from nefia.base.errors import InvalidArgument
from nefia.state.cluster.statements import decode_statement
from nefia.state.records import Statement


class Pusher(Protocol):
    """Takes a signed statement and the salt of its digest (`provisioning.push.sender`)."""

    async def check(self, statement: Statement, salt: bytes) -> PushChecked: ...

    async def push(self, statement: Statement, salt: bytes) -> Pushed: ...


_SALT = Parameter("salt", NAME, "The random bytes that the digest covers, in hex.")
_STATEMENT = Parameter("statement", TEXT, "The signed digest of this node's services and files.")


class ConfigActions:
    """The handlers."""

    def __init__(self, pusher: Pusher) -> None:
        self._pusher = pusher

    @action(
        Access.NODE,
        _STATEMENT,
        _SALT,
        result='`{"version", "changes": {id: [line]}, "unreachable": [id]}`',
    )
    async def config_check(self, request: AdminRequest) -> dict[str, Any]:
        """Check this node's services and their files on all reachable members, and change nothing.
        The result has the version that a push would get."""
        return msgspec.structs.asdict(await self._pusher.check(*_arguments(request)))

    @action(
        Access.NODE,
        _STATEMENT,
        _SALT,
        result='`{"version", "installed": [id], "behind": {id: reason}}`',
    )
    async def config_push(self, request: AdminRequest) -> dict[str, Any]:
        """Give all members this node's services and their files, and wait for the reachable ones
        to apply them."""
        return msgspec.structs.asdict(await self._pusher.push(*_arguments(request)))


ACTIONS = actions_of(ConfigActions)


def _arguments(request: AdminRequest) -> tuple[Statement, bytes]:
    try:
        salt = bytes.fromhex(request.params.salt)
    except ValueError:
        raise InvalidArgument('"salt" is not hex') from None
    return decode_statement(request.params.statement), salt
