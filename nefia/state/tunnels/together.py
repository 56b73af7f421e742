"""Applies several changes of people as one: all of them, or none.

The state cannot undo a change. So the steps are first *rehearsed* on an excerpt, which is a copy of
the records that they are about. The leader makes the same rehearsal before it proposes them, and
takes its preview, its events and its answer from the result.
"""

from collections.abc import Iterable, Sequence

from nefia.state.commands import AddGrant, AssignDevice, ChangePerson, Step
from nefia.state.records import (
    ClaimMapping,
    Denial,
    Grant,
    Identity,
    Outcome,
    Refusal,
    TunnelRecord,
)
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import MAX_PEOPLE, People
from nefia.state.tunnels.validation import MAX_ALL_KEYS, MAX_KEYS


def take_all(tunnels: Tunnels, steps: Sequence[Step], now: int) -> Refusal | Denial | None:
    """Take the steps, or else change nothing and return why one is refused."""
    if len(steps) > 1:
        rehearsed = rehearse(tunnels, steps, now)
        if not isinstance(rehearsed, Tunnels):
            return rehearsed
    objection = _take(tunnels, steps, now)
    assert objection is None or len(steps) == 1, objection
    return objection


def rehearse(tunnels: Tunnels, steps: Sequence[Step], now: int) -> Tunnels | Refusal | Denial:
    """Return an excerpt as the steps leave it, or why one of them is refused."""
    people: set[Identity] = set()
    places = set()
    secrets = {step.by for step in steps}
    for step in steps:
        match step:
            case ChangePerson():
                people.add(step.identity)
            case AssignDevice():
                people.update(filter(None, [step.identity]))
                places.add((step.service, step.public_key))
                places.add((step.service, step.placeholder_key))
            case AddGrant():
                people.update(step.grant.people)
                places.add((step.grant.service, step.grant.replaces))
                secrets.add(step.grant.hash)
    grants = filter(None, map(tunnels.grants.table.records.get, sorted(secrets)))
    trial = excerpt(tunnels, people, places, grants)
    return _take(trial, steps, now) or _beyond_limits(tunnels, steps, trial) or trial


def excerpt(
    tunnels: Tunnels,
    people: Iterable[Identity],
    places: Iterable[tuple[str, str]],
    grants: Iterable[Grant] = (),
) -> Tunnels:
    """Copy these people with all their devices, and the devices at `places` with their people."""
    named = set(people)
    owned = {(it.service, it.public_key) for who in named for it in People(tunnels).devices(who)}
    peers = [*filter(None, map(tunnels.table.records.get, sorted({*owned, *places})))]
    profiles = [tunnels.profiles.of(each.service, each.public_key) for each in peers]
    named.update(each.identity for each in profiles if each.identity)
    records: list[TunnelRecord] = [*peers, *profiles, *grants]
    records += [tunnels.person(who) for who in named]
    # These decide whether a device without a group gets the default.
    records += tunnels.access.table.records.values()
    records += tunnels.of(ClaimMapping).records.values()
    return Tunnels(records)


def _take(tunnels: Tunnels, steps: Sequence[Step], now: int) -> Refusal | Denial | None:
    people = People(tunnels)
    for step in steps:
        outcome: Outcome
        match step:
            case ChangePerson():
                outcome = people.change(step, now)
            case AssignDevice():
                outcome = people.assign(step, now)
            case AddGrant():
                outcome = people.add_grant(step, now)
        if isinstance(outcome, Refusal | Denial):
            return outcome
    return None


def _beyond_limits(
    tunnels: Tunnels, steps: Sequence[Step], trial: Tunnels
) -> Refusal | Denial | None:
    """Check the limits of the whole state, which an excerpt is too small to reach."""
    if len(steps) == 1:  # It checks them itself, and lets a full state suspend somebody.
        return None
    changed = {step.identity for step in steps if isinstance(step, ChangePerson)}
    new_people = [who for who in changed if not tunnels.person(who).name]
    if new_people and len(tunnels.people.records) + len(new_people) > MAX_PEOPLE:
        return Refusal("too_large", f"The cluster can know {MAX_PEOPLE} people.")
    new_keys = len([place for place in trial.table.records if place not in tunnels.table.records])
    room_for_keys = min(
        MAX_KEYS - len(tunnels.table.records), MAX_ALL_KEYS - len(tunnels.disabled.records)
    )
    if new_keys and new_keys > room_for_keys:
        return Refusal("too_large", f"The tunnels may have {MAX_KEYS} keys, removed ones too.")
    invitations = [step.grant for step in steps if isinstance(step, AddGrant)]
    if invitations and not tunnels.grants.has_room_for(*invitations):
        return Denial("full")
    return None
