"""What the portal's administrators may read, but not change: the access rules and the history."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.access import AccessRules
from nefia.api.history import HistoryEvent
from nefia.api.portal import SmallPageLimit, WithSecret
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, NextCursor


class PortalAccess(WithSecret[AccessRules]):
    """Like `tunnel_access`. For administrators."""

    action = "portal_access"
    reads_only = True


class EventPage(Struct):
    """Some events of the history."""

    events: list[HistoryEvent]
    """Newest first."""
    cursor: NextCursor


class PortalHistory(WithSecret[EventPage]):
    """List the events about people, sign-ins and the portal's tunnel. For administrators."""

    action = "portal_history"
    reads_only = True

    search: Annotated[str, Meta(max_length=255)] = ""
    """Only events with this text in their `detail` or `asked_by`, in upper or lower case."""
    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""
