"""The actions on SSH sessions."""

from __future__ import annotations

import secrets
from typing import Any

from attrs import frozen

from nefia.admin.actions.action import Access, Action, action, actions_of, command_action, paging
from nefia.admin.actions.context import Context, read_result
from nefia.admin.parameters import LABELS, NAME, TEXT, Parameter
from nefia.admin.protocol import AdminRequest
from nefia.admin.views import Views
from nefia.state.commands import CloseSession, Command, OpenSession, TouchSession, UpdateSession
from nefia.state.records import SessionOutcome

SESSION_ID_BYTES = 8

_ID = Parameter("id", NAME, "The id of the session, or a unique prefix of at least 8 characters.")
_SESSION = '`{"session": {...}}`'


@frozen
class SessionLifetimes:
    """The lifetimes that this node's configuration gives to the sessions that it opens."""

    ttl_ms: int
    idle_timeout_ms: int


def _session(views: Views, _: AdminRequest, outcome: SessionOutcome) -> dict[str, Any]:
    return {"session": views.session(outcome.session)}


class SessionActions:
    """The handlers."""

    def __init__(self, context: Context, lifetimes: SessionLifetimes) -> None:
        self._context = context
        self.lifetimes = lifetimes

    @command_action(
        Parameter("host", NAME, "The host that the session is on."),
        Parameter("root", TEXT, "The root directory on that host.", default=""),
        Parameter("cwd", TEXT, "The working directory.", default=""),
        Parameter("user", TEXT, "The user who is logged in.", default=""),
        Parameter("shell", TEXT, "The shell or program that runs.", default=""),
        Parameter("labels", LABELS, "Any names and values of your own.", default={}),
        result=_SESSION,
        view=_session,
    )
    def session_open(self, request: AdminRequest) -> Command:
        """Open a session."""
        # The leader chooses the id and the lifetimes, so that all nodes apply the same command.
        return OpenSession(
            id=secrets.token_hex(SESSION_ID_BYTES),
            ttl_ms=self.lifetimes.ttl_ms,
            idle_timeout_ms=self.lifetimes.idle_timeout_ms,
            **vars(request.params),
        )

    @action(Access.READ, _ID, result=_SESSION)
    async def session_get(self, request: AdminRequest) -> dict[str, Any]:
        """Return one session."""
        machine = await self._context.machine(request)
        session = machine.get_session(request.params.id)
        return read_result(request, {"session": self._context.views().session(session)})

    @action(
        Access.READ,
        Parameter("host", TEXT, "List only the sessions on this host.", default=""),
        *paging("sessions"),
        result='`{"sessions": [...], "cursor"}`',
    )
    async def session_list(self, request: AdminRequest) -> dict[str, Any]:
        """List sessions in the order of their ids."""
        machine = await self._context.machine(request)
        sessions, cursor = machine.list_sessions(**vars(request.params))
        views = self._context.views()
        return read_result(request, {"sessions": views.sessions(sessions), "cursor": cursor})


def _command(name: str, made: type[Command], doc: str, *parameters: Parameter) -> Action:
    """Define an action that needs no handler, since its parameters are the command's fields."""
    return Action(name, Access.CHANGE, doc, _SESSION, parameters, made=made, view=_session)


ACTIONS = (
    *actions_of(SessionActions),
    _command("session_touch", TouchSession, "Reset the idle timeout of a session.", _ID),
    _command(
        "session_update",
        UpdateSession,
        "Change a session, and reset its idle timeout.",
        _ID,
        Parameter("cwd", TEXT, "The new working directory.", default=None),
        Parameter("labels", LABELS, "The new labels, which replace all old ones.", default=None),
    ),
    _command("session_close", CloseSession, "Close a session.", _ID),
)
