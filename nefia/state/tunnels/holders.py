"""Keeps the rule that a key has one holder, whenever a device comes to a person or leaves one.

A device belongs to one person, or is a *machine*. A person's devices all have that person's group,
and only a machine has its own. A device that leaves a person loses its key. Devices from before
feature level 12 may still have a group of their own (`group_sources`).

These functions raise Conflict or TooLarge before they change anything. The leader tries them on a
copy, and passes the whole error on. The state keeps only the message (`refusing`), which is
replicated with request ids, so rewording one needs a new feature level.
"""

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from nefia.base.errors import Conflict, InvalidArgument, TooLarge
from nefia.base.text import listed
from nefia.state.commands import (
    AddDeviceOfPerson,
    AddGrant,
    AddTunnelPeer,
    AddTunnelPeerV4,
    ChangePerson,
    GiveDevice,
)
from nefia.state.migrations.lost_defaults import keeping_from_default
from nefia.state.records import (
    Denial,
    GrantKind,
    Identity,
    Outcome,
    PeerProfile,
    Person,
    Refusal,
    TimeOutcome,
    TunnelOutcome,
    TunnelPeer,
)
from nefia.state.tunnels import group_sources, rule
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import MAX_PEOPLE, People, changed
from nefia.state.tunnels.validation import is_host


def refusing[C, T](
    apply: Callable[[Tunnels, C, int], T], tunnels: Tunnels, command: C, now: int
) -> T | Refusal:
    """Apply a command as the state does, which answers an error with a refusal."""
    try:
        return apply(tunnels, command, now)
    except (Conflict, InvalidArgument, TooLarge) as error:
        return Refusal(error.code, error.message)


def add_device(tunnels: Tunnels, command: AddDeviceOfPerson, now: int) -> Outcome:
    """Add a device for a person, so that it never exists without them."""
    command.check()
    require_possible(tunnels, command, now)
    addition = command.addition
    outcome = tunnels.add(replace(addition, group=""), now)
    if isinstance(outcome, Refusal):
        return outcome
    has_own_expiry = bool(addition.lifetime_ms) or "expires" in addition.unset
    profile = tunnels.profiles.of(addition.service, addition.public_key)
    profile = replace(profile, identity=command.identity, is_expiry_fixed=has_own_expiry)
    tunnels.profiles.put(profile)
    if command.identity.is_local:
        change = ChangePerson(command.identity, command.name, addition.group)
        tunnels.put_person(changed(tunnels.person(command.identity), change, now))
    return outcome


def require_active(person: Person, now: int) -> None:
    """Refuse a new device that would not work."""
    if (standing := rule.standing(person, now)) != "active":
        raise Conflict(
            f"{person.name} is {standing}, so a new device would not work",
            changed=False,
            hint=f"see nefia person show {person.id}; for somebody else of that name, run nefia "
            "person add NAME --namesake, and give the new id as the person",
            reason="suspended",
        )


def require_possible(tunnels: Tunnels, command: AddDeviceOfPerson, now: int) -> None:
    """Raise Conflict or TooLarge if the person may not get this device."""
    addition = command.addition
    person = replace(tunnels.person(command.identity), name=command.name)
    require_active(person, now)
    _require_room(tunnels, person)
    _require_record(tunnels, person)
    _require_no_networks(person, addition.allowed_ips)
    _require_free_key(tunnels, command)
    _require_one_group(tunnels, person, addition.group, now)


def add_peer(tunnels: Tunnels, command: AddTunnelPeer, now: int) -> Outcome:
    """Add a machine, or change any peer."""
    identity = tunnels.profiles.of(command.service, command.public_key).identity
    peer = tunnels.table.records.get((command.service, command.public_key))
    if identity and peer and isinstance(command, AddTunnelPeerV4) and command.has_one_holder:
        return _change_device(tunnels, command, peer, _named(tunnels, identity), now)
    with keeping_from_default(tunnels, identity):
        return tunnels.add(command, now)


