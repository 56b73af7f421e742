"""Admits the requests of the portal's socket: finds out who asks, and lets them take turns."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, TypeAlias

import trio

from nefia.api.action import Request
from nefia.api.hub import portal as api
from nefia.api.hub.people import (
    PortalInvitePerson,
    PortalOnPerson,
    PortalPeople,
    PortalRenamePerson,
    PortalSetPerson,
)
from nefia.api.hub.portal import refusal
from nefia.base.caller import set_caller
from nefia.base.errors import OutcomeUnknown
from nefia.config.schema.portal import PortalConfig
from nefia.hub.actions.grants import GrantActions, hash_of, is_admin
from nefia.hub.actions.provider import Provider
from nefia.hub.actions.together import Attempt
from nefia.hub.actions.visit import Visit
from nefia.hub.hubs import Hubs
from nefia.state.records import Grant, GrantKind
from nefia.state.tunnels.visitors import Visitors

CHANGE_SECONDS = 30.0
"""How long a change goes on after its client has left, so that the history gets its event."""
NAME_BYTES_IN_HISTORY = 38

INVITATIONS = GrantKind.INVITATION, GrantKind.USED_INVITATION

Asked: TypeAlias = (
    api.WithSecret[Any]
    | PortalPeople
    | PortalOnPerson
    | PortalSetPerson
    | PortalRenamePerson
    | PortalInvitePerson
)
"""A request with a secret. A struct can take its fields from only one base."""


class Gate:
    """One change and one read of peers run at a time. However many the portal sends, an operator's
    request thus waits for at most one of them."""

    def __init__(self, hubs: Hubs, grants: GrantActions) -> None:
        self._node = hubs.node
        self.hubs = hubs
        self.grants = grants
        self.provider = Provider(hubs, grants)
        self._changing = trio.Lock()
        self.reading = trio.Lock()

    async def holder(self, secret: str, *kinds: GrantKind) -> tuple[Grant, PortalConfig]:
        """Return the grant of a secret, and make its holder the caller. Raises a `refusal`.

        The grant has to be of one of these `kinds`. Without any, it has to be a sign-in.
        """
        known = (await self._node.replica.read()).tunnels.grants
        portal, service = self.grants.portal()
        grant = known.get(hash_of(secret), self.hubs.now(), *(kinds or [GrantKind.SIGN_IN]))
        if grant is None or grant.service != service or not self.grants.counts(grant):
            raise refusal("bad_link" if kinds else "signed_out")
        act_as(grant)
        return grant, portal

    async def admin(self, secret: str) -> Grant:
        """Return the sign-in of a secret, which has to be an administrator's."""
        grant, portal = await self.holder(secret)
        if not is_admin(grant, portal.openid):
            raise refusal("not_allowed")
        return grant

    @asynccontextmanager
    async def turn(self, request: Request[Any]) -> AsyncIterator[None]:
        async with self.reading if request.reads_only else self._changing:
            clock = self._node.history.clock
            with clock.deadline_scope(clock.now() + CHANGE_SECONDS) as scope:
                scope.shield = not request.reads_only
                yield
            if scope.cancelled_caught:
                changed: Any = False if request.reads_only else "unknown"
                raise OutcomeUnknown(f"{request.action} has taken too long", changed=changed)

    @asynccontextmanager
    async def visit(
        self, request: Asked, *kinds: GrantKind, admin: bool = False
    ) -> AsyncIterator[Visit]:
        await self.holder(request.secret, *kinds)  # A stranger takes nobody's turn.
        async with self.turn(request):
            # The grant may have ended during the wait, so it is checked again.
            grant, portal = await self.holder(request.secret, *kinds)
            visit = await self.visit_of(grant, portal, Attempt.of_form(self.hubs, request, grant))
            if admin and visit.is_staff:
                raise refusal("not_allowed")
            yield visit

    async def visit_of(
        self, grant: Grant, portal: PortalConfig, attempt: Attempt | None = None
    ) -> Visit:
        hubs = self.hubs
        others = await hubs.other_directories(hubs.tunnel(grant.service), strict=False)
        tunnel, directory = await hubs.find(grant.service)
        rules = Visitors(self._node.machine.tunnels)
        attempt = attempt or Attempt(hubs)
        return Visit(grant, portal, tunnel, directory, others, rules, hubs, self.grants, attempt)


def act_as(grant: Grant) -> None:
    """Name the holder in the history. People choose their names, so an id follows."""
    name = grant.name.encode()[:NAME_BYTES_IN_HISTORY].decode(errors="ignore")
    if grant.kind in INVITATIONS:
        set_caller(f"{name} (invited)", origin=grant.origin)
    else:
        # The whole name identifies an administrator with a link, whose sign-in can thus be named.
        is_identified = grant.identity is None and name == grant.name
        set_caller(
            f"{name} (portal {grant.id if is_identified else grant.holder.id})", origin=grant.origin
        )
