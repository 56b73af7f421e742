"""Keeps a restore from giving back the access that was taken away since its snapshot.

`nefia snapshot restore` merges the present rights into the records that it sends, and the leader
checks them before the last step. Nothing here runs when an entry is applied, so these rules may
change without a new feature level.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Sequence
from typing import TypeAlias

from msgspec import Struct, msgpack
from msgspec.structs import replace

from nefia.state.levels import trimmed
from nefia.state.records import (
    DisabledKey,
    LastRights,
    PeerProfile,
    Person,
    TunnelAccess,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.tunnels.group_sources import rerouted, rerouted_with_copy
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.rule import earlier

LONG_AGO_MS = 1
"""An expiry that has passed. 0 would mean never."""
_SET_IN_PROFILE = ("is_group_fixed", "is_expiry_fixed")
"""Without these, the owner's next sign-in would undo what an administrator has set."""
RIGHTS_IN_PROFILE = ("group", "identity", "admitted_by", "has_lost_group", *_SET_IN_PROFILE)


class PeerRights(Struct, frozen=True, tag="peer"):
    """A peer as the cluster has it now, or had it until a restore undid it. It may be removed."""

    peer: TunnelPeer
    profile: PeerProfile
    is_in_file: bool
    """The tunnel's file or a hook has its key too, or the file cannot be read."""
    copies_nothing: bool = False
    """All members have feature level 6, and so can store that the peer has lost its group."""

    @property
    def place(self) -> tuple[str, str]:
        return self.peer.service, self.peer.public_key

    @property
    def restricts_file(self) -> bool:
        """Without these records, the file would admit the peer with no group, expiry or person."""
        has_group = self.profile.group or self.profile.has_lost_group
        return self.is_in_file and any((self.peer.expires_ms, has_group, self.profile.identity))


class TunnelRights(Struct, frozen=True, tag="tunnel"):
    """The access rules that a tunnel has now."""

    access: TunnelAccess


class PersonRights(Struct, frozen=True, tag="person"):
    """What is decided about a person now."""

    person: Person


class EnabledKey(Struct, frozen=True, tag="enabled"):
    """A key that the cluster has a record of, and that is not disabled now.

    A tunnel's file proves nothing: a new cluster has the same file, and knows of no disabled key.
    """

    public_key: str


Rights: TypeAlias = PeerRights | TunnelRights | PersonRights | EnabledKey


def with_rights(
    saved: Iterable[TunnelRecord], present: Sequence[Rights], saved_ms: int
) -> list[TunnelRecord]:
    """Return a snapshot's records with the present rules, people and groups, and earlier expiries.

    A laptop was in the group admins at the snapshot (`then`), and is in guests today (`now`). The
    restore leaves it in guests.

    `saved_ms` is the snapshot's time. Merging the same rights into the result changes nothing.
    """
    kept = _without_outdated(saved, present)
    peers = {(it.service, it.public_key): it for it in kept if isinstance(it, TunnelPeer)}
    profiles = {(it.service, it.public_key): it for it in kept if isinstance(it, PeerProfile)}
    known = (it.person for it in present if isinstance(it, PersonRights))
    people = {(it.issuer, it.subject): it for it in known}
    staying = []
    for now in present:
        if not isinstance(now, PeerRights) or now.peer.is_removed:
            continue
        place = now.place
        then = peers.get(place)
        if then is not None and not then.is_undone:
            earlier_ms = earlier(then.expires_ms, now.peer.expires_ms)
            peers[place] = replace(then, expires_ms=earlier_ms)
            profile = _with_rights_of(now.profile, profiles.get(place) or PeerProfile(*place))
            # The snapshot may route a network to the device, which then gets no group by claims.
            reroute = rerouted if now.copies_nothing else rerouted_with_copy
            profiles[place] = reroute(now.peer, then, profile, people)
        elif now.restricts_file:
            # The snapshot lacks the peer, but its records have to stay. A restored peer may have
            # its name or address, so it counts as expired until `_readmitted` has checked that.
            peers[place] = replace(now.peer, expires_ms=LONG_AGO_MS)
            profiles[place] = now.profile
            staying.append(now.peer)
    return [
        *(_readmitted(staying, peers.values(), saved_ms) if staying else peers.values()),
        *(it for place, it in profiles.items() if it != PeerProfile(*place)),
        *(it for it in kept if not isinstance(it, TunnelPeer | PeerProfile)),
    ]


def before_undoing(peer: TunnelPeer, last: LastRights) -> PeerRights:
    """Return the rights that bind an undone peer if a restore brings it back."""
    rights = {name: getattr(last, name) for name in RIGHTS_IN_PROFILE}
    profile = PeerProfile(peer.service, peer.public_key, **rights)
    peer = replace(peer, expires_ms=last.expires_ms)
    # A snapshot that lacks the peer leaves it undone, whatever the tunnel's file has.
    return PeerRights(peer, profile, is_in_file=False, copies_nothing=True)


def _with_rights_of(present: PeerProfile, saved: PeerProfile) -> PeerProfile:
    rights = {name: getattr(present, name) for name in RIGHTS_IN_PROFILE}
    return replace(saved, **rights)


def _without_outdated(
    saved: Iterable[TunnelRecord], present: Sequence[Rights]
) -> list[TunnelRecord]:
    """Leave out the rules, people and disabled keys that differ now.

    If a restore is sent no such record, it keeps what the cluster has now.
    """

    def place(record: TunnelRecord) -> object:
        return type(record), record.stored.key_of(record)

    rules = [it.access for it in present if isinstance(it, TunnelRights)]
    people = [it.person for it in present if isinstance(it, PersonRights)]
    now: dict[object, TunnelRecord] = {place(it): it for some in (rules, people) for it in some}
    lifted = {place(DisabledKey(it.public_key)) for it in present if isinstance(it, EnabledKey)}

    def is_outdated(record: TunnelRecord) -> bool:
        key = place(record)
        has_changed = key in now and now[key] != record
        return has_changed or key in lifted

    return [record for record in saved if not is_outdated(record)]


def _readmitted(
    staying: Iterable[TunnelPeer], peers: Iterable[TunnelPeer], now: int
) -> Iterable[TunnelPeer]:
    """Return `peers`. A `staying` peer gets its expiry back if its name and addresses are free."""
    tunnels = Tunnels(peers)
    # The longest-lived come first, so that an expired peer does not displace its successor.
    for peer in sorted(staying, key=lambda it: (it.expires_ms > 0, -it.expires_ms)):
        tunnels.set_expiry(peer, peer.expires_ms, now)
    return [tunnels.table.records[place] for place in sorted(tunnels.table.records)]


def encode_rights(rights: Rights) -> str:
    return b64encode(msgpack.encode(trimmed(rights))).decode()


def decode_rights(texts: Iterable[str]) -> list[Rights]:
    return [*map(msgpack.Decoder(Rights).decode, map(b64decode, texts))]
