"""Decides the group of the devices that people add for themselves in the portal.

A device without a group gets the tunnel's default, which may be `any`. So losing a claim must
never leave a device without one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from nefia.api.services import PeopleUngrouped
from nefia.base.text import listed
from nefia.config import ServiceConfig
from nefia.config.schema.portal import UNMATCHED, OpenIdConfig, PortalConfig
from nefia.config.tunnel.peer_names import as_stored
from nefia.state.records import PeerProfile, TunnelAccess, TunnelPeer


def group_of(claims: Collection[str], openid: OpenIdConfig, devices: Iterable[PeerProfile]) -> str:
    """Return the group for a person who has these claim values and devices, or "" for none."""
    matches = (group for value, group in openid.groups if value in claims)
    if group := next(matches, openid.fallback_group):
        return as_stored(group)
    # Neither an upgrade nor the first entry of `groups` locks out a person who has had no group.
    is_ungrouped = {each.group for each in devices if not each.is_group_fixed} == {""}
    return UNMATCHED if openid.groups and not is_ungrouped else ""


def ungrouped(
    peers: Iterable[TunnelPeer], profiles: Mapping[tuple[str, str], PeerProfile]
) -> tuple[str, ...]:
    """Name the people who have a device whose lack of a group no administrator has chosen."""
    devices = (profiles.get((it.service, it.public_key)) for it in peers if not it.is_removed)
    owners = {
        each.identity.id: each.owner
        for each in devices
        if each and each.identity and not (each.group or each.is_group_fixed)
    }
    return tuple(sorted(f"{owner} ({person})".lstrip() for person, owner in owners.items()))


def warnings(
    people: tuple[str, ...], access: TunnelAccess, services: Iterable[ServiceConfig]
) -> Iterator[PeopleUngrouped]:
    """Warn if the default opens anything to these people, although `groups` is meant to decide."""
    portals = (each for each in services if isinstance(each, PortalConfig))
    if people and access.rules_of("") and any(p.openid and p.openid.groups for p in portals):
        yield PeopleUngrouped(access.service, listed(people), len(people))
