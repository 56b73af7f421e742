"""Decides by the provider's claims whether a person is admitted, and in which group.

A device without a group gets the tunnel's default, which may be `any`. So losing a claim must
never leave a device without one.
"""

from collections.abc import Collection, Iterable

from nefia.config import ServiceConfig
from nefia.config.schema.portal import EVERYBODY, UNMATCHED, OpenIdConfig, PortalConfig
from nefia.config.tunnel.peer_names import as_stored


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


def group_of(claims: Collection[str], openid: OpenIdConfig) -> str:
    """Return the group for a person who has these claim values, or "" for none."""
    matches = (group for value, group in openid.groups if value in claims)
    if group := next(matches, openid.fallback_group):
        return as_stored(group)
    return UNMATCHED if openid.groups else ""


def decide_groups(services: Iterable[ServiceConfig]) -> bool:
    """Tell whether the portal among these services gives groups by the claims."""
    portals = (each for each in services if isinstance(each, PortalConfig))
    return any(each.openid and each.openid.groups for each in portals)
