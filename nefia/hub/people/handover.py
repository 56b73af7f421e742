"""Builds the command that gives a device to a person or to nobody, and says what the device keeps.

A leaver's laptop goes to an intern. Unless the command ends them, it keeps the group that an
administrator gave it, and the key of which the leaver may have a copy.
"""

from __future__ import annotations

from msgspec.structs import replace

from nefia.api.hub.tunnels import Handover
from nefia.base.errors import NewerFormat
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.lost_keys import is_placeholder, new_ended_key, unknown_preshared_key
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.state.commands import AssignDevice
from nefia.state.records import PeerProfile
from nefia.state.tunnels import group_sources, rule


def ending_key(command: AssignDevice, peer: KnownPeer, directory: PeerDirectory) -> AssignDevice:
    """Return the command so that it also revokes the peer's key. Call it in a thread."""
    key = new_ended_key()
    sealed = directory.sealed(unknown_preshared_key(), key) if peer.has_preshared_key else b""
    return replace(command, placeholder_key=key, sealed_key=sealed)


def require_known_to_all(command: AssignDevice, level: int) -> None:
    if (command.drops_group or command.placeholder_key) and level < command.needed_level:
        raise NewerFormat(
            "a member runs nefia 0.8 or older, which cannot drop a device's group or end its key "
            "when it changes hands",
            changed=False,
            hint="upgrade all members; until then, remove the device, and add or invite a new one",
        )


def handover_of(
    command: AssignDevice, peer: KnownPeer, directory: PeerDirectory, now: int
) -> Handover:
    """`peer` and `directory` are from before the command."""
    registry = directory.registry
    place = directory.service, peer.public_key
    own_group = group_sources.own_group(registry.profiles.get(place) or PeerProfile(*place))
    former = None
    if peer.identity and peer.identity != command.identity and not command.is_same_human:
        former = rule.person_of(peer.identity, registry.people)
    return Handover(
        former_person=peer.person_name if former else None,
        is_former_active=former is not None and rule.standing(former, now) == "active",
        keeps_key=not (command.placeholder_key or is_placeholder(peer.public_key)),
        own_group=None if command.drops_group else own_group or None,
    )
