"""Sorts a tunnel's devices into their groups, with each group's size, addresses and people.

Requests such as `nefia tunnel access who` need these figures, and finding them takes a pass over
all peers. So the requests share one `Census` until the state changes.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import cached_property

from attrs import frozen

from nefia.api.hub.access_answers import MAX_NAMED_MEMBERS, GroupMembers
from nefia.config.tunnel.client_routes import EVERYTHING
from nefia.hub.access.spans import Spans
from nefia.hub.peers.known_peer import KnownPeer
from nefia.state.records import PeerState
from nefia.state.tunnels.validation import is_host


@frozen(eq=False)
class Census:
    """Each part is built at its first use, so use it in a thread."""

    _peers: Sequence[KnownPeer]

    @cached_property
    def _devices(self) -> list[KnownPeer]:
        return [each for each in self._peers if each.state is not PeerState.REMOVED]

    @cached_property
    def active(self) -> list[KnownPeer]:
        return [each for each in self._peers if each.state is PeerState.ACTIVE]

    @cached_property
    def group_sizes(self) -> Counter[str]:
        """Disabled and expired devices count too."""
        return Counter(each.group for each in self._devices)

    @cached_property
    def addresses_by_group(self) -> dict[str, Spans]:
        """The devices' single addresses, as targets.

        A disabled or expired device counts, since it can return without a change of the policy. An
        active device that has got its address comes last, and so wins.
        """
        groups = {ip: it.group for it in (*self._devices, *self.active) for ip in it.allowed_ips}
        singles = defaultdict(list)
        for ip in filter(is_host, groups):
            singles[groups[ip]].append(ip)
        return {group: Spans.of_networks(ips) for group, ips in singles.items()}

    @cached_property
    def routed(self) -> Spans:
        """What the hub routes to its peers. It takes no default route from one."""
        networks = (ip for each in self.active for ip in each.allowed_ips)
        return Spans.of_networks(ip for ip in networks if ip not in EVERYTHING)

    def members(self, group: str) -> GroupMembers:
        return self._members_by_group.get(group) or _members(group, [])

    @cached_property
    def _members_by_group(self) -> dict[str, GroupMembers]:
        by_group = defaultdict(list)
        for each in self._devices:
            by_group[each.group].append(each)
        return {group: _members(group, devices) for group, devices in by_group.items()}


def _members(group: str, peers: list[KnownPeer]) -> GroupMembers:
    devices = [each for each in peers if each.state is PeerState.ACTIVE]
    people = {each.identity: each.person_name for each in devices if each.identity}
    return GroupMembers(
        group=group or None,
        devices=len(devices),
        people=len(people),
        inactive_devices=len(peers) - len(devices),
        device_names=tuple([each.name for each in devices[:MAX_NAMED_MEMBERS]]),
        person_names=tuple(sorted(people.values())[:MAX_NAMED_MEMBERS]),
    )
