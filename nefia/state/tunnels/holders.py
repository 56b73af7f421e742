"""Adds a device for a person, so that it never exists without them.

A device belongs to one person, or is a *machine*. A person's devices all have that person's group,
and only a machine has its own. Devices from before feature level 12 may still have one.

The messages of refusals are replicated with request ids, so rewording one needs a new feature
level. Their hints are not: the leader makes the same checks first, and raises the whole error.
"""

from msgspec.structs import replace

from nefia.base.errors import Conflict, InvalidArgument, TooLarge
from nefia.base.text import listed
from nefia.state.commands import AddDeviceOfPerson, ChangePerson
from nefia.state.records import GrantKind, Outcome, Person, Refusal
from nefia.state.tunnels import group_sources, rule
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import MAX_PEOPLE, People, changed
from nefia.state.tunnels.validation import is_host


def add_device(tunnels: Tunnels, command: AddDeviceOfPerson, now: int) -> Outcome:
    try:
        command.check()
        require_possible(tunnels, command, now)
    except (Conflict, InvalidArgument, TooLarge) as error:
        return Refusal(error.code, error.message)
    addition = command.addition
    outcome = tunnels.add(replace(addition, group=""), now)
    if isinstance(outcome, Refusal):
        return outcome
    has_own_expiry = bool(addition.lifetime_ms) or "expires" in addition.unset
    profile = tunnels.profiles.of(addition.service, addition.public_key)
    profile = replace(profile, identity=command.identity, is_expiry_fixed=has_own_expiry)
    tunnels.profiles.put(profile)
    if command.identity.is_local:
        tunnels.put_person(changed(tunnels.person(command.identity), guest_change(command), now))
    return outcome


def guest_change(command: AddDeviceOfPerson) -> ChangePerson:
    """Return what the addition decides about a guest, who may be new or get their group by it."""
    return ChangePerson(command.identity, command.name, command.addition.group)


def require_possible(tunnels: Tunnels, command: AddDeviceOfPerson, now: int) -> None:
    """Raise Conflict or TooLarge if the person may not get this device."""
    stored = tunnels.person(command.identity)
    person = replace(stored, name=command.name)
    if (standing := rule.standing(person, now)) != "active":
        raise Conflict(
            f"{person.name} is {standing}, so a new device would not work",
            changed=False,
            hint=f"see nefia person show {person.id}",
            reason="suspended",
        )
    if not People(tunnels).has_room(person.identity):
        raise Conflict(
            f"{person.name} may have no more devices",
            changed=False,
            hint=f"remove one, or raise the limit with nefia person set {person.id} --device-limit",
            reason="no_room",
        )
    if not stored.name and len(tunnels.people.records) >= MAX_PEOPLE:
        raise TooLarge(f"The cluster knows {MAX_PEOPLE} people already.")
    if not person.identity.is_local and not all(map(is_host, command.addition.allowed_ips)):
        # The portal reports their claims, and is not trusted with the group of a whole network.
        raise Conflict(
            f"{person.name} signs in at the provider, and gets no device with routed networks",
            changed=False,
            hint="add a router as a machine, without --person",
            reason="routed",
        )
    _require_free_key(tunnels, command)
    _require_one_group(tunnels, person, command.addition.group, now)


def _require_free_key(tunnels: Tunnels, command: AddDeviceOfPerson) -> None:
    """Whoever has had a key may have a copy of it, also in another tunnel or before a restore."""
    key = command.addition.public_key
    for service in sorted(tunnels.tunnels_with(key)):
        peer = tunnels.table.records[service, key]
        profile = tunnels.profiles.of(service, key)
        holder = (profile.last_rights or profile).identity
        is_here = service == command.addition.service and not peer.is_undone
        if is_here or holder not in (None, command.identity):
            raise Conflict(
                f"this is or was the key of {peer.name} of {service}",
                changed=False,
                hint="make a new key; or hand that device on with nefia person assign",
                reason="key_known",
            )


def _require_one_group(tunnels: Tunnels, person: Person, asked: str, now: int) -> None:
    """Refuse a device that would not have the group of its person's other devices."""
    group = person.group or person.claimed_group
    if group:
        if asked not in ("", group):
            raise _other_group(person, f"{person.name} has the group {group}", asked)
    elif not asked:
        # Gina's laptop is or was in contractors. The default would open more to her phone.
        if own := _own_groups(tunnels, person, now):
            fact = f"{person.name} has no group, but has had devices in {listed(own)}"
            raise _other_group(person, fact, own[0])
    elif not person.identity.is_local:
        raise _other_group(person, f"{person.name} has no group", asked)
    elif others := [name for name, it in _groups_in_force(tunnels, person, now) if it != asked]:
        fact = f"{person.name} has devices that are not in {asked} ({listed(others)})"
        raise _other_group(person, fact, asked)


def _other_group(person: Person, fact: str, group: str) -> Conflict:
    return Conflict(
        f"{fact}, and a person's devices all have that person's group",
        changed=False,
        hint=f"nefia person set {person.id} --group {group} moves all of them; for a device "
        "that needs other rights, add a machine, without --person and --owner",
        reason="bound",
    )


def _own_groups(tunnels: Tunnels, person: Person, now: int) -> list[str]:
    """Return the own groups of the person's devices, of removed and invited ones too."""
    groups = {group for _, group in _invitations(tunnels, person, now)}
    for peer in tunnels.owned_by(person.identity):
        profile = tunnels.profiles.of(peer.service, peer.public_key)
        groups.add(group_sources.own_group(profile) or "")
    return sorted(groups - {""})


def _groups_in_force(tunnels: Tunnels, person: Person, now: int) -> list[tuple[str, str]]:
    """Return the name and the group of each device and open invitation of a guest without one."""
    groups = _invitations(tunnels, person, now)
    for peer in People(tunnels).devices(person.identity):
        profile = tunnels.profiles.of(peer.service, peer.public_key)
        groups.append((peer.name, rule.terms(peer, profile, tunnels.people.records, now).group))
    return sorted(groups)


def _invitations(tunnels: Tunnels, person: Person, now: int) -> list[tuple[str, str]]:
    return [
        (each.name, each.group)
        for each in People(tunnels).grants(person.identity, now)
        if each.kind is GrantKind.INVITATION and each.holder == person.identity
        if not each.replaces
    ]
