"""What a restore did to the VPN below feature level 12. Logs of that time still apply this way.

It replaced the peers with those of the snapshot. A peer that had been added since was *undone*: its
key is not admitted, and its record only reserves its addresses.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from nefia.state.records import (
    DeviceLifetime,
    Grant,
    LoggedConnection,
    PeerProfile,
    Person,
    TunnelAccess,
    TunnelDefaults,
    TunnelDns,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.profiles import last_rights_of

_DROPPED = (TunnelPeer, PeerProfile, TunnelDefaults, Grant)
"""The present records of these classes were dropped."""
_OVERRIDDEN = (TunnelAccess, TunnelDns, Person, DeviceLifetime)
"""Here a saved record won over a present one. In all other classes, the present record won."""


def replaced_by(former: Tunnels, saved: Iterable[TunnelRecord], level: int, now: int) -> Tunnels:
    """Return the state that results from restoring a snapshot with these records.

    Peers that were removed since then stay so, and addresses that were assigned since then stay
    reserved, as far as the limits of the feature level allow.
    """
    present = [record for _, record in former.records()]
    peers = [each for each in present if isinstance(each, TunnelPeer)]
    removed = [each for each in peers if each.is_removed]
    losing = [each for each in present if isinstance(each, _OVERRIDDEN)]
    others = (*_DROPPED, *_OVERRIDDEN, LoggedConnection)
    winning = [each for each in present if not isinstance(each, others)]
    profiles = [former.profiles.of(each.service, each.public_key) for each in removed]
    new = Tunnels([*losing, *saved, *removed, *winning, *profiles], former.connection_log)
    for peer in peers:
        place = peer.service, peer.public_key
        networks = max(len(peer.allowed_ips), 1)
        has_room = all(count + networks <= most for count, most, _ in new.usage(level))
        if place in new.table.records or not has_room:
            continue
        new.put(
            TunnelPeer(peer.service, peer.name, peer.public_key, peer.allowed_ips, is_undone=True)
        )
        if level >= 4:
            undone_ms = (peer.is_undone and former.profiles.of(*place).removed_ms) or now
            new.profiles.put(PeerProfile(*place, removed_ms=undone_ms))
    return new


def keep_last_rights(new: Tunnels, former: Tunnels) -> None:
    """Give each undone peer the rights that it had in `former`, the state before a restore."""
    for place, peer in former.table.records.items():
        restored = new.table.records.get(place)
        if restored is None or not restored.is_undone:
            continue
        profile = former.profiles.of(*place)
        rights = profile.last_rights if peer.is_undone else last_rights_of(peer, profile)
        if rights:
            new.profiles.put(replace(new.profiles.of(*place), last_rights=rights))
