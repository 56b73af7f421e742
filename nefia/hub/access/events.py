"""Describes a change of the policy for the history, and any gain of a guarded address."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from textwrap import shorten

from nefia.api.history import (
    AccessAllowed,
    AccessChanged,
    AccessDefaultSet,
    AccessEnded,
    AccessOpened,
    AccessRevoked,
    Happening,
)
from nefia.api.hub import access as api
from nefia.api.hub.access_answers import MAX_REGROUPED_GUARDED, Effect, GuardedGain, Regrouping
from nefia.base.text import listed
from nefia.hub.access import edits
from nefia.state.records import AccessPolicy, AccessRule

MAX_TOLD_RULES = 10
"""The most rules that one event lists."""
MAX_EVENTS = 10
"""The most events of each kind for one change, so that a large file does not flood the history."""
MAX_OPENINGS_CHARACTERS = 900
"""Even if each needs an escape in JSON, they fit into an event."""
MIN_CLAUSE_CHARACTERS = 90


def events_of(service: str, before: AccessPolicy, after: AccessPolicy) -> list[Happening]:
    if before.is_restricted and not after.is_restricted:
        return [AccessEnded(service)]
    events: list[Happening] = []
    if before.default != after.default:
        events.append(AccessDefaultSet(service, after.default))
    rules = edits.changed_rules(before, after)
    kinds: tuple[list[Happening], ...] = (
        [AccessChanged(service, each) for each in edits.changed_definitions(before, after)],
        [AccessRevoked(service, *each) for each in _by_group(rules.removed)],
        [AccessAllowed(service, *each) for each in _by_group(rules.added)],
    )
    for some in kinds:
        events += some[:MAX_EVENTS]
        if len(some) > MAX_EVENTS:
            events.append(AccessChanged(service, f"{len(some) - MAX_EVENTS} more such changes"))
    return events


def _by_group(rules: list[AccessRule]) -> Iterator[tuple[str, str]]:
    for group, of_group in groupby(rules, attrgetter("group")):
        shown = [rule.shown() for rule in of_group]
        text = api.described(shown[:MAX_TOLD_RULES])
        if len(shown) > MAX_TOLD_RULES:
            text += f" and {len(shown) - MAX_TOLD_RULES} more"
        yield group, text


def opened_by_policy(service: str, effect: Effect) -> AccessOpened | None:
    gains = [(each, _members_of(each.group)) for each in effect.guarded]
    moves = [f"a name that has moved ({each.removesuffix('.')})" for each in effect.moved]
    return _opened(service, [*_clauses(gains), *moves], is_cut=effect.has_more_guarded)


def opened_by_groups(service: str, regroupings: Iterable[Regrouping]) -> AccessOpened | None:
    own = [each for each in regroupings if each.service == service and each.guarded]
    gains = [(gain, str(each)) for each in own for gain in each.guarded]
    is_cut = any(len(each.guarded) == MAX_REGROUPED_GUARDED for each in own)
    return _opened(service, [*_clauses(gains)], is_cut=is_cut)


def _members_of(group: str | None) -> str:
    return f"the group {group}" if group else "devices without a group"


def _clauses(gains: Iterable[tuple[GuardedGain, str]]) -> Iterator[str]:
    """Yield a clause for each guarded address, with all who gain it."""
    gaining: defaultdict[str, list[str]] = defaultdict(list)
    for gain, whom in gains:
        what = gain.what.text
        if gain.place not in what:  # It is a part of a network, and a search is for the name.
            what += f" in {gain.place}"
        gaining[what].append(whom)
    for what, all_of_them in gaining.items():
        yield f"{what} to {listed(all_of_them)}"


def _opened(service: str, clauses: list[str], *, is_cut: bool) -> AccessOpened | None:
    if not clauses:
        return None
    # Each clause begins with its address, so a shortened one still names that.
    share = max(MAX_OPENINGS_CHARACTERS // len(clauses), MIN_CLAUSE_CHARACTERS)
    told = [shorten(each, share, placeholder=" ...") for each in clauses]
    fitting = told[: MAX_OPENINGS_CHARACTERS // share]
    more = "; and more" if is_cut or len(fitting) < len(told) else ""
    return AccessOpened(service, "; ".join(fitting) + more)
