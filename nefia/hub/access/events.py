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
from nefia.api.hub.access_answers import Effect, GuardedGain, Regrouping
from nefia.base.text import listed
from nefia.hub.access import edits
from nefia.state.records import AccessPolicy, AccessRule

MAX_TOLD_RULES = 10
"""The most rules that one event lists."""
MAX_EVENTS = 10
"""The most events of each kind for one change, so that a large file does not flood the history."""
MAX_CLAUSES = 4
MAX_CLAUSE_CHARACTERS = 150
MAX_PLACES_CHARACTERS = 300
MAX_OPENINGS_CHARACTERS = MAX_CLAUSES * MAX_CLAUSE_CHARACTERS + MAX_PLACES_CHARACTERS
"""Even if each of these needs an escape in JSON, they fit into an event."""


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
    return _opened(service, gains, moves, has_more=effect.has_more_guarded)


def opened_by_groups(service: str, regroupings: Iterable[Regrouping]) -> AccessOpened | None:
    own = [each for each in regroupings if each.service == service]
    gains = [(gain, str(each)) for each in own for gain in each.guarded]
    return _opened(service, gains, [], has_more=any(each.has_more_guarded for each in own))


def _members_of(group: str | None) -> str:
    return f"the group {group}" if group else "devices without a group"


def _opened(
    service: str, gains: list[tuple[GuardedGain, str]], moves: list[str], *, has_more: bool
) -> AccessOpened | None:
    """Return one event for these gains, each with who gains it, or None if there are none.

    The first few addresses get a clause. A search of the history is for a guarded name, so the
    sentence ends with the names that its clauses lack.
    """
    gaining: defaultdict[str, list[str]] = defaultdict(list)
    for gain, whom in gains:
        gaining[gain.what.text].append(whom)
    clauses = [*moves, *(f"{what} to {listed(whom)}" for what, whom in gaining.items())]
    if not clauses:
        return None
    parts = [_shortened(each, MAX_CLAUSE_CHARACTERS) for each in clauses[:MAX_CLAUSES]]
    words = {word.strip("(),.") for each in parts for word in each.split()}
    places = dict.fromkeys(gain.place for gain, _ in gains if gain.place not in words)
    if places:
        parts.append(_shortened(f"this concerns {', '.join(places)}", MAX_PLACES_CHARACTERS))
    if has_more or len(clauses) > MAX_CLAUSES:
        parts.append("and more")
    return AccessOpened(service, "; ".join(parts))


def _shortened(text: str, most_characters: int) -> str:
    return shorten(text, most_characters, placeholder=" ...", break_on_hyphens=False)
