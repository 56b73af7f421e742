"""Builds the command that gives a device to a person or to nobody, and says what the device keeps.

A leaver's laptop goes to an intern. The leaver's suspension binds it no longer, so a copy of its
file would work again. Its key therefore ends with the handover, unless the request keeps it. So
does the key of a device that has expired or is disabled, since its new person will be let in.

The laptop may also change hands a day before its owner leaves. But a working device may just as
well stay with one human, who has two entries. So the request has to say what becomes of that key.
The same goes for any other device that has connected. Its label, its expiry and its state can all
be edited, so none of them tells who has a copy of its file. Somebody may also have the file without
having used it. So only an unused device whose label is its new person's name needs no choice.
"""

from collections.abc import Container

from msgspec.structs import replace

from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.assignments import Assignment
from nefia.api.hub.people import PersonAssign
from nefia.api.hub.tunnels import Handover
from nefia.base.errors import Conflict, InvalidArgument
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.lost_keys import is_placeholder, new_ended_key, unknown_preshared_key
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.people.namesakes import is_one_name, may_be_one
from nefia.state.commands import AssignDevice
from nefia.state.records import PeerProfile, Person
from nefia.state.tunnels import group_sources, rule


def settling_key(
    command: AssignDevice,
    asked: PersonAssign | Assignment,
    peer: KnownPeer,
    directory: PeerDirectory,
) -> AssignDevice:
    """Return the command with what becomes of the peer's key. Call it in a thread."""
    if asked.keep_key and asked.end_key:
        raise InvalidArgument("a key cannot be both kept and ended", hint="ask for one of the two")
    if asked.keep_key:
        return command
    if asked.end_key:
        return _ending_key(command, peer, directory)
    # The state decides, since the person may be suspended just before this commits.
    return replace(_ending_key(command, peer, directory), only_leavers_key=True)


def _is_inactive(
    command: AssignDevice, peer: KnownPeer, directory: PeerDirectory, now: int
) -> bool:
    record = directory.records[peer.public_key]
    disabled = directory.registry.disabled
    return rule.leaves_while_inactive(record, peer.identity, command.identity, disabled, now)


def _ending_key(command: AssignDevice, peer: KnownPeer, directory: PeerDirectory) -> AssignDevice:
    key = new_ended_key()
    sealed = directory.sealed(unknown_preshared_key(), key) if peer.has_preshared_key else b""
    return replace(command, placeholder_key=key, sealed_key=sealed)


def handover_of(
    command: AssignDevice,
    peer: KnownPeer,
    new_name: str,
    directory: PeerDirectory,
    sighted: Container[tuple[str, str]],
    now: int,
) -> Handover:
    """`peer` and `directory` are from before the command. `sighted` has the used peers.

    `new_name` is the name of the person who gets the device, or "" for nobody.
    """
    registry = directory.registry
    place = directory.service, peer.public_key
    own_group = group_sources.own_group(registry.profiles.get(place) or PeerProfile(*place))
    is_leaver = rule.leaves_inactive(peer.identity, command.identity, registry.people, now)
    is_inactive = _is_inactive(command, peer, directory, now)
    is_same_human = command.is_same_human and not is_inactive
    changes_hands = peer.identity not in (None, command.identity) and not is_same_human
    ends_key = command.placeholder_key and (
        is_leaver or is_inactive or not command.only_leavers_key
    )
    moves = peer.identity != command.identity
    is_disabled = moves and peer.public_key in registry.disabled
    former = peer.person_name if changes_hands or is_leaver else None
    if moves and not peer.identity and peer.owner and not may_be_one(peer.owner, new_name):
        former = peer.owner
    has_unknown_recipient = not (
        peer.identity or (peer.owner and is_one_name(peer.owner, new_name))
    )
    has_file = not is_placeholder(peer.public_key)
    return Handover(
        former_person=former,
        is_former_active=former is not None and not is_leaver,
        keeps_key=has_file and not ends_key,
        own_group=None if command.drops_group else own_group or None,
        is_device_inactive=is_inactive or is_disabled,
        may_be_in_use=moves and has_file and (place in sighted or has_unknown_recipient),
    )


def require_decided(
    asked: PersonAssign | Assignment, device: str, handover: Handover, to: Person | None, now: int
) -> None:
    """Raise Conflict if a former user's copy would go on working, and nobody has asked for that."""
    if handover.has_former_user and handover.keeps_key and not asked.keep_key:
        former = handover.former_person or "its former user"
        effect = "go on working"
        if to and rule.standing(to, now) != "active":
            effect = f"work again if {to.name} got access again"
        raise Conflict(
            f"{former} may have a copy of the file of {device}, which would {effect}",
            changed=False,
            hint="add --end-key, and send a new file; or --keep-key, if it stays in the same hands",
        )


def require_no_inherited_gain(
    device: str, handover: Handover, person: Person, regroupings: Regroupings
) -> None:
    """Raise Conflict if `person` would reach a guarded address by the former user's group.

    It is for commands. The portal shows such a gain, and waits for a confirmation.
    """
    group = handover.own_group
    if not (handover.former_person and group) or handover.keeps_key or person.group:
        return
    if any(each.group == group and each.guarded for each in regroupings):
        raise Conflict(
            f"{device} would take its group {group} along from {handover.former_person}, and so "
            "open a guarded address to its next user",
            changed=False,
            hint="add --drop-group; or first give its new person a group, with nefia person set",
        )
