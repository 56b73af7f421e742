"""Finds what keeps a device from working, so that no answer calls it ready."""

from nefia.api.hub.grants import Obstacle
from nefia.hub.people.comparison import group_of
from nefia.state.records import Grant, PeerState, Person
from nefia.state.tunnels import rule
from nefia.state.tunnels.peers import Tunnels


def of_device(tunnels: Tunnels, service: str, key: str, now: int) -> Obstacle | None:
    state = PeerState.ACTIVE
    group = ""
    if record := tunnels.table.records.get((service, key)):  # Only the file may have the peer.
        terms = rule.terms(record, tunnels.profiles.of(service, key), tunnels.people.records, now)
        state = terms.state
        group = terms.group
    if state is PeerState.REMOVED:
        return "removed"
    if state is PeerState.DISABLED or key in tunnels.disabled.records:
        return "disabled"
    if state is PeerState.EXPIRED:
        return "expired"
    return _of_group(tunnels, service, group)


def of_invitation(tunnels: Tunnels, link: Grant, now: int) -> Obstacle | None:
    """Return the obstacle that the device would have if this open link were used now."""
    if link.replaces:
        return of_device(tunnels, link.service, link.replaces, now)
    return _of_group(tunnels, link.service, group_of(link, tunnels))


def _of_group(tunnels: Tunnels, service: str, group: str) -> Obstacle | None:
    access = tunnels.access.table.records.get(service)
    return "reaches_nothing" if access and not access.rules_of(group) else None


def earlier_last_day(device: str, asked_ms: int, person: Person) -> tuple[str, ...]:
    """Return the warning if a device was asked to outlast its person. 0 means never to end."""
    if rule.earlier(asked_ms, person.expires_ms) == asked_ms:
        return ()
    whose = person.name or person.subject
    return (f"The last day of {whose} comes first, and also ends the access of {device}.",)
