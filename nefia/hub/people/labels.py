"""Refuses an owner label that promises what only an assignment does.

A label gives a device to nobody, and changing it ends no key. But whoever writes a guest's name
there expects the device to end with that guest, and whoever replaces the name has handed it on.
"""

from __future__ import annotations

from collections.abc import Iterable

from nefia.api.hub.tunnels import TunnelAdd
from nefia.base.errors import Conflict
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.people.namesakes import KnownPeople, described, may_be_one
from nefia.state.records import PeerState, Person
from nefia.state.tunnels import rule


def require_same_hands(peer: KnownPeer, label: str) -> None:
    """Refuse to name another owner for a device whose key has connected. Raises Conflict."""
    if peer.identity and (peer.state is PeerState.ACTIVE or may_be_one(label, peer.person_name)):
        return  # It goes on ending with its person, and no renewal for another one is to come.
    former = peer.owner or peer.person_name
    if former and not may_be_one(label, former):
        raise Conflict(
            f"{former} may have a copy of the file of {peer.name}, which a new owner does not end",
            changed=False,
            hint="first give it a new key, as with nefia tunnel rotate; or, if it stays in the "
            f"same hands, first {'clear its owner' if peer.owner else 'rename its person'}",
            reason="only_a_label",
        )


def require_no_escape(asked: TunnelAdd, people: Iterable[Person], now: int) -> None:
    """Refuse a device of nobody that bears a person's name, but would escape their limits.

    Call it in a thread. Raises Conflict.
    """
    limited = (each for each in people if _would_escape(asked, each, now))
    same, alike = KnownPeople(limited, now).match(asked.owner)
    if person := same or next(iter(alike), None):
        raise Conflict(
            f"an owner is only a label, so the group, last day and suspension of "
            f"{described(person, now)} would not bind {asked.name}",
            changed=False,
            hint="leave the owner out, and give the device to its person with nefia person assign",
            reason="only_a_label",
        )


def _would_escape(asked: TunnelAdd, person: Person, now: int) -> bool:
    if person.is_forgotten or person.has_moved:
        return False
    if rule.standing(person, now) != "active":
        return True
    lacks_last_day = person.expires_ms and not asked.expires
    lacks_group = person.group and not asked.group
    return bool(lacks_last_day or lacks_group)
