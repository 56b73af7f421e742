"""Describes a change of the policy for the history."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter

from nefia.api.history import (
    AccessAllowed,
    AccessChanged,
    AccessDefaultSet,
    AccessEnded,
    AccessRevoked,
    Happening,
)
from nefia.api.hub import access as api
from nefia.hub.access import edits
from nefia.state.records import AccessPolicy, AccessRule

MAX_TOLD_RULES = 10
"""The most rules that one event lists."""
MAX_EVENTS = 10
"""The most events of each kind for one change, so that a large file does not flood the history."""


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
