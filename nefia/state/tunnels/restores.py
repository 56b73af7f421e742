"""What a restore does to the VPN: nothing, unless it fills a cluster that has never had a peer.

An operator restores last night's snapshot to get one key of the store back. That must neither cut
off a device that was added since, nor let in one that was removed.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from nefia.state.limits import MAX_TIME_MS
from nefia.state.records import (
    Grant,
    LoggedConnection,
    Passkey,
    PeerProfile,
    Person,
    TunnelDefaults,
    TunnelPeer,
    TunnelRecord,
    UncheckedPerson,
)
from nefia.state.tunnels.peers import Tunnels

INSTANTS: dict[type[TunnelRecord], tuple[str, ...]] = {
    TunnelPeer: ("expires_ms",),
    PeerProfile: ("removed_ms",),
    TunnelDefaults: ("reuse_since_ms",),
    Grant: ("created_ms", "expires_ms"),
    Person: ("expires_ms",),
    Passkey: ("created_ms", "used_ms"),
    UncheckedPerson: ("since_ms",),
    LoggedConnection: ("began_ms", "seen_ms"),
}
"""The fields that hold a cluster time. In each, 0 means that there is none."""


def filled(present: Tunnels, saved: Iterable[TunnelRecord]) -> Tunnels:
    """Return the saved records together with the present ones, which win."""
    return Tunnels([*saved, *(record for _, record in present.records())])


def postponed(present: Tunnels, jump_ms: int) -> Tunnels:
    """Return the VPN for a cluster time that is `jump_ms` later, with the same time left for all.

    Cluster time counts from a cluster's first start, and a restore raises it to the snapshot's.
    With the snapshot of a cluster that is a year older, every guest's last day would be over.
    """
    if not jump_ms:
        return present
    return Tunnels(_later(record, jump_ms) for _, record in present.records())


def _later(record: TunnelRecord, jump_ms: int) -> TunnelRecord:
    moved = {}
    for name in INSTANTS.get(type(record), ()):
        if instant_ms := getattr(record, name):
            moved[name] = min(instant_ms + jump_ms, MAX_TIME_MS)
    return replace(record, **moved)
