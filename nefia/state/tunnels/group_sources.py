"""What becomes of a device's group when the device changes hands or gets a routed network.

A profile stores only the group that an administrator gave the device. The group of its person or of
the claims is never copied. When the device loses such a source, the profile records just that fact,
which keeps it from the tunnel's default (`rule.terms`).

Below feature level 6, commands copied the group in force into the profile. Those copies stay until
the device's group, person or routing changes.
"""

from msgspec.structs import replace

from nefia.state.records import Identity, PeerProfile, TunnelPeer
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


def handed_over(
    peer: TunnelPeer, profile: PeerProfile, to: Identity | None, people: rule.PersonRecords
) -> PeerProfile:
    """Return the profile of a device that goes to another person, or to nobody."""
    profile = without_copy(peer, profile, people)
    former = rule.person_of(profile.identity, people) if profile.identity else None
    had_source = bool(former and (former.group or rule.claimed_group(peer, former)))
    # An expiry that a sign-in gave stays renewable, now by the new person's sign-ins.
    has_own_expiry = profile.is_expiry_fixed if former else bool(peer.expires_ms)
    return replace(
        profile,
        identity=to,
        is_group_fixed=bool(to and profile.group),
        is_expiry_fixed=bool(to and has_own_expiry),
        has_lost_group=profile.has_lost_group or had_source,
    )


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


def handed_over_with_copy(
    peer: TunnelPeer, profile: PeerProfile, to: Identity | None, people: rule.PersonRecords
) -> PeerProfile:
    terms = rule.terms(peer, replace(profile, has_lost_group=False), people, now=0)
    return replace(
        profile,
        identity=to,
        group=terms.group,
        is_group_fixed=bool(to and terms.group and terms.group_from == "device"),
        is_expiry_fixed=bool(to and peer.expires_ms),
    )


def rerouted_with_copy(
    old: TunnelPeer, new: TunnelPeer, profile: PeerProfile, people: rule.PersonRecords
) -> PeerProfile:
    if profile.identity is None or profile.is_group_fixed or not rule.is_routed(new):
        return profile
    claimed = rule.claimed_group(old, rule.person_of(profile.identity, people))
    return profile if claimed is None else replace(profile, group=claimed)
