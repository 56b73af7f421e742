"""Finds the devices whose rights an administrator should look at, for the leader's status."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from attrs import frozen

from nefia.api.hub.people import LOST
from nefia.api.remarks import Remark
from nefia.api.remarks.access import GroupLost, GroupMissing
from nefia.hub.peers.lost_keys import is_ended_key
from nefia.state.migrations.lost_defaults import default_opens_more
from nefia.state.records import Identity, PeerProfile, TunnelAccess, TunnelPeer
from nefia.state.tunnels import rule


@frozen
class Review:
    """The names of the devices in each case. The warning of each case explains it."""

    lost: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    """They get the default, although another device of their person has a narrower group."""
    of_staff: tuple[str, ...] = ()
    """They get the default, and belong to somebody at the provider."""

    @classmethod
    def of(
        cls, devices: Iterable[tuple[TunnelPeer, PeerProfile, rule.Terms]], access: TunnelAccess
    ) -> Review:
        lost = []
        ungrouped: defaultdict[Identity, list[str]] = defaultdict(list)
        groups: defaultdict[Identity, set[str]] = defaultdict(set)
        for peer, profile, terms in devices:
            # Nobody can use a device whose key was ended. It may be a spare in a drawer.
            if terms.group == LOST and not is_ended_key(peer.public_key):
                lost.append(peer.name)
            if profile.identity:
                groups[profile.identity].add(terms.group)
                if not terms.group:
                    ungrouped[profile.identity].append(peer.name)
        missing = []
        of_staff = []
        for who, names in ungrouped.items():
            if default_opens_more(access, groups[who]):
                missing += names
            elif not who.is_local and access.rules_of(""):
                of_staff += names
        return cls(tuple(lost), tuple(missing), tuple(of_staff))

    def warnings(self, service: str, *, maps_claims: bool) -> Iterator[Remark]:
        """With `maps_claims`, the provider's claims are meant to give all staff a group."""
        yield from GroupLost.of(service, self.lost)
        yield from GroupMissing.of(service, self.missing + (self.of_staff if maps_claims else ()))
