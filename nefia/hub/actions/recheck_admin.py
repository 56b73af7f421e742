"""Shows administrators who is about to lose access by a recheck, and lets them confirm it.

In a *recheck*, the portal asks the OpenID provider whether a person is still admitted. If the
provider suddenly refuses many people, it may be broken. Their losses are then *held*: they keep
their access for a grace period, unless an administrator confirms the losses.

A confirmation carries the digest of the list that the administrator saw, so it cannot apply to
anybody else.
"""

from collections.abc import Collection, Iterator
from hashlib import sha256

from nefia.admin.actions.action import performs
from nefia.api.hub import rechecks as api
from nefia.api.remarks import Remark
from nefia.api.remarks import rechecks as remarks
from nefia.base.errors import Conflict
from nefia.base.text import format_duration
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.rechecks import Rechecks
from nefia.hub.people.findings import AtRisk, Failed, NoToken
from nefia.state.records import Identity

DIGEST_CHARACTERS = 16


class RecheckAdmin:
    def __init__(self, gate: Gate, rechecks: Rechecks) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._rechecks = rechecks
        self._named = gate.provider.named
        gate.hubs.node.conditions.add_source(self._remarks)

    @performs(api.RecheckList)
    async def recheck_list(self, request: api.RecheckList) -> api.RiskPage:
        await self._hubs.context.machine(request)
        return self._page(request.limit, request.cursor)

    @performs(api.PortalRechecks)
    async def portal_rechecks(self, request: api.PortalRechecks) -> api.RiskPage:
        await self._gate.admin(request.secret)
        return self._page(request.limit, request.cursor)

    @performs(api.RecheckConfirm)
    async def recheck_confirm(self, request: api.RecheckConfirm) -> api.Confirmed:
        async with self._gate.turn(request):
            await self._hubs.node.replica.read()
            return await self._confirm(request.digest)

    @performs(api.PortalConfirmLosses)
    async def portal_confirm_losses(self, request: api.PortalConfirmLosses) -> api.Confirmed:
        await self._gate.admin(request.secret)  # A stranger takes nobody's turn.
        async with self._gate.turn(request):
            await self._gate.admin(request.secret)
            return await self._confirm(request.digest)

    async def _confirm(self, digest: str) -> api.Confirmed:
        held = self._held()
        if digest != _digest_of(held):
            raise Conflict(
                "the held losses have changed since they were listed, so none was confirmed",
                hint="list them again with nefia portal rechecks",
            )
        for each in held:
            await self._rechecks.confirm(each.who)
        return api.Confirmed(len(held), await self._hubs.sync_all())

    def _held(self) -> list[AtRisk]:
        return [each for each in self._rechecks.risks() if each.risk in api.HELD_RISKS]

    def _page(self, limit: int, cursor: str) -> api.RiskPage:
        later = [each for each in self._rechecks.risks() if _cursor(each) > cursor]
        page = sorted(later, key=_cursor)[:limit]
        held = self._held()
        portal = self._gate.grants.configured()
        return api.RiskPage(
            people=[self._shown(each) for each in page],
            held=len(held),
            digest=_digest_of(held),
            issuer=portal.openid.issuer if portal and portal.openid else None,
            cursor=_cursor(page[-1]) if len(later) > len(page) else None,
        )

    def _shown(self, at_risk: AtRisk) -> api.PersonAtRisk:
        return api.PersonAtRisk(
            id=at_risk.who.id,
            name=self._gate.provider.known_name(at_risk.who),
            risk=at_risk.risk,
            detail=at_risk.detail,
            until=self._gate.grants.instant(at_risk.ends_ms),
        )

    def _remarks(self) -> Iterator[Remark]:
        portal = self._gate.grants.configured() if self._hubs.node.leads else None
        if portal is None or portal.recheck is None:
            return
        found = self._rechecks.found
        if (seconds := (self._hubs.now() - found.finished_ms) // 1000) > portal.recheck:
            yield remarks.RecheckOverdue(format_duration(seconds))
        if people := self._active(found.of_kind(NoToken)):
            yield remarks.RecheckNoToken(*self._named(people))
        failed = found.of_kind(Failed)
        if people := self._active(failed):
            newest = next(reversed(failed.values()))
            yield remarks.RecheckFailed(*self._named(people), newest.cause)
        risks = [*self._rechecks.risks()]
        if held := [each for each in risks if each.risk in api.HELD_RISKS]:
            yield remarks.RecheckGrace(*self._named_with_end(held))
        if due := [each for each in risks if each.risk == "unchecked"]:
            yield remarks.RecheckSignInDue(*self._named_with_end(due))
        if lapsed := [each.who for each in risks if each.risk == "lapsed"]:
            yield remarks.RecheckLapsed(*self._named(lapsed))

    def _active(self, people: Collection[Identity]) -> list[Identity]:
        return [who for who in people if self._rechecks.standing(who) == "active"]

    def _named_with_end(self, risks: list[AtRisk]) -> tuple[str, int, str]:
        first_ms = min(each.ends_ms for each in risks)
        return *self._named([each.who for each in risks]), self._gate.grants.instant(first_ms)


def _cursor(at_risk: AtRisk) -> str:
    """The held losses come first."""
    return f"{0 if at_risk.risk in api.HELD_RISKS else 1} {at_risk.who.id}"


def _digest_of(held: list[AtRisk]) -> str:
    lines = sorted(f"{each.who.id} {each.risk} {each.detail}" for each in held)
    return sha256("\n".join(lines).encode()).hexdigest()[:DIGEST_CHARACTERS]
