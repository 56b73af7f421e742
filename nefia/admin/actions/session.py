"""The actions on SSH sessions."""

import secrets

from attrs import frozen

from nefia.admin.actions.action import performs, proposes
from nefia.admin.actions.context import Context
from nefia.admin.views import Views
from nefia.api import sessions as api
from nefia.state.commands import CloseSession, Command, OpenSession, TouchSession, UpdateSession
from nefia.state.records import SessionOutcome

SESSION_ID_BYTES = 8


@frozen
class SessionLifetimes:
    """The lifetimes that this node's configuration gives to the sessions that it opens."""

    ttl_ms: int
    idle_timeout_ms: int


def _session(views: Views, _: object, outcome: SessionOutcome) -> api.OneSession:
    return api.OneSession(views.session(outcome.session))


class SessionActions:
    """The handlers."""

    def __init__(self, context: Context, lifetimes: SessionLifetimes) -> None:
        self._context = context
        self.lifetimes = lifetimes

    @proposes(api.SessionOpen, _session)
    def open(self, request: api.SessionOpen) -> Command:
        # The leader chooses the id and the lifetimes, so that all nodes apply the same command.
        return OpenSession(
            id=secrets.token_hex(SESSION_ID_BYTES),
            host=request.host,
            root=request.root,
            cwd=request.cwd,
            user=request.user,
            shell=request.shell,
            labels=request.labels,
            ttl_ms=self.lifetimes.ttl_ms,
            idle_timeout_ms=self.lifetimes.idle_timeout_ms,
        )

    @proposes(api.SessionTouch, _session)
    def touch(self, request: api.SessionTouch) -> Command:
        return TouchSession(request.id)

    @proposes(api.SessionUpdate, _session)
    def update(self, request: api.SessionUpdate) -> Command:
        return UpdateSession(request.id, request.cwd, request.labels)

    @proposes(api.SessionClose, _session)
    def close(self, request: api.SessionClose) -> Command:
        return CloseSession(request.id)

    @performs(api.SessionGet)
    async def get(self, request: api.SessionGet) -> api.OneSession:
        machine = await self._context.machine(request)
        return api.OneSession(self._context.views().session(machine.get_session(request.id)))

    @performs(api.SessionList)
    async def page(self, request: api.SessionList) -> api.SessionPage:
        machine = await self._context.machine(request)
        sessions, cursor = machine.list_sessions(request.host, request.limit, request.cursor)
        return api.SessionPage([*map(self._context.views().session, sessions)], cursor)
