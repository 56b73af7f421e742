"""How entries of feature level 11 keep a device from a default that was not meant for it.

Gina's laptop had the group `contractors` of its own. She got a phone, and nobody gave it a group.
With the default `any`, the phone would have reached all that her laptop must not. So a device that
came into such a state lost the default, and reached nothing.

All this applies only while the state has a `ClaimMapping`, which `end` deletes. From then on a
person's devices have that person's group (`state.tunnels.holders`).
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from nefia.api.hub.access import ANY
from nefia.api.hub.people import LOST
from nefia.state.records import (
    ClaimMapping,
    FlatRule,
    Grant,
    GrantKind,
    Identity,
    PeerProfile,
    TunnelAccess,
)
from nefia.state.tunnels import group_sources
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.rule import terms


def end(tunnels: Tunnels) -> None:
    """Begin feature level 12. No device changes, but invitations that relied on this end."""
    if () not in tunnels.of(ClaimMapping).records:
        return
    for grant in [it for it in tunnels.grants.table.records.values() if _is_unsafe(tunnels, it)]:
        tunnels.grants.remove(grant.hash)
    tunnels.of(ClaimMapping).remove(())


def _is_unsafe(tunnels: Tunnels, grant: Grant) -> bool:
    """Tell whether an invited device would be lost, or would escape the person on its label."""
    if grant.kind is not GrantKind.INVITATION or grant.replaces:
        return False
    if grant.invitee is None and grant.owner not in ("", grant.name):
        return True
    person = tunnels.person(grant.holder)
    if person.group or grant.group or person.claimed_group:
        return False
    whose = grant.service, grant.holder
    return _needs_group(tunnels, *whose) or _had_narrower_group(tunnels, *whose)


@contextmanager
def keeping_from_default(tunnels: Tunnels, *people: Identity | None) -> Iterator[None]:
    """Take the default from each device of these people whose group the block leaves out."""
    before = {place for who in filter(None, people) for place in _overlooked(tunnels, who)}
    yield
    after = {place for who in filter(None, people) for place in _overlooked(tunnels, who)}
    for place in sorted(after - before):
        tunnels.profiles.put(replace(tunnels.profiles.of(*place), has_lost_group=True))


def _overlooked(tunnels: Tunnels, who: Identity) -> Iterator[tuple[str, str]]:
    """Yield the places of a person's devices that get the default, but should have a group."""
    for service in tunnels.access.table.records:
        without_group = [key for key, group in _groups(tunnels, service, who).items() if not group]
        if without_group and _needs_group(tunnels, service, who):
            yield from ((service, key) for key in without_group)


def _needs_group(tunnels: Tunnels, service: str, who: Identity) -> bool:
    """Tell whether the tunnel's default would open too much to a device of this person."""
    mapping = tunnels.of(ClaimMapping).records.get(())
    access = tunnels.access.table.records.get(service)
    if mapping is None or access is None or not access.rules_of(""):
        return False
    if service in mapping.services and not who.is_local:
        return True
    return default_opens_more(access, _groups(tunnels, service, who).values())


def _had_narrower_group(tunnels: Tunnels, service: str, who: Identity) -> bool:
    """Tell whether a person's removed device had a group that opens less than the default.

    It no longer counts while another of their devices has the default.
    """
    access = tunnels.access.table.records.get(service)
    has_level_11 = () in tunnels.of(ClaimMapping).records
    if access is None or not has_level_11 or "" in _groups(tunnels, service, who).values():
        return False
    keys = [
        it.public_key for it in tunnels.owned_by(who) if it.is_removed and it.service == service
    ]
    groups = [group_sources.own_group(tunnels.profiles.of(service, key)) or "" for key in keys]
    return default_opens_more(access, groups)


def as_replacement(tunnels: Tunnels, profile: PeerProfile) -> PeerProfile:
    """Return the profile of a device that is about to come to its person.

    The successor of a guest's removed laptop must not get more than the laptop had.
    """
    who = profile.identity
    if who is None or not _had_narrower_group(tunnels, profile.service, who):
        return profile
    peer = tunnels.table.records[profile.service, profile.public_key]
    if terms(peer, profile, tunnels.people.records, now=0).group:
        return profile
    return replace(profile, has_lost_group=True)


def _groups(tunnels: Tunnels, service: str, who: Identity) -> dict[str, str]:
    """Return the group of each device that a person has in a tunnel, by public key."""
    groups = {}
    for key in tunnels.profiles.made_by(service, who):
        peer = tunnels.table.records.get((service, key))
        if peer and not (peer.is_removed or peer.is_undone):
            profile = tunnels.profiles.of(service, key)
            groups[key] = terms(peer, profile, tunnels.people.records, now=0).group
    return groups


def default_opens_more(access: TunnelAccess, groups: Iterable[str]) -> bool:
    """Tell whether the default has a rule that one of the groups of a person's devices lacks."""
    of_default = _bare(access.rules_of(""))
    for group in set(groups) - {"", LOST}:
        of_group = _bare(access.rules_of(group))
        if FlatRule(ANY) not in of_group and of_default - of_group:
            return True
    return False


def _bare(rules: Iterable[FlatRule]) -> set[FlatRule]:
    return {FlatRule(each.to, each.ports, each.excluded) for each in rules}
