"""Moves a person to another identity, with their devices and restrictions.

When a company changes its provider, everybody gets a new identity. A person may have signed in
under the new identity before the move, so the move merges the `old` record with the record that is
already `there`.

The former identity stays behind as suspended. Otherwise going back to the former provider would
admit somebody whom an administrator has suspended under the new identity.

A guest moves when one human has two entries. Their former entry is forgotten.
"""

from msgspec.structs import replace

from nefia.base.text import listed
from nefia.state.commands import ChangePerson, MovePerson
from nefia.state.migrations.lost_defaults import keeping_from_default
from nefia.state.records import (
    MAX_FORMER_NAMES,
    Denial,
    Identity,
    Outcome,
    Person,
    Refusal,
    TimeOutcome,
)
from nefia.state.tunnels.holders import groups_in_force
from nefia.state.tunnels.names import renamed
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People
from nefia.state.tunnels.rule import earlier, is_routed
from nefia.state.tunnels.validation import MAX_ALL_KEYS, MAX_DEVICES


def move_person(tunnels: Tunnels, command: MovePerson, now: int) -> Outcome:
    if command.old.is_local:
        return _merge_guest(tunnels, command, now)
    old = tunnels.person(command.old)
    old = replace(old, name=old.name or command.name)
    there = tunnels.person(command.new)
    if there.has_moved:  # The person comes back, and this record is only their former suspension.
        there = Person(there.issuer, there.subject)
    if refusal := _objection(tunnels, old, there):
        return refusal
    new = merged(old, there) if command.keeps_names else _with_both_limits(old, there)
    with keeping_from_default(tunnels, command.old, command.new):
        tunnels.put_person(new)
        tunnels.put_person(replace(old, is_suspended=True, has_moved=True))
        _move_devices(tunnels, command)
    _move_grants(tunnels, command)
    tunnels.connection_log.move_person(command.old, command.new)
    if new.is_suspended:  # The person may have signed in under the new identity already.
        People(tunnels).change(ChangePerson(command.new, new.name, is_suspended=True), now)
    return TimeOutcome()


def _merge_guest(tunnels: Tunnels, command: MovePerson, now: int) -> Outcome:
    """Every device keeps its key and its group. The guest's names become former names."""
    guest = tunnels.person(command.old)
    guest = replace(guest, name=guest.name or guest.subject)
    there = tunnels.person(command.new)
    there = replace(there, name=there.name or there.subject)
    both = _with_both_names(guest, there, guest.subject)
    if len(both.former_names) > MAX_FORMER_NAMES:
        return Denial("often_renamed")
    if refusal := _objection_to_merge(tunnels, guest, there, now) or _objection(
        tunnels, guest, there
    ):
        return refusal
    new = replace(
        both,
        # Somebody who has the guest's group by their claims goes on following the claims.
        group=there.group if there.claimed_group else there.group or guest.group,
        is_deleted=there.is_deleted and there.is_suspended,
    )
    tunnels.put_person(new)
    tunnels.put_person(Person(guest.issuer, guest.subject, guest.subject, is_deleted=True))
    _move_devices(tunnels, command)
    people = People(tunnels)
    for invitation in people.invitations(command.old, now):
        tunnels.grants.replace(replace(invitation, invitee=command.new))
    _move_grants(tunnels, command)
    people.end_grants(command.old, now)  # An administrator's links and passkeys go by the name.
    tunnels.connection_log.move_person(command.old, command.new)
    if new.is_suspended:
        people.end_grants(command.new, now)
    return TimeOutcome()


def _objection_to_merge(tunnels: Tunnels, guest: Person, there: Person, now: int) -> Refusal | None:
    if there.has_moved:
        return Refusal("conflict", f"{there.name} ({there.id}) has moved already.")
    groups = {each.group or each.claimed_group or "" for each in (guest, there)} - {""}
    for each in (guest, there):
        groups.update(group for _, group in groups_in_force(tunnels, each.identity, now))
    if len(groups) > 1:
        return Refusal(
            "conflict",
            f"{guest.name} ({guest.id}) and {there.name} ({there.id}) have different groups. "
            f"Between them they have {listed(sorted(each or 'none' for each in groups))}. "
            "Give both the same with nefia person set.",
        )
    routers = [it.name for it in People(tunnels).devices(guest.identity) if is_routed(it)]
    if routers and not there.identity.is_local:
        return Refusal(
            "conflict",
            f"{there.name} signs in at the provider, and gets no device with routed networks. "
            f"First make {listed(routers)} a machine, with nefia person unassign.",
        )
    return None


