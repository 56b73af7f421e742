"""Serves the access rules and the history to the portal's administrators."""

import re
from collections.abc import Sequence

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import (
    Drained,
    HistoryEvent,
    PasskeyEnrolled,
    PasskeyUsed,
    PersonDeleted,
    SignInLinkChanged,
    Undrained,
)
from nefia.api.hub import audit as api
from nefia.api.hub.access import AccessRules, AccessShow, AccessWho
from nefia.api.hub.access_answers import Reachers
from nefia.hub.actions import portal_rules
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.people.listing import Roster
from nefia.hub.search import Search
from nefia.state.cluster.events import shown, what_happened
from nefia.state.records import Event, Person
from nefia.state.tables import page_of

SHOWN_KINDS = ("tunnel", "portal")
"""Other events are hidden. They may quote the output of programs, or an operator's reasons."""
DRAINS = {Drained.code(), Undrained.code()}
"""These are shown too, without their reasons."""
OF_LINKS = {SignInLinkChanged.code(), PasskeyEnrolled.code(), PasskeyUsed.code()}
"""The `name` in these events is an administrator's subject."""
_VISITOR = re.compile(r"(?P<name>.*) \(portal (?:(?P<sign_in>[0-9a-f]{12})|(?P<id>\w+))\) on \S+")
"""Reads what `gate.act_as` has written."""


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
            roster = Roster.of(visit.hubs)
            return await visit.hubs.in_thread(lambda: _page(events, service, roster, request))


def _page(
    events: Sequence[Event], service: str, roster: Roster, asked: api.PortalHistory
) -> api.EventPage:
    """Return a page of the events that match the search, newest first."""
    search = Search.of(asked.search)
    person = _with_id(roster, asked.person)
    if person:
        events = _since_last_deletion(events, person.id)

    def passes(event: HistoryEvent) -> bool:
        is_own = event.code != "unrecognized" and event.data.get("service", service) == service
        if not is_own or (asked.person and not _concerns(event, asked.person, person)):
            return False
        about = _with_id(roster, event.data.get("person", ""))
        return search.finds((event.detail, event.asked_by, *(about.all_names if about else ())))

    older = (each for each in reversed(events) if not asked.cursor or _cursor(each) < asked.cursor)
    found = (each for each in older if _is_shown(each) and passes(shown(each)))
    page, more = page_of(found, asked.limit)
    lines = [_for_portal(each) for each in page]
    people = filter(None, (_with_id(roster, each.data.get("person", "")) for each in lines))
    names = {each.id: each.name for each in people}
    return api.EventPage(lines, _cursor(page[-1]) if more else None, names)


def _with_id(roster: Roster, person_id: str) -> Person | None:
    return next(iter(roster.index.by_id.get(person_id, ())), None)


def _since_last_deletion(events: Sequence[Event], person_id: str) -> Sequence[Event]:
    """Up to 0.11.0, a new guest got the id of a forgotten guest of the same name."""
    for at in reversed(range(len(events))):
        what = what_happened(events[at]) if person_id in events[at].detail else None
        if isinstance(what, PersonDeleted) and what.person == person_id and not what.stays_refused:
            return events[at + 1 :]
    return events


def _concerns(event: HistoryEvent, person_id: str, person: Person | None) -> bool:
    """Tell whether an event is a change to or by the person with this id, who may be deleted.

    No name counts. An administrator with a link or a passkey is known by their subject.
    """
    data = event.data
    former = data.get("former", "").partition(" ")[0]
    if person_id in (data.get("person"), data.get("who"), former, *data.get("people", ())):
        return True
    # Up to 0.11.0, only its name LABEL@PERSON tells who has added a device for themselves.
    if data.get("peer", "").endswith(f"@{person_id}"):
        return True
    visitor = _VISITOR.fullmatch(event.asked_by)
    if visitor and visitor["id"] == person_id:
        return True
    if person is None or not person.identity.is_local:
        return False
    if event.code in OF_LINKS and data["name"] == person.subject:
        return True
    return bool(visitor and visitor["sign_in"] and visitor["name"] == person.subject)


def _for_portal(event: Event) -> HistoryEvent:
    if event.kind in SHOWN_KINDS:
        return shown(event)
    return replace(shown(event), reason="")


def _is_shown(event: Event) -> bool:
    is_drain = event.kind == Drained.kind() and shown(event).code in DRAINS
    return is_drain or event.kind in SHOWN_KINDS


def _cursor(event: Event) -> str:
    return f"{event.number:020}"