def _change_device(
    tunnels: Tunnels, command: AddTunnelPeerV4, peer: TunnelPeer, person: Person, now: int
) -> Outcome:
    """A `group` is asked for the person. One that the device has of its own can only be deleted."""
    command.check()
    place = peer.service, peer.public_key
    own_group = group_sources.own_group(tunnels.profiles.of(*place))
    asked = "" if command.group == own_group else command.group
    if not rule.is_routed(peer):
        _require_no_networks(person, command.allowed_ips)
    if asked:
        follows_claims = not rule.is_routed(peer)
        offering = person if follows_claims else replace(person, claimed_group=None)
        _require_one_group(tunnels, offering, asked, now, but=peer.name)
    unset = tuple(sorted({*command.unset, "group"})) if asked else command.unset
    outcome = tunnels.add(replace(command, group="", unset=unset), now)
    if not isinstance(outcome, TunnelOutcome):
        return outcome
    if own_group and "group" in unset:
        tunnels.profiles.put(group_sources.without_own_group(tunnels.profiles.of(*place)))
    has_got_group = _give_group(tunnels, person, asked, now)
    return TunnelOutcome(outcome.peer, outcome.changed or has_got_group)


def add_grant(tunnels: Tunnels, command: AddGrant, now: int) -> Outcome:
    """Store a grant. An invitation's group is asked for its person."""
    if not command.has_one_holder:
        return People(tunnels).add_grant(command, now)
    invitation = command.grant
    person = _named(tunnels, invitation.holder)
    _require_one_group(tunnels, person, invitation.group, now, but=invitation.name)
    outcome = People(tunnels).add_grant(replace(command, grant=replace(invitation, group="")), now)
    if not isinstance(outcome, Denial):
        _give_group(tunnels, person, invitation.group, now)
    return outcome


def give_device(tunnels: Tunnels, command: GiveDevice, now: int) -> Outcome:
    """Give a device to a person, or to nobody. If it is theirs already, only its options apply."""
    by = tunnels.grants.get(command.by, now, GrantKind.SIGN_IN)
    if command.by and by is None:
        return Denial("signed_out")
    peer = tunnels.table.records.get((command.service, command.public_key))
    if peer is None or peer.is_removed or peer.is_undone:
        return Denial("no_such_peer")
    old = tunnels.profiles.of(peer.service, peer.public_key)
    changes_hands = old.identity != command.identity
    asked = "" if old.identity or command.drops_group else old.group
    if changes_hands:
        _require_handover(tunnels, command, peer, asked, now)
    if command.rotation:
        outcome = tunnels.rotate(command.rotation, now)
        if isinstance(outcome, Refusal):
            return outcome
    new = replace(old, public_key=command.next_key)
    if changes_hands:
        new = _in_new_hands(peer, new, command.identity)
        tunnels.grants.end_replacement(peer.service, command.next_key)
    elif command.drops_group and (old.identity is None or group_sources.own_group(old)):
        new = group_sources.without_own_group(new)
    # Whoever has made or seen a revoked key is out. Who lets a kept key in answers for it.
    if command.rotation or (changes_hands and not old.admitted_by):
        new = replace(new, admitted_by=by.holder if by else None)
    tunnels.profiles.put(new)
    if changes_hands and command.identity:
        _give_group(tunnels, _named(tunnels, command.identity), asked, now)
    return TimeOutcome()


def _require_handover(
    tunnels: Tunnels, command: GiveDevice, peer: TunnelPeer, group: str, now: int
) -> None:
    if not command.rotation:
        for service in sorted(tunnels.tunnels_with(peer.public_key)):
            holder = tunnels.profiles.of(service, peer.public_key).identity
            if holder not in (None, command.identity):
                person = _named(tunnels, holder)
                raise Conflict(
                    f"the key of {peer.name} is that of {person.name} ({person.id}), and "
                    "cannot go to anybody else",
                    changed=False,
                    hint="give --end-key instead of --keep-key, and send a new file; if two "
                    "entries are one human, run nefia person merge",
                    reason="key_stays",
                )
    if command.identity is None:
        return
    person = _named(tunnels, command.identity)
    _require_room(tunnels, person)
    _require_no_networks(person, peer.allowed_ips)
    try:
        _require_one_group(tunnels, person, group, now)
    except Conflict as error:
        if group:
            error.hint = f"--drop-group deletes the group {group} of {peer.name}; {error.hint}"
        raise