def _objection(tunnels: Tunnels, old: Person, there: Person) -> Refusal | None:
    """Return why the move is refused, or None. Only a person with a stored record has a name."""
    people = People(tunnels)
    if old.has_moved:
        return Refusal("conflict", f"{old.name} ({old.id}) has moved already.")
    if old.group and there.group and old.group != there.group:
        return Refusal(
            "conflict",
            f"{old.id} has the group {old.group}, and {there.id} has {there.group}. Give both "
            "the same with nefia person set.",
        )
    if len(people.devices(old.identity)) + len(people.devices(there.identity)) > MAX_DEVICES:
        return Refusal("too_large", f"A person may have {MAX_DEVICES} devices.")
    unstored = [each for each in (old, there) if not tunnels.person(each.identity).name]
    if len(tunnels.people.records) + len(unstored) > MAX_ALL_KEYS:
        return Refusal("too_large", f"The cluster knows {MAX_ALL_KEYS} people already.")
    return None


def merged(old: Person, there: Person) -> Person:
    """Return one person for two records, where no refusal would have a remedy.

    Only if they have had too many names between them, the oldest go.
    """
    both = _with_both_names(old, there)
    return replace(both, former_names=both.former_names[-MAX_FORMER_NAMES:])


def _with_both_names(old: Person, there: Person, *more_names: str) -> Person:
    named = there if there.name else old
    both = replace(_with_both_limits(old, there), former_names=named.former_names)
    other_names = (*old.former_names, *more_names, old.name)
    return renamed(both, named.name, pins=named.is_pinned, other_names=other_names)


def _with_both_limits(old: Person, there: Person) -> Person:
    """Keep the stricter of each restriction, and the new provider's verdict if there is one."""
    has_new_verdict = there.is_refused or there.claimed_group is not None
    vouched = there if has_new_verdict else old
    limits = [each.device_limit for each in (old, there) if each.device_limit is not None]
    return replace(
        vouched,
        issuer=there.issuer,
        subject=there.subject,
        name=there.name or old.name,
        group=there.group or old.group,
        expires_ms=earlier(old.expires_ms, there.expires_ms),
        device_limit=min(limits, default=None),
        is_suspended=old.is_suspended or there.is_suspended,
    )


def _move_devices(tunnels: Tunnels, command: MovePerson) -> None:
    for profile in tunnels.profiles.table.records.values():
        if command.old in (profile.identity, profile.admitted_by):
            identity = _moved(profile.identity, command)
            admitted_by = _moved(profile.admitted_by, command)
            tunnels.profiles.put(replace(profile, identity=identity, admitted_by=admitted_by))
        elif (last := profile.last_rights) and command.old in (last.identity, last.admitted_by):
            identity = _moved(last.identity, command)
            last = replace(last, identity=identity, admitted_by=_moved(last.admitted_by, command))
            tunnels.profiles.put(replace(profile, last_rights=last))


def _move_grants(tunnels: Tunnels, command: MovePerson) -> None:
    """Invitations follow the person. Sign-ins end, since the former provider has made them."""
    for grant in tunnels.grants.table.records.values():
        if grant.identity == command.old:
            tunnels.grants.remove(grant.hash)
        elif command.old in (grant.invitee, grant.sponsor):
            invitee = _moved(grant.invitee, command)
            sponsor = _moved(grant.sponsor, command)
            tunnels.grants.replace(replace(grant, invitee=invitee, sponsor=sponsor))


def _moved(who: Identity | None, command: MovePerson) -> Identity | None:
    return command.new if who == command.old else who
