"""Serves the access rules and the history to the portal's administrators."""

from collections.abc import Sequence

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import Drained, HistoryEvent, Undrained
from nefia.api.hub import audit as api
from nefia.api.hub.access import AccessRules, AccessShow, AccessWho
from nefia.api.hub.access_answers import Reachers
from nefia.hub.actions import portal_rules
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.search import Search
from nefia.state.cluster.events import shown
from nefia.state.records import Event
from nefia.state.tables import page_of

SHOWN_KINDS = ("tunnel", "portal")
"""Other events are hidden. They may quote the output of programs, or an operator's reasons."""
DRAINS = {Drained.code(), Undrained.code()}
"""These are shown too, without their reasons."""


class Audit:
    def __init__(self, gate: Gate, rules: RuleAdmin) -> None:
        self._gate = gate
        self._rules = rules

    @performs(api.PortalAccess)
    async def portal_access(self, request: api.PortalAccess) -> AccessRules:
        async with self._gate.visit(request, admin=True) as visit:
            rules = await self._rules.show(AccessShow(visit.grant.service))
            return replace(rules, is_editable=visit.portal.edit_access)

    @performs(api.PortalAccessWho)
    async def portal_access_who(self, request: api.PortalAccessWho) -> Reachers:
        async with self._gate.visit(request, admin=True) as visit:
            service = visit.grant.service
            asked = AccessWho(request.to, request.ports, service, request.limit, request.cursor)
            with portal_rules.shown_to_visitor():
                return await self._rules.who(asked.check())

    @performs(api.PortalChangeAccess)
    async def portal_change_access(self, request: api.PortalChangeAccess) -> api.AccessPreview:
        async with self._gate.visit(request, admin=True) as visit:
            return await portal_rules.change(self._rules, visit, request)

    @performs(api.PortalHistory)
    async def portal_history(self, request: api.PortalHistory) -> api.EventPage:
        async with self._gate.visit(request, admin=True) as visit:
            events = visit.hubs.node.machine.history_after(0)
            service = visit.grant.service
            return await visit.hubs.in_thread(lambda: _page(events, service, request))


def _page(events: Sequence[Event], service: str, asked: api.PortalHistory) -> api.EventPage:
    """Return a page of the events that match the search, newest first."""
    search = Search.of(asked.search)

    def passes(event: HistoryEvent) -> bool:
        is_own = event.code != "unrecognized" and event.data.get("service", service) == service
        if not is_own or (asked.person and not _concerns(event, asked.person)):
            return False
        return search.finds((event.detail, event.asked_by))

    older = (each for each in reversed(events) if not asked.cursor or _cursor(each) < asked.cursor)
    found = (each for each in older if _is_shown(each) and passes(shown(each)))
    page, more = page_of(found, asked.limit)
    lines = [_for_portal(each) for each in page]
    return api.EventPage(lines, _cursor(page[-1]) if more else None)


def _concerns(event: HistoryEvent, person: str) -> bool:
    """Tell whether an event is a change to or by the person with this id. Names do not count."""
    data = event.data
    former = data.get("former", "").partition(" ")[0]
    if person in (data.get("person"), data.get("who"), former, *data.get("people", ())):
        return True
    # A device that somebody has added for themselves is named LABEL@PERSON.
    return data.get("peer", "").endswith(f"@{person}") or f"(portal {person})" in event.asked_by


def _for_portal(event: Event) -> HistoryEvent:
    if event.kind in SHOWN_KINDS:
        return shown(event)
    return replace(shown(event), reason="")


def _is_shown(event: Event) -> bool:
    is_drain = event.kind == Drained.kind() and shown(event).code in DRAINS
    return is_drain or event.kind in SHOWN_KINDS


def _cursor(event: Event) -> str:
    return f"{event.number:020}"