def _in_new_hands(peer: TunnelPeer, profile: PeerProfile, to: Identity | None) -> PeerProfile:
    """No group and no label goes along. A spare must not fall to the default, so it is lost."""
    # An expiry that a sign-in gave stays renewable, now by the new person's sign-ins.
    has_own_expiry = profile.is_expiry_fixed if profile.identity else bool(peer.expires_ms)
    return replace(
        profile,
        identity=to,
        owner="",
        group="",
        is_group_fixed=False,
        has_lost_group=to is None,
        is_expiry_fixed=to is not None and has_own_expiry,
    )


def _named(tunnels: Tunnels, identity: Identity) -> Person:
    person = tunnels.person(identity)
    return replace(person, name=person.name or person.subject)


def _give_group(tunnels: Tunnels, person: Person, group: str, now: int) -> bool:
    """Store the group that `_require_one_group` has allowed. Return whether it is a new one."""
    if group in ("", person.group, person.claimed_group):
        return False
    change = ChangePerson(person.identity, person.name, group)
    tunnels.put_person(changed(tunnels.person(person.identity), change, now))
    return True


def _require_room(tunnels: Tunnels, person: Person) -> None:
    if not People(tunnels).has_room(person.identity):
        raise Conflict(
            f"{person.name} may have no more devices",
            changed=False,
            hint=f"remove one, or raise the limit with nefia person set {person.id} --device-limit",
            reason="no_room",
        )


def _require_record(tunnels: Tunnels, person: Person) -> None:
    if not tunnels.person(person.identity).name and len(tunnels.people.records) >= MAX_PEOPLE:
        raise TooLarge(f"The cluster knows {MAX_PEOPLE} people already.")


def _require_no_networks(person: Person, allowed_ips: Iterable[str]) -> None:
    """The portal reports the claims, and is not trusted with the group of a whole network."""
    if not person.identity.is_local and not all(map(is_host, allowed_ips)):
        raise Conflict(
            f"{person.name} signs in at the provider, and gets no device with routed networks",
            changed=False,
            hint="a router is a machine: add it without --person, or run nefia person unassign",
            reason="routed",
        )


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


def _require_one_group(
    tunnels: Tunnels, person: Person, asked: str, now: int, but: str = ""
) -> None:
    """Refuse a device that would not have the group of its person's other devices.

    `but` is the name of the device or the invitation that is being changed.
    """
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
    else:
        in_force = groups_in_force(tunnels, person.identity, now)
        if others := [name for name, it in in_force if it != asked and name != but]:
            fact = f"{person.name} has devices that are not in {asked} ({listed(others)})"
            raise _other_group(person, fact, asked)
        _require_record(tunnels, person)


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
    groups = {each.group for each in People(tunnels).invitations(person.identity, now)}
    for peer in tunnels.owned_by(person.identity):
        profile = tunnels.profiles.of(peer.service, peer.public_key)
        groups.add(group_sources.own_group(profile) or "")
    return sorted(groups - {""})


def groups_in_force(tunnels: Tunnels, who: Identity, now: int) -> list[tuple[str, str]]:
    """Return the name and the group of each device and open invitation of a person."""
    people = People(tunnels)
    person = tunnels.person(who)
    groups = [(it.name, rule.invited_group(it, person)) for it in people.invitations(who, now)]
    for peer in people.devices(who):
        profile = tunnels.profiles.of(peer.service, peer.public_key)
        groups.append((peer.name, rule.terms(peer, profile, tunnels.people.records, now).group))
    return sorted(groups)
