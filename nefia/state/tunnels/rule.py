"""The one rule for who has access. `docs/guides/people.md` states it in words.

Nothing that is decided about a person is copied to their devices or secrets. Whoever needs to know
asks these functions, so a device that is added or rotated later is bound like the others.
Log entries ask them too, so a change needs a new feature level.
"""

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from nefia.api.hub.people import LOST, GroupSource, Standing
from nefia.state.records import Grant, Identity, PeerProfile, PeerState, Person, TunnelPeer
from nefia.state.tunnels.validation import is_host

PersonRecords: TypeAlias = Mapping[tuple[str, str], Person]
"""The people about whom something was decided, by issuer and subject."""


class Terms(NamedTuple):
    """What is in force for a device. A `DisabledKey` keeps it out besides."""

    state: PeerState
    expires_ms: int
    group: str
    group_from: GroupSource


def person_of(identity: Identity, people: PersonRecords) -> Person:
    """Somebody without a record, as all are below feature level 5, is not restricted."""
    key = identity.issuer, identity.subject
    return people.get(key) or Person(*key)


def standing(person: Person, now: int) -> Standing:
    """Return `active`, or why the person has no access. An administrator's reasons come first."""
    if person.is_suspended:
        return "suspended"
    if 0 < person.expires_ms <= now:
        return "expired"
    return "refused" if person.is_refused else "active"


def counts(grant: Grant, people: PersonRecords, now: int) -> bool:
    """A sign-in or link needs an active holder, and an invitation an active sponsor too."""
    return all(standing(person_of(each, people), now) == "active" for each in grant.people)


def terms(peer: TunnelPeer, profile: PeerProfile | None, people: PersonRecords, now: int) -> Terms:
    """Combine what is decided about a device with what is decided about its person.

    The device works only while both are active. Its group is the first of these:

    1. the group that an administrator gave the person;
    2. the device's own, which a person's device can have only from before feature level 12;
    3. the group for the person's claims at the provider;
    4. the group that the device's profile stores.

    A device that has lost the source of its group gets `LOST` instead of no group, because the
    tunnel's default for devices without a group may allow more.
    """
    state = peer.state(now)
    if profile is None or peer.is_removed:
        return Terms(state, peer.expires_ms, profile.group if profile else "", "device")
    if profile.identity is None:
        return Terms(state, peer.expires_ms, _stored_group(profile), "device")
    person = person_of(profile.identity, people)
    if (why := standing(person, now)) != "active":
        state = PeerState.EXPIRED if why == "expired" else PeerState.DISABLED
    expires_ms = earlier(peer.expires_ms, person.expires_ms)
    if person.group:
        return Terms(state, expires_ms, person.group, "person")
    claimed = None if profile.is_group_fixed else claimed_group(peer, person)
    if claimed is None:
        return Terms(state, expires_ms, _stored_group(profile), "device")
    if not claimed and profile.has_lost_group:
        return Terms(state, expires_ms, LOST, "device")
    return Terms(state, expires_ms, claimed, "provider")


def invited_group(invitation: Grant, person: Person) -> str:
    """Return the group that `terms` would give the invited device of this person."""
    return person.group or invitation.group or person.claimed_group or ""


def _stored_group(profile: PeerProfile) -> str:
    return profile.group or (LOST if profile.has_lost_group else "")


def is_routed(peer: TunnelPeer) -> bool:
    """Tell whether a peer has a whole network behind it, as the router of a branch office does."""
    return not all(map(is_host, peer.allowed_ips))


def claimed_group(peer: TunnelPeer, person: Person) -> str | None:
    """Return the group that the claims offer to a device, or None if they say nothing about it.

    The portal reports the claims, and is not trusted with a peer that routes a network.
    """
    return None if is_routed(peer) else person.claimed_group


def device_limit(person: Person, configured: int) -> int:
    return configured if person.device_limit is None else person.device_limit


def earlier(*expiries_ms: int) -> int:
    """Return the first of these expiries, among which 0 means never."""
    return min(filter(None, expiries_ms), default=0)
