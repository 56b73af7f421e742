"""The one rule for who has access. `docs/guides/people.md` states it in words.

Nothing that is decided about a person is copied to their devices or secrets. Whoever needs to know
asks these functions, so a device that is added, rotated or restored later is bound like the others.
Log entries ask them too, so a change needs a new feature level.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from nefia.api.people import GroupSource, Standing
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
    state = peer.state(now)
    if profile is None or profile.identity is None or peer.is_removed:
        return Terms(state, peer.expires_ms, profile.group if profile else "", "device")
    person = person_of(profile.identity, people)
    if (why := standing(person, now)) != "active":
        state = PeerState.EXPIRED if why == "expired" else PeerState.DISABLED
    expires_ms = earlier(peer.expires_ms, person.expires_ms)
    if person.group:
        return Terms(state, expires_ms, person.group, "person")
    if _follows_claims(peer, profile) and person.claimed_group is not None:
        return Terms(state, expires_ms, person.claimed_group, "provider")
    return Terms(state, expires_ms, profile.group, "device")


def _follows_claims(peer: TunnelPeer, profile: PeerProfile) -> bool:
    """The portal reports the claims, and is not trusted with a peer that routes a network."""
    return not profile.is_group_fixed and all(map(is_host, peer.allowed_ips))


def own_group(old: TunnelPeer, new: TunnelPeer, profile: PeerProfile, people: PersonRecords) -> str:
    """Return a changed device's own group. One that stops following the claims keeps their last."""
    claimed = person_of(profile.identity, people).claimed_group if profile.identity else None
    stops = _follows_claims(old, profile) and not _follows_claims(new, profile)
    return claimed if stops and claimed is not None else profile.group


def device_limit(person: Person, configured: int) -> int:
    return configured if person.device_limit is None else person.device_limit


def earlier(*expiries_ms: int) -> int:
    """Return the first of these expiries, among which 0 means never."""
    return min(filter(None, expiries_ms), default=0)
