"""What a restore does to the VPN: nothing, unless it fills a cluster that has never had a peer.

An operator restores last night's snapshot to get one key of the store back. That must neither cut
off a device that was added since, nor let in one that was removed.
"""

from msgspec.structs import replace

from nefia.state.limits import MAX_TIME_MS
from nefia.state.records import (
    KINDS,
    Calendar,
    Grant,
    LoggedConnection,
    Passkey,
    PeerProfile,
    Person,
    TunnelAccess,
    TunnelDefaults,
    TunnelDns,
    TunnelPeer,
    TunnelRecord,
    UncheckedPerson,
    UnusedNames,
)
from nefia.state.tunnels.calendar import after_outage, calendar_of
from nefia.state.tunnels.moves import merged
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
    Calendar: ("time_ms", "steady_from_ms", "before_outage_ms"),
}
"""The fields that hold a cluster time, or several. In each, 0 means that there is none."""


_SETTINGS = TunnelAccess, UnusedNames, TunnelDefaults, TunnelDns


def filled(present: Tunnels, saved: Tunnels, now: int) -> Tunnels:
    """Return the VPN of a new cluster that takes the devices of `saved`.

    No device may get more than it had. So it brings its tunnel's rules and settings along, and the
    wide first rule of nefia setup goes. Somebody whom both clusters know keeps the limits of both.
    Of any other record that both have, the present one stays.
    """
    with_devices = {service for service, _ in saved.table.records}
    by_place: dict[tuple[type, object], TunnelRecord] = {}
    for kind in [each for each in KINDS.values() if issubclass(each, TunnelRecord)]:
        for key, record in saved.of(kind).records.items():
            by_place[kind, key] = record
        for key, record in present.of(kind).records.items():
            brought = by_place.get((kind, key))
            if isinstance(record, Person) and isinstance(brought, Person):
                by_place[kind, key] = merged(brought, record)
            elif not (brought and kind in _SETTINGS and key in with_devices):
                by_place[kind, key] = record
    for service in (*saved.access.table.records, *present.access.table.records):
        by_place.pop((UnusedNames, service), None)  # Only a tunnel without rules has these.
    if calendar := calendar_of(saved):
        # For the saved expiries, the time since the snapshot has been an outage.
        by_place[Calendar, ()] = after_outage(calendar, saved, now)
    return Tunnels(by_place.values())


def postponed(present: Tunnels, jump_ms: int) -> Tunnels:
    """Return the VPN for a cluster time that is `jump_ms` later, with the same time left for all.

    Cluster time counts from a cluster's first start, and a restore raises it to the snapshot's.
    With the snapshot of a cluster that is a year older, every guest's last day would be over. The
    same holds for the saved guests if this cluster is the older one.
    """
    if not jump_ms:
        return present
    return Tunnels(_later(record, jump_ms) for _, record in present.records())


def _later(record: TunnelRecord, jump_ms: int) -> TunnelRecord:
    def later(instant_ms: int) -> int:
        return min(instant_ms + jump_ms, MAX_TIME_MS) if instant_ms else 0

    moved = {}
    for name in INSTANTS.get(type(record), ()):
        value = getattr(record, name)
        moved[name] = tuple(map(later, value)) if isinstance(value, tuple) else later(value)
    return replace(record, **moved)
