"""Decides by the provider's claims whether a person is admitted, and in which group.

A device without a group gets the tunnel's default, which may be `any`. So losing a claim must
never leave a device without one.
"""

from collections.abc import Collection, Iterable, Iterator

from nefia.api.remarks.access import PeopleUngrouped
from nefia.base.text import listed
from nefia.config import ServiceConfig
from nefia.config.schema.portal import EVERYBODY, UNMATCHED, OpenIdConfig, PortalConfig
from nefia.config.tunnel.peer_names import as_stored
from nefia.state.records import PeerProfile, Person, TunnelAccess


def named(
    claims: Collection[str], admin_claims: Collection[str], openid: OpenIdConfig
) -> tuple[str, ...]:
    """Return the person's claim values that `staff`, `groups` or `admins` names.

    `admin_claims` are the values of `admins_claim`. If that is set, only they count for `admins`.
    The result can mix both claims, because the configuration may use a value for only one of them.
    """
    in_staff = set(claims) & set(openid.staff)
    in_groups = set(claims) & {value for value, _ in openid.groups}
    for_admins = admin_claims if openid.admins_claim else claims
    in_admins = set(for_admins) & set(openid.admins)
    return tuple(sorted(in_staff | in_groups | in_admins))


def administer(claims: Collection[str], openid: OpenIdConfig) -> bool:
    """Tell whether these claim values make a person an administrator."""
    return any(value in openid.admins for value in claims)


def admit(claims: Collection[str], openid: OpenIdConfig) -> bool:
    """Tell whether these claim values let a person sign in."""
    if administer(claims, openid) or EVERYBODY in openid.staff:
        return True
    return any(value in openid.staff for value in claims)


def group_of(
    claims: Collection[str], openid: OpenIdConfig, person: Person, devices: Iterable[PeerProfile]
) -> str:
    """Return the group for a person who has these claim values and devices, or "" for none."""
    matches = (group for value, group in openid.groups if value in claims)
    if group := next(matches, openid.fallback_group):
        return as_stored(group)
    if openid.groups and not _was_left_ungrouped(person, devices):
        return UNMATCHED
    return ""


def _was_left_ungrouped(person: Person, devices: Iterable[PeerProfile]) -> bool:
    """Tell whether an older version gave this person's devices no group, although they match none.

    No upgrade locks such a person out. Status names them instead.
    """
    following = [each for each in devices if not each.is_group_fixed]
    if not following or any(each.has_lost_group for each in following):
        return False
    has_record = bool(person.name)
    if has_record:
        return person.claimed_group == "" and not person.is_unmapped
    return not any(each.group for each in following)  # Only the devices of 0.3.0 know.


def ungrouped(devices: Iterable[PeerProfile | None]) -> tuple[str, ...]:
    """Name the staff who own these devices without a group, unless an administrator chose that."""
    owners = {
        each.identity.id: each.owner
        for each in devices
        if each and each.identity and not (each.identity.is_local or each.is_group_fixed)
    }
    return tuple(sorted(f"{owner} ({person})".lstrip() for person, owner in owners.items()))


def warnings(
    people: tuple[str, ...], access: TunnelAccess, services: Iterable[ServiceConfig]
) -> Iterator[PeopleUngrouped]:
    """Warn if the default opens anything to these people, although `groups` is meant to decide."""
    portals = (each for each in services if isinstance(each, PortalConfig))
    if people and access.rules_of("") and any(p.openid and p.openid.groups for p in portals):
        yield PeopleUngrouped(access.service, listed(people), len(people))
