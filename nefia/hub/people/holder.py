"""Finds the person whom a new device is for, and checks what only the leader can know.

`state.tunnels.holders` has the rules that follow from the replicated state.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from nefia.api.hub.grants import TunnelInvite
from nefia.api.hub.tunnels import TunnelAdd
from nefia.base.errors import Conflict
from nefia.base.text import listed
from nefia.config import ServiceConfig
from nefia.config.schema.portal import PortalConfig
from nefia.config.tunnel.peer_names import composed
from nefia.hub.peers import claims
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.people import comparison, namesakes
from nefia.hub.people.listing import Roster
from nefia.state.commands import AddDeviceOfPerson, AddTunnelPeerV4
from nefia.state.records import Person
from nefia.state.tunnels import rule, validation


def holder_of(asked: TunnelAdd | TunnelInvite, roster: Roster) -> Person:
    """Return the request's `person`, or the person that its `owner` is or makes. Use a thread."""
    if asked.person:
        return roster.find(asked.person)
    return for_owner(asked.owner, roster, is_namesake=asked.is_namesake)


def for_owner(owner: str, roster: Roster, *, is_namesake: bool) -> Person:
    """Return the person with this id, or else the guest with exactly this subject, who may be new.

    Staff choose their own names, so only an id stands for one of them. Use a thread.
    """
    if roster.index.by_id.get(owner):
        return roster.find(owner)
    subject = composed(owner)
    validation.check_person(subject)
    guest = roster.guest_for(subject)
    if roster.with_identity(guest.identity):
        roster.find(subject)  # It refuses a name that somebody else has too.
        return guest
    same, alike = roster.known_people(but=()).match(subject)
    if same:
        hint = f"for a device of theirs, give --person {same.id} instead of --owner"
        raise namesakes.is_known(subject, same, roster.now, hint)
    if alike and not is_namesake:
        likeliest = alike[0]
        step = f"give their id as the person, as in --person {likeliest.id}, and no --owner"
        if rule.standing(likeliest, roster.now) != "active":
            step = f"they are kept out, as nefia person show {likeliest.id} says"
        hint = f"if so, {step}; if it is somebody else, add --namesake"
        raise namesakes.is_in_doubt(subject, alike, roster.now, hint)
    return guest


def require_group(person: Person, services: Iterable[ServiceConfig]) -> None:
    """Refuse a device for somebody whose group the provider's claims have yet to decide."""
    has_group = person.group or person.claimed_group
    if claims.decide_groups(services) and not (has_group or person.identity.is_local):
        raise Conflict(
            f"{person.name} has no group yet, and the provider's claims are to decide it",
            changed=False,
            hint=f"have them sign in once, or run nefia person set {person.id} --group NAME",
            reason="needs_group",
        )


def as_update(asked: TunnelAdd, peer: KnownPeer, roster: Roster) -> TunnelAdd:
    """Return the request for a key that the tunnel has already. Use a thread.

    A script runs again, or an answer was lost. No device changes hands by that. Raises Conflict.
    """
    if not asked.person and asked.owner == peer.owner:  # An older release has stored the label.
        return asked
    person = holder_of(asked, roster)
    if peer.identity != person.identity:
        raise Conflict(
            f"{peer.name} exists, and belongs to {peer.person_name or 'nobody'}",
            changed=False,
            hint=f"to hand it on, run nefia person assign WHO {peer.name}",
            reason="other_hands",
        )
    # The first attempt has left the group out of its fingerprint, so a retry must do so too.
    is_persons_group = asked.group == (person.group or person.claimed_group)
    return replace(asked, owner="", person="", group="" if is_persons_group else asked.group)


def addition_for(
    person: Person, addition: AddTunnelPeerV4, roster: Roster, services: Sequence[ServiceConfig]
) -> AddDeviceOfPerson:
    """Return the command that adds the device. Raises Conflict. Use a thread."""
    require_group(person, services)
    portal = next((each for each in services if isinstance(each, PortalConfig)), None)
    if portal and portal.openid and not person.identity.is_local:
        is_renewed = portal.tunnel in ("", addition.service)
        if is_renewed and person.issuer == portal.openid.issuer:
            lifetime_ms = round(portal.openid.lifetime * 1000)
            lifetime_ms = rule.earlier(lifetime_ms, addition.default_lifetime_ms)
            addition = replace(addition, default_lifetime_ms=lifetime_ms)
    _require_stated_expiry(person, addition, roster)
    return AddDeviceOfPerson(replace(addition, owner=""), person.identity, person.name)


def _require_stated_expiry(person: Person, addition: AddTunnelPeerV4, roster: Roster) -> None:
    """A contractor's month may be set only on her laptop. Her phone must not outlast it unasked."""
    if addition.lifetime_ms or "expires" in addition.unset:
        return
    if others := comparison.all_expiring(addition.service, person, roster):
        raise Conflict(
            f"the other devices of {person.name} ({listed(others)}) have an expiry, which would "
            f"not bind {addition.name}",
            changed=False,
            hint="say when it ends, such as with --expires 30d or --expires never",
            reason="needs_expiry",
        )
