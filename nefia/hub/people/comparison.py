"""Compares what a person's new device gets with what their other devices have.

A contractor's laptop expires in a month. That was set on the laptop, not on the person, so her
phone would have no end. An invitation for it is therefore refused unless it says when the phone
ends. An assigned phone needs an expiry first, and she cannot add one herself.
"""

from collections.abc import Iterator

from attrs import frozen

from nefia.api.hub.access import ANY, Rule, described
from nefia.base.errors import Conflict
from nefia.base.text import listed
from nefia.hub.people.listing import Roster
from nefia.state.records import Grant, PeerProfile, Person, TunnelAccess, TunnelPeer
from nefia.state.tunnels import rule
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People


@frozen
class _Device:
    name: str
    group: str
    has_own_expiry: bool
    """The expiry was set for this device, and does not come from its person."""


def group_of(invitation: Grant, tunnels: Tunnels) -> str:
    """Return the group that an invited device would have now."""
    return rule.invited_group(invitation, tunnels.person(invitation.holder))


def require_stated_terms(invitation: Grant, person: Person, tunnels: Tunnels, now: int) -> None:
    """Raise Conflict if the new device would outlast all the others by mere omission.

    `person` is as the request leaves them.
    """
    others = _others(invitation, tunnels, now)
    if not others:
        return
    whose = f"the other devices of {person.name or person.subject} ({_names(others)})"
    has_end = invitation.lifetime_ms or invitation.never_expires or person.expires_ms
    if not has_end and all(each.has_own_expiry for each in others):
        raise Conflict(
            f"{whose} have an expiry, which would not bind {invitation.name}",
            hint="say when it ends, such as with --expires 30d or --expires never",
            reason="needs_expiry",
        )


def require_expiry(device: TunnelPeer, person: Person, roster: Roster) -> None:
    """Raise Conflict if an assigned device would be the only one of its person that never ends.

    Call it in a thread.
    """
    if device.expires_ms or rule.standing(person, roster.now) != "active":
        return
    if others := all_expiring(device.service, person, roster):
        raise Conflict(
            f"the other devices of {person.name} ({listed(others)}) have an expiry, which would "
            f"not bind {device.name}",
            changed=False,
            hint="first give it one, as with nefia tunnel set DEVICE --expires 30d, or give the "
            "person one",
            reason="needs_expiry",
        )


def all_expiring(service: str, person: Person, roster: Roster) -> list[str]:
    """Return the person's devices, if the person has no last day but each of these has one."""
    owned = roster.index.by_person.get(person.identity, ())
    devices = [(peer, profile) for peer, profile in owned if peer.service == service]
    if person.expires_ms or not all(_has_own_expiry(*each) for each in devices):
        return []
    return sorted(peer.name for peer, _ in devices)


def is_restricted(device: TunnelPeer, tunnels: Tunnels) -> bool:
    """Tell whether an administrator has set a limit that the person's next device would lack."""
    profile = tunnels.profiles.of(device.service, device.public_key)
    if profile.identity is None or rule.is_routed(device):
        return False
    person = tunnels.person(profile.identity)
    if _has_own_expiry(device, profile) and not 0 < person.expires_ms <= device.expires_ms:
        return True
    access = tunnels.access.table.records.get(device.service)
    if access is None or person.group or not (profile.is_group_fixed and profile.group):
        return False
    return not covers(access, profile.group, person.claimed_group or "")


def _has_own_expiry(peer: TunnelPeer, profile: PeerProfile) -> bool:
    return profile.is_expiry_fixed and bool(peer.expires_ms)


def excesses(invitation: Grant, tunnels: Tunnels, now: int) -> Iterator[str]:
    """Yield a sentence for each way in which the new device gets more than all the others."""
    new = _invited(invitation, tunnels)
    others = _others(invitation, tunnels, now)
    if not others:
        return
    names = _names(others)
    access = tunnels.access.table.records.get(invitation.service)
    if access and not any(covers(access, each.group, new.group) for each in others):
        reach = described(access.may_reach(new.group))
        yield f"{new.name} may reach more than the person's other devices ({names}): {reach}."


def _names(devices: list[_Device]) -> str:
    return listed(sorted(each.name for each in devices))


def _others(invitation: Grant, tunnels: Tunnels, now: int) -> list[_Device]:
    """Return the person's devices in this tunnel, and those to which they are invited."""

    def device(peer: TunnelPeer) -> _Device:
        profile = tunnels.profiles.of(peer.service, peer.public_key)
        group = rule.terms(peer, profile, tunnels.people.records, now).group
        return _Device(peer.name, group, _has_own_expiry(peer, profile))

    who = invitation.holder
    people = People(tunnels)
    peers = [it for it in people.devices(who) if it.service == invitation.service]
    opened = people.invitations(who, now)
    invited = [_invited(each, tunnels) for each in opened if each.name != invitation.name]
    return [*map(device, peers), *invited]


def _invited(invitation: Grant, tunnels: Tunnels) -> _Device:
    return _Device(invitation.name, group_of(invitation, tunnels), bool(invitation.lifetime_ms))


def covers(access: TunnelAccess, group: str, other: str) -> bool:
    """Tell whether `group` has each rule of `other`. Networks are not compared with each other."""
    rules = {*access.shown_for(group)}
    return Rule(ANY) in rules or rules >= {*access.shown_for(other)}
