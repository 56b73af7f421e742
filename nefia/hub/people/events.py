"""Describes the steps of a change of people for the history."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from nefia.api.history import (
    DeviceAssigned,
    Happening,
    InvitationChanged,
    PersonChanged,
    PersonDeleted,
    PersonRenamed,
    PersonVerb,
    new_settings,
)
from nefia.base.text import format_instant
from nefia.hub.peers.known_peer import person_name
from nefia.state.commands import AddGrant, ChangePerson, GiveDevice, Step
from nefia.state.records import Identity, Person
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People


def events_of(
    steps: Sequence[Step], before: Tunnels, after: Tunnels, wall_offset_ms: int
) -> Iterator[Happening]:
    """Yield an event for each step that changes something."""
    described = {each.identity for each in steps if isinstance(each, ChangePerson)}
    for step in steps:
        who = None
        match step:
            case ChangePerson():
                yield from _of_person(step, before, after, wall_offset_ms)
            case GiveDevice():
                who = step.identity
                yield from _of_assignment(step, before, after)
            case AddGrant(grant) if grant.hash not in before.grants.table.records:
                who = grant.invitee
                yield InvitationChanged(grant.service, grant.name, "made", who.id if who else "")
        if who and who not in described:
            described.add(who)
            yield from events_of_guest(who, before, after, wall_offset_ms)


def events_of_guest(
    who: Identity, before: Tunnels, after: Tunnels, wall_offset_ms: int
) -> Iterator[Happening]:
    """Yield an event if a device has added this guest, or has given them their group."""
    return _of_person(ChangePerson(who, after.person(who).name), before, after, wall_offset_ms)


def _of_person(
    step: ChangePerson, before: Tunnels, after: Tunnels, wall_offset_ms: int
) -> Iterator[Happening]:
    old = before.person(step.identity)
    new = after.person(step.identity)
    has_devices = bool(People(before).devices(step.identity))
    if new == old and not (step.removes_devices and has_devices):
        return
    if step.deletes:
        yield PersonDeleted(step.name, new.id, stays_refused=new.is_suspended)
    elif step.new_name:
        yield PersonRenamed(new.name, new.id, old_name=step.name)
    else:
        was = _Settings.of(old, wall_offset_ms)
        now = _Settings.of(new, wall_offset_ms)
        is_new = (old.is_forgotten or not old.name) and not has_devices
        settings = new_settings(was, now, *_Settings._fields)
        yield PersonChanged(new.name, new.id, _verb(step, is_new=is_new), settings)


class _Settings(NamedTuple):
    group: str | None
    expires_at: str | None
    device_limit: int | None

    @classmethod
    def of(cls, person: Person, wall_offset_ms: int) -> _Settings:
        expires_ms = person.expires_ms
        expires_at = format_instant(expires_ms + wall_offset_ms) if expires_ms else None
        return cls(person.group or None, expires_at, person.device_limit)


def _verb(step: ChangePerson, *, is_new: bool) -> PersonVerb:
    if step.removes_devices:
        return "removed"
    if step.is_suspended is not None:
        return "suspended" if step.is_suspended else "resumed"
    return "added" if is_new else "changed"


def _of_assignment(step: GiveDevice, before: Tunnels, after: Tunnels) -> Iterator[Happening]:
    key = step.next_key
    old = before.profiles.of(step.service, step.public_key)
    new = after.profiles.of(step.service, key)
    if new == old:
        return
    ended = []
    if old.group and (step.drops_group or old.identity not in (None, new.identity)):
        ended.append("own group")
    if step.placeholder_key:
        ended.append("key")
    former = ""
    if old.identity and old.identity != new.identity:
        former = f"{old.identity.id} ({person_name(old, before.people.records)})"
    yield DeviceAssigned(
        step.service,
        after.table.records[step.service, key].name,
        new.identity.id if new.identity else "nobody",
        person_name(new, after.people.records),
        former,
        tuple(ended),
    )
