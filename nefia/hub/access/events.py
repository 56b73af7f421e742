"""Describes a change of the policy for the history, and any gain of a guarded address."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from textwrap import shorten
from typing import NamedTuple

from msgspec import json
from msgspec.structs import replace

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
from nefia.api.hub.access_answers import UNCHECKED, Effect, GuardedGain, Regrouping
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
"""Even if each character of the clauses and places needs an escape in JSON, they fit an event."""
MAX_NAMES_BYTES = 1_000
MAX_OPENINGS_BYTES = 1_800
"""The JSON of the names in one clause about a group's devices, and of all clauses of an event."""
MAX_OPENING_EVENTS = 100
"""That names thousands of devices, and leaves most of the history to other events."""


class Gainer(NamedTuple):
    """A device that gains something, or a person who has none yet."""

    label: str
    person: str
    """The id of its person, or ""."""


class _Clause(NamedTuple):
    text: str
    people: list[str]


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


def opened_by_groups(
    service: str, regroupings: Iterable[tuple[list[Gainer], Regrouping]]
) -> list[AccessOpened]:
    """Return as many events as it takes to name all who gain, so that a search finds each.

    Each regrouping comes with all its devices.
    """
    clauses = [each for gainers, found in regroupings for each in _clauses(gainers, found)]
    events = []
    for some in _in_portions(clauses, MAX_OPENINGS_BYTES):
        text = "; ".join(each.text for each in some)
        people = dict.fromkeys(person for each in some for person in each.people)
        events.append(AccessOpened(service, text, tuple(people)))
    if len(events) > MAX_OPENING_EVENTS:
        last = events[MAX_OPENING_EVENTS - 1]
        events[MAX_OPENING_EVENTS - 1 :] = [replace(last, openings=f"{last.openings}; and more")]
    return events


def _clauses(gainers: list[Gainer], regrouping: Regrouping) -> Iterator[_Clause]:
    def opening(what: str, ending: list[str]) -> Iterator[_Clause]:
        for some in _in_portions(gainers, MAX_NAMES_BYTES):
            whom = replace(regrouping, whom=", ".join(each.label for each in some))
            people = [each.person for each in some if each.person]
            yield _Clause("; ".join([f"{what} to {whom}", *ending]), people)

    if regrouping.why_incomplete:
        yield from opening(f"possibly {UNCHECKED}", [])
    gains = regrouping.guarded
    if not gains:
        return
    addresses = " and ".join(dict.fromkeys(each.what.text for each in gains))
    what = _shortened(addresses, MAX_PLACES_CHARACTERS)
    ending = _further_places(gains, [what])
    if regrouping.has_more_guarded:
        ending.append("and more")
    yield from opening(what, ending)


def _in_portions[T](items: Iterable[T], most_bytes: int) -> Iterator[list[T]]:
    portion: list[T] = []
    for item in items:
        if portion and len(json.encode([*portion, item])) > most_bytes:
            yield portion
            portion = []
        portion.append(item)
    if portion:
        yield portion


def _members_of(group: str | None) -> str:
    return f"the group {group}" if group else "devices without a group"


def _opened(
    service: str, gains: list[tuple[GuardedGain, str]], moves: list[str], *, has_more: bool
) -> AccessOpened | None:
    """Return one event for these gains, each with who gains it, or None if there are none.

    The first few addresses get a clause.
    """
    gaining: defaultdict[str, list[str]] = defaultdict(list)
    for gain, whom in gains:
        gaining[gain.what.text].append(whom)
    clauses = [*moves, *(f"{what} to {listed(whom)}" for what, whom in gaining.items())]
    if not clauses:
        return None
    parts = [_shortened(each, MAX_CLAUSE_CHARACTERS) for each in clauses[:MAX_CLAUSES]]
    parts += _further_places([gain for gain, _ in gains], parts)
    if has_more or len(clauses) > MAX_CLAUSES:
        parts.append("and more")
    return AccessOpened(service, "; ".join(parts))


def _further_places(gains: Iterable[GuardedGain], said: Iterable[str]) -> list[str]:
    """A search of the history is for a guarded name, so an event ends with those that it lacks."""
    words = {word.strip("(),.") for each in said for word in each.split()}
    places = dict.fromkeys(gain.place for gain in gains if gain.place not in words)
    if not places:
        return []
    return [_shortened(f"this concerns {', '.join(places)}", MAX_PLACES_CHARACTERS)]


def _shortened(text: str, most_characters: int) -> str:
    return shorten(text, most_characters, placeholder=" ...", break_on_hyphens=False)
