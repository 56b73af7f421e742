"""Keeps a name from seeming to do what only an assignment does. There are two rules.
Both are about owner labels and the names of people. A device's own name means nothing.

*A new name hands nothing on.* Whoever replaces Bob by Carl on a loaner has given it to Carl, but
Bob's copy of its file still works. So the request is refused, unless it says to keep the key.

*A label binds nothing.* Whoever writes Gina's name on a device expects it to end with her, and to
have her group. So a change of the device that would escape her limits is refused. A change that
limits Gina is made, and its answer lists the devices that it leaves open. Only an invitation is
refused for them.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator

from nefia.base.errors import Conflict
from nefia.base.text import listed
from nefia.hub.peers.known_peer import KnownPeer, person_name
from nefia.hub.peers.lost_keys import is_placeholder
from nefia.hub.people import comparison
from nefia.hub.people.listing import Roster
from nefia.hub.people.namesakes import described, may_abridge, may_be_one
from nefia.state.records import Grant, Identity, PeerProfile, PeerState, Person
from nefia.state.tunnels import rule
from nefia.state.tunnels.peers import Tunnels


def require_same_hands(former: str, new: str, device: str) -> None:
    """Raise Conflict if the name `new` stands for somebody else than `former`, or for nobody."""
    if not may_be_one(former, new):
        raise Conflict(
            f"{former} may have a copy of the file of {device}, which a new name does not end",
            changed=False,
            hint="hand it on with nefia person assign WHO DEVICE --end-key; or, if nobody but its "
            "present user has its key, repeat this with --keep-key",
            reason="other_hands",
        )


def require_same_owner(peer: KnownPeer, label: str) -> None:
    """Refuse to give a device another owner label, or none if `label` is empty."""
    if peer.identity and (not label or may_be_one(label, peer.person_name)):
        return  # The device goes on ending with its person, and the label says nothing else.
    if former := peer.owner or peer.person_name:
        require_same_hands(former, label, peer.name)


def people_named(label: str, roster: Roster) -> list[Person]:
    """Return whom an owner label may stand for. Call it in a thread."""
    exact = [each for each in roster.everybody if label.casefold() in _names_of(each)]
    return exact or [each for each in roster.everybody if _may_name(label, _names_of(each))]


def require_no_escape(
    peer: KnownPeer, service: str, person: Person, tunnels: Tunnels, roster: Roster
) -> None:
    """Raise Conflict if a device of nobody would escape the limits of the person on its label."""
    now = roster.now
    whose = service, person.identity
    # A contractor's group or expiry may be set only on his laptop. It binds his next device too.
    needs_group = tunnels.needs_group(*whose) or tunnels.had_narrower_group(*whose)
    lacks_group = needs_group and not peer.group
    lacks_expiry = not peer.expires_ms and comparison.all_expiring(service, person, roster)
    if _escapes(peer.group, peer.expires_ms, person, now) or lacks_group or lacks_expiry:
        raise Conflict(
            f"an owner is only a label, so the group, last day and suspension of "
            f"{described(person, now)} would not bind {peer.name}",
            changed=False,
            hint="give the device to its person with nefia person assign; for a new device, "
            "first add it without an owner",
            reason="only_a_label",
        )


def escaped_by(invitation: Grant, group: str, roster: Roster) -> list[Person]:
    """Return the people on the label of a new guest's device whom it escapes. Use a thread."""
    expires_ms = invitation.lifetime_ms and roster.now + invitation.lifetime_ms
    named = people_named(invitation.owner, roster) if invitation.owner else []
    others = (each for each in named if each.identity != invitation.holder)
    return [each for each in others if _escapes(group, expires_ms, each, roster.now)]


def left_open(people: Iterable[Person], roster: Roster, disabled: Container[str]) -> list[str]:
    """Return the devices that bear a person's name, but escape their limits. Use a thread."""
    return sorted({name for _, name in _escaping(people, roster, disabled)})


def refusals_to_invite(
    people: Iterable[Person], roster: Roster, disabled: Container[str]
) -> dict[Identity, Conflict]:
    """Return a refusal for each person whose limits a device would escape. Call it in a thread.

    An invitation's page shows a link, beside which nobody would notice those devices.
    """
    devices: defaultdict[Person, list[str]] = defaultdict(list)
    for person, name in _escaping(people, roster, disabled):
        devices[person].append(name)
    return {
        person.identity: Conflict(
            f"these devices may be {person.name}'s, and would escape that group or last day: "
            f"{listed(sorted(names))}",
            changed=False,
            hint="first remove each, or give it to its real user with Assign devices, under "
            "People, which also adds a new person",
            reason="bears_name",
        )
        for person, names in devices.items()
    }


def _escaping(
    people: Iterable[Person], roster: Roster, disabled: Container[str]
) -> Iterator[tuple[Person, str]]:
    limited = [each for each in people if _escapes("", 0, each, roster.now)]
    if not limited:
        return
    for person, name, terms in _working_under_names_of(limited, roster, disabled):
        if _escapes(terms.group, terms.expires_ms, person, roster.now):
            yield person, name


def require_none_left(person: Person, roster: Roster, disabled: Container[str]) -> None:
    """Refuse to delete a person while a device with their label works. Call it in a thread.

    Afterwards, no page or command would show that the device may be a leaver's.
    """
    if names := sorted(name for _, name, _ in _working_under_names_of([person], roster, disabled)):
        raise Conflict(
            f"these devices may be {person.name}'s, and would go on working: {listed(names)}",
            changed=False,
            hint="first remove each, or give it to its real user",
            reason="bears_name",
        )


def _escapes(group: str, expires_ms: int, person: Person, now: int) -> bool:
    """Tell whether a device with this group and expiry gets what the person's own would not."""
    if rule.standing(person, now) != "active":
        return True
    if person.expires_ms and not 0 < expires_ms <= person.expires_ms:
        return True
    return person.group not in ("", group)


def _working_under_names_of(
    people: Iterable[Person], roster: Roster, disabled: Container[str]
) -> Iterator[tuple[Person, str, rule.Terms]]:
    """Yield the working devices that are not a person's, but whose owner label suggests so."""
    names_by_person = {each: _names_of(each) for each in people}
    known_names = {name for each in roster.everybody for name in _names_of(each)}
    for place, peer in roster.index.peers.items():
        profile = roster.profiles.get(place) or PeerProfile(*place)
        terms = rule.terms(peer, profile, roster.records, roster.now)
        is_barred = peer.public_key in disabled or is_placeholder(peer.public_key)
        if terms.state is not PeerState.ACTIVE or is_barred or not profile.owner:
            continue
        holder = person_name(profile, roster.records)
        owner = profile.owner.casefold()
        is_certain = owner in known_names or (holder and may_be_one(owner, holder))
        for person, names in names_by_person.items():
            bears_name = owner in names if is_certain else _may_name(owner, names)
            is_theirs = profile.identity == person.identity or holder.casefold() in names
            if bears_name and not is_theirs:
                yield person, peer.name, terms


def _may_name(label: str, names: Iterable[str]) -> bool:
    return any(may_be_one(label, name) or may_abridge(label, name) for name in names)


def _names_of(person: Person) -> set[str]:
    subject = person.subject if person.identity.is_local else ""
    return {each.casefold() for each in (person.name, subject, *person.former_names) if each}
