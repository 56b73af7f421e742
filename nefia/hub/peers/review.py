"""Finds the devices whose rights an administrator should look at, for the leader's status."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from attrs import frozen

from nefia.api.hub.people import LOST
from nefia.api.remarks import Remark
from nefia.api.remarks.access import GroupCopied, GroupLost, GroupMissing, GroupPinned
from nefia.hub.peers.lost_keys import is_ended_key
from nefia.state.records import Identity, PeerProfile, TunnelAccess, TunnelPeer
from nefia.state.tunnels import group_sources, rule
from nefia.state.tunnels.ungrouped import default_opens_more


@frozen
class Review:
    """The names of the devices in each case. The warning of each case explains it."""

    lost: tuple[str, ...] = ()
    pinned: tuple[str, ...] = ()
    copied: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()

    @classmethod
    def of(
        cls,
        devices: Iterable[tuple[TunnelPeer, PeerProfile, rule.Terms]],
        people: rule.PersonRecords,
        access: TunnelAccess,
    ) -> Review:
        lost = []
        pinned = []
        copied = []
        ungrouped: defaultdict[Identity, list[str]] = defaultdict(list)
        groups: defaultdict[Identity, set[str]] = defaultdict(set)
        for peer, profile, terms in devices:
            # Nobody can use a device whose key was ended. It may be a spare in a drawer.
            if terms.group == LOST and not is_ended_key(peer.public_key):
                lost.append(peer.name)
            if profile.identity is None:
                continue
            if group_sources.is_pinned(profile):
                if not profile.identity.is_local:  # A guest has no claims to ignore.
                    pinned.append(peer.name)
                    continue
            elif _has_lasting_copy(peer, profile, people):
                copied.append(peer.name)
            if not terms.group:
                ungrouped[profile.identity].append(peer.name)
            groups[profile.identity].add(terms.group)
        missing = []
        for who, names in ungrouped.items():
            if default_opens_more(access, groups[who]):
                missing += names
        return cls(tuple(lost), tuple(pinned), tuple(copied), tuple(missing))

    def warnings(self, service: str) -> Iterator[Remark]:
        yield from GroupLost.of(service, self.lost)
        yield from GroupPinned.of(service, self.pinned)
        yield from GroupCopied.of(service, self.copied)
        yield from GroupMissing.of(service, self.missing)


def _has_lasting_copy(peer: TunnelPeer, profile: PeerProfile, people: rule.PersonRecords) -> bool:
    """Tell whether a copied group is in force, or would be without the group of the person."""
    if profile.identity is None or not group_sources.has_copy(profile):
        return False
    if profile.identity.is_local or rule.is_routed(peer):
        return True
    # A device that its person added under 0.3.0 has its claims only there, until the next sign-in.
    was_assigned = profile.admitted_by is not None
    return was_assigned and rule.person_of(profile.identity, people).claimed_group is None
