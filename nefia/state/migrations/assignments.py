"""How a device changed hands below feature level 12. Logs of that time still apply this way.

The device could take its key and a group of its own along.
"""

from collections.abc import Container

from msgspec.structs import replace

from nefia.state.commands import AssignDevice
from nefia.state.migrations.lost_defaults import as_replacement, keeping_from_default
from nefia.state.records import (
    Denial,
    Grant,
    GrantKind,
    Identity,
    Outcome,
    PeerProfile,
    PeerState,
    Refusal,
    TimeOutcome,
    TunnelPeer,
)
from nefia.state.tunnels import rule
from nefia.state.tunnels.group_sources import without_copy, without_own_group
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People


def assign(tunnels: Tunnels, command: AssignDevice, now: int) -> Outcome:
    """Give a device to a person, or to nobody.

    The device keeps its own expiry, and its own group and its key unless the command ends them.
    Without a group or an expiry of its own, it follows the new person's.
    """
    identity = command.identity
    by = tunnels.grants.get(command.by, now, GrantKind.SIGN_IN)
    if command.by and by is None:
        return Denial("signed_out")
    peer = tunnels.table.records.get((command.service, command.public_key))
    if peer is None or peer.is_removed or peer.is_undone:
        return Denial("no_such_peer")
    former = tunnels.profiles.of(peer.service, peer.public_key).identity
    changes_hands = former != identity
    if changes_hands and identity and not People(tunnels).has_room(identity):
        return Denial("no_room")
    rotation = command.rotation
    is_leaver = _leaves_inactive(former, identity, tunnels.people.records, now)
    is_inactive = _leaves_while_inactive(peer, former, identity, tunnels.disabled.records, now)
    if command.only_leavers_key and not (is_leaver or is_inactive):
        rotation = None
    if rotation:  # It can be refused, and so comes before all changes.
        outcome = tunnels.rotate(rotation, now)
        if isinstance(outcome, Refusal):
            return outcome
        peer = tunnels.table.records[peer.service, rotation.public_key]
    profile = tunnels.profiles.of(peer.service, peer.public_key)
    if changes_hands:
        profile = as_replacement(tunnels, _in_new_hands(tunnels, command, peer, profile, by))
        tunnels.grants.end_replacement(peer.service, peer.public_key)
    if rotation:  # Whoever has made or seen the old key is out.
        profile = replace(profile, admitted_by=by.holder if by else None)
    if command.drops_group:
        profile = without_own_group(profile)
    if command.drops_owner:
        profile = replace(profile, owner="")
    with keeping_from_default(tunnels, identity):
        tunnels.profiles.put(profile)
    return TimeOutcome()


def _in_new_hands(
    tunnels: Tunnels, command: AssignDevice, peer: TunnelPeer, old: PeerProfile, by: Grant | None
) -> PeerProfile:
    hand_over = _handed_over if command.copies_nothing else _handed_over_with_copy
    new = hand_over(peer, old, command.identity, tunnels.people.records)
    admitted_by = old.admitted_by
    if admitted_by is None and not command.is_same_human:
        if old.identity:  # The former owner may still have the device's key.
            admitted_by = old.identity
        elif by:
            admitted_by = by.holder
    return replace(new, admitted_by=admitted_by)


def _handed_over(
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


def _handed_over_with_copy(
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


def _leaves_inactive(
    former: Identity | None, to: Identity | None, people: rule.PersonRecords, now: int
) -> bool:
    """Tell whether a device that goes from `former` to `to` leaves a person without access."""
    if former is None or former == to:
        return False
    return rule.standing(rule.person_of(former, people), now) != "active"


def _leaves_while_inactive(
    peer: TunnelPeer,
    former: Identity | None,
    to: Identity | None,
    disabled: Container[str],
    now: int,
) -> bool:
    """Tell whether a device that goes from `former` to `to` has itself expired or is disabled.

    A disabled device of nobody does not count. An import brings those, and only an administrator
    can enable them. An expired device would come back with its new person's next sign-in.
    """
    if former == to:
        return False
    if peer.state(now) is PeerState.EXPIRED:
        return True
    return former is not None and peer.public_key in disabled
