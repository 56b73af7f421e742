"""The actions by which the portal's administrators manage the access rules, and read the history.

A change takes two requests. The first returns a preview with a digest, and the second confirms that
digest, so that an administrator applies only what they have seen.
"""

from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.action import Params
from nefia.api.history import HistoryEvent
from nefia.api.hub.access import MAX_GROUP_RULES, AccessRules, Targets
from nefia.api.hub.access_answers import Effect, Reachers
from nefia.api.hub.access_policy import WrittenRule
from nefia.api.hub.portal import SmallPageLimit, WithSecret
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Name, NextCursor


class PortalAccess(WithSecret[AccessRules]):
    """Like `tunnel_access`. For administrators."""

    action = "portal_access"
    reads_only = True


class PortalAccessWho(WithSecret[Reachers]):
    """Like `tunnel_access_who`. For administrators."""

    action = "portal_access_who"
    reads_only = True

    to: Name
    """As for `tunnel_access_who`."""
    ports: Targets = ()
    """Such as `443/tcp`. Reaching one of them counts. By default any port does."""
    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class PolicyEdit(Params):
    """A change of the access policy. What is left out stays as it is."""

    remove: Annotated[tuple[WrittenRule, ...], Meta(max_length=MAX_GROUP_RULES)] = ()
    """Rules to remove, even if their exceptions or comments have changed meanwhile."""
    allow: Annotated[tuple[WrittenRule, ...], Meta(max_length=MAX_GROUP_RULES)] = ()
    """Rules to add, as by `tunnel_access_allow`."""
    names: Annotated[dict[str, tuple[str, ...]], Meta(max_length=1)] = {}  # noqa: RUF012
    """A name, with all of its networks from now on. Without any, the name is deleted."""
    includes: Annotated[dict[str, tuple[str, ...]], Meta(max_length=1)] = {}  # noqa: RUF012
    """A group, with all groups that it includes from now on."""
    default: str = ""
    """`any`, `none` or `group:NAME`. The first rule needs it."""


class AccessPreview(Struct, kw_only=True):
    """What a change of the access policy does, or has done."""

    effect: Effect
    """Who gains and loses what."""
    digest: str
    """Identifies the policies before and after the change."""
    restricts: bool
    """The change switches the rules on."""
    changed: bool
    """The change was made."""
    in_effect: bool
    """If false, the change is committed, but the hub is down or has not applied it yet."""


class PortalChangeAccess(WithSecret[AccessPreview]):
    """Preview or make a change of the access policy. For administrators, if the portal has
    `edit_access`. It cannot switch the rules off, weaken an expectation, or open the members' ports
    or a link-local address."""

    action = "portal_change_access"

    edit: PolicyEdit
    """The change."""
    confirmed: str = ""
    """The `digest` of the preview. Without it, or if the policy has changed since, the answer is a
    new preview."""


class EventPage(Struct):
    """Some events of the history."""

    events: list[HistoryEvent]
    """Newest first."""
    cursor: NextCursor
    names: dict[str, str] = {}
    """The present name of each `person` in their data, by id."""


class PortalHistory(WithSecret[EventPage]):
    """List the events about people, sign-ins and the portal's tunnel. For administrators."""

    action = "portal_history"
    reads_only = True

    search: Annotated[str, Meta(max_length=255)] = ""
    """Only events with each of these words in their `detail` or `asked_by`, whatever the case and
    the accents."""
    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""
    person: Annotated[str, Meta(max_length=255)] = ""
    """Only the changes to and by the person with this id."""
