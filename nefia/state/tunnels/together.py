"""Applies several changes of people as one: all of them, or none.

The state cannot undo a change. So the steps are first *rehearsed* on an excerpt, which is a copy of
the records that they are about. The leader makes the same rehearsal before it proposes them, and
takes its preview, its events and its answer from the result.
"""

from collections.abc import Iterable, Sequence

from nefia.state.commands import AddGrant, AssignDevice, ChangePerson, GiveDevice, Step
from nefia.state.migrations import assignments
from nefia.state.records import (
    ClaimMapping,
    Denial,
    Grant,
    Identity,
    Outcome,
    Refusal,
    TunnelRecord,
)
from nefia.state.tunnels import holders
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import MAX_PEOPLE, People
from nefia.state.tunnels.validation import MAX_ALL_KEYS, MAX_KEYS


def take_all(tunnels: Tunnels, steps: Sequence[Step], now: int) -> Refusal | Denial | None:
    """Take the steps, or else change nothing and return why one is refused."""
    if len(steps) > 1:
        rehearsed = holders.refusing(rehearse, tunnels, steps, now)
        if not isinstance(rehearsed, Tunnels):
            return rehearsed
    objection = holders.refusing(take, tunnels, steps, now)
    assert objection is None or len(steps) == 1, objection
    return objection


def rehearse(tunnels: Tunnels, steps: Sequence[Step], now: int) -> Tunnels | Refusal | Denial:
    """Return an excerpt as the steps leave it, or why one is refused. Raises as `holders` does."""
    trial = excerpt_for(tunnels, steps)
    return take(trial, steps, now) or _beyond_limits(tunnels, steps, trial) or trial


def excerpt_for(tunnels: Tunnels, steps: Sequence[Step]) -> Tunnels:
    people: set[Identity] = set()
    places: set[tuple[str, str]] = set()
    secrets = {step.by for step in steps}
    for step in steps:
        match step:
            case ChangePerson():
                people.add(step.identity)
            case AssignDevice() | GiveDevice():
                people.update(filter(None, [step.identity]))
                key = step.public_key
                places.update((service, key) for service in tunnels.tunnels_with(key))
                places.add((step.service, step.placeholder_key))
            case AddGrant():
                people.update(step.grant.people)
                places.add((step.grant.service, step.grant.replaces))
                secrets.add(step.grant.hash)
    grants = filter(None, map(tunnels.grants.table.records.get, sorted(secrets)))
    return excerpt(tunnels, people, places, grants)


def excerpt(
    tunnels: Tunnels,
    people: Iterable[Identity],
    places: Iterable[tuple[str, str]],
    grants: Iterable[Grant] = (),
) -> Tunnels:
    """Copy these people with all they have or had, and the devices at `places` with theirs."""
    named = set(people)
    invitations = [it for it in tunnels.grants.invitations_to_add(now=0) if it.holder in named]
    by_hash = {each.hash: each for each in (*grants, *invitations)}
    owned = {(it.service, it.public_key) for who in named for it in tunnels.owned_by(who)}
    peers = [*filter(None, map(tunnels.table.records.get, sorted({*owned, *places})))]
    profiles = [tunnels.profiles.of(each.service, each.public_key) for each in peers]
    named.update(each.identity for each in profiles if each.identity)
    records: list[TunnelRecord] = [*peers, *profiles, *(by_hash[it] for it in sorted(by_hash))]
    records += [tunnels.person(who) for who in named]
    # At feature level 11, these decide whether a device without a group gets the default.
    records += tunnels.access.table.records.values()
    records += tunnels.of(ClaimMapping).records.values()
    return Tunnels(records)


def take(tunnels: Tunnels, steps: Sequence[Step], now: int) -> Refusal | Denial | None:
    """Take the steps until one is refused. Raises as `holders` does."""
    for step in steps:
        outcome: Outcome
        match step:
            case ChangePerson():
                outcome = People(tunnels).change(step, now)
            case AssignDevice():
                outcome = assignments.assign(tunnels, step, now)
            case GiveDevice():
                outcome = holders.give_device(tunnels, step, now)
            case AddGrant():
                outcome = holders.add_grant(tunnels, step, now)
        if isinstance(outcome, Refusal | Denial):
            return outcome
    return None


def _beyond_limits(
    tunnels: Tunnels, steps: Sequence[Step], trial: Tunnels
) -> Refusal | Denial | None:
    """Check the limits of the whole state, which an excerpt is too small to reach."""
    if len(steps) == 1:  # It checks them itself, and lets a full state suspend somebody.
        return None
    stored = [each.identity for each in trial.people.records.values() if each.name]
    new_people = [who for who in stored if not tunnels.person(who).name]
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
