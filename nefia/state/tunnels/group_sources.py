"""Reads and ends the groups that a person's device has of its own, from before feature level 12.

When such a device loses its group, the profile records just that fact, which keeps it from the
tunnel's default (`rule.terms`).

Below feature level 6, commands copied the group in force into the profile. Those copies stay until
the device's group, person or routing changes.
"""

from msgspec.structs import replace

from nefia.state.records import PeerProfile, TunnelPeer
from nefia.state.tunnels import rule


def has_copy(profile: PeerProfile) -> bool:
    """Tell whether a person's device stores a group that no administrator gave it."""
    return bool(profile.identity and profile.group and not profile.is_group_fixed)


def is_pinned(profile: PeerProfile) -> bool:
    """Tell whether a device is fixed to having no group, so that claims give it none.

    An older version stored that when an administrator deleted the device's group.
    """
    return profile.is_group_fixed and not profile.group


def own_group(profile: PeerProfile) -> str | None:
    """Return the group that an administrator gave a device, or None. It is empty if pinned."""
    if profile.identity and not profile.is_group_fixed:
        return None
    if is_pinned(profile):
        return ""
    return profile.group or None


def without_copy(peer: TunnelPeer, profile: PeerProfile, people: rule.PersonRecords) -> PeerProfile:
    """Drop a copied group. Unless the claims have replaced it, the device loses a source."""
    if profile.identity is None or not has_copy(profile):
        return profile
    is_replaced = rule.claimed_group(peer, rule.person_of(profile.identity, people)) is not None
    return replace(profile, group="", has_lost_group=profile.has_lost_group or not is_replaced)


def without_own_group(profile: PeerProfile) -> PeerProfile:
    """Return the profile of a device that reaches nothing, unless its person gives it a group."""
    return replace(profile, group="", is_group_fixed=False, has_lost_group=True)


def rerouted(
    old: TunnelPeer, new: TunnelPeer, profile: PeerProfile, people: rule.PersonRecords
) -> PeerProfile:
    """Return the profile of a device whose networks change from those of `old` to `new`."""
    if profile.identity is None or rule.is_routed(old) or not rule.is_routed(new):
        return profile
    had_source = bool(rule.person_of(profile.identity, people).claimed_group)
    profile = without_copy(old, profile, people)
    return replace(profile, has_lost_group=profile.has_lost_group or had_source)


# As log entries below feature level 6 apply.


def rerouted_with_copy(
    old: TunnelPeer, new: TunnelPeer, profile: PeerProfile, people: rule.PersonRecords
) -> PeerProfile:
    if profile.identity is None or profile.is_group_fixed or not rule.is_routed(new):
        return profile
    claimed = rule.claimed_group(old, rule.person_of(profile.identity, people))
    return profile if claimed is None else replace(profile, group=claimed)
