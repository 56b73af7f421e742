"""Notices that the devices outside the site have gone silent together, while others are heard.

The router loses its port forwarding, and six people at home are cut off. A laptop in the office
does not need the router, and stays connected. So `silent_devices` sees nothing.

This module applies the same rules to the *remote* devices alone. A few of those may go on too, such
as an office laptop that the router shows with its public address. But a remote device that newly
connects proves that the way in is open.
"""

import math
from collections.abc import Mapping, Sequence
from ipaddress import IPv6Address, ip_address, ip_network

from attrs import frozen

from nefia.hub.answers.silent_devices import (
    AFTER_MOVE_SECONDS,
    DEVICES_AFTER_MOVE,
    SILENT_SECONDS,
    Connection,
    newly_heard,
    stopped_together,
)
from nefia.hub.link.device import PeerStatus
from nefia.linux.netlink import Interface

SILENT_PER_HEARD = 6
"""Nearly all have stopped if there are this many silent devices for each that is still heard."""
OUTLIVED_SECONDS = 150.0
"""A device that is heard this long after the others was not cut off with them. An idle device
pauses for less: a handshake is due after 120 s, and begins with the next keepalive."""

_PRIVATE = [
    ip_network(each)
    for each in (
        *("10.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16"),
        *("::1/128", "fc00::/7", "fe80::/10"),
    )
]


@frozen
class RemoteOutage:
    devices: int
    """How many remote devices have gone silent."""
    still_heard: int
    """How many remote devices have not."""
    is_after_move: bool


@frozen
class _Place:
    endpoint: str
    is_remote: bool


def is_remote(endpoint: str, own: Sequence[Interface]) -> bool:
    """An endpoint is local if it is private, or in the network of one of the hub's addresses."""
    try:
        address = ip_address(endpoint.rpartition(":")[0].strip("[]"))
    except ValueError:
        return False
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address
    return not any(address in each for each in (*_PRIVATE, *(it.network for it in own)))


class RemoteDevices:
    """The remote devices of one run of a tunnel, by public key.

    `expected` has the endpoints of the devices that were connected just before `started_at`.
    `inherited` is an outage that the previous hub has not seen end.
    """

    def __init__(
        self, expected: Mapping[str, str], started_at: float, inherited: RemoteOutage | None = None
    ) -> None:
        self._expected = expected
        self._called_until = started_at + AFTER_MOVE_SECONDS
        self._own: Sequence[Interface] = ()
        self._peers: Mapping[str, PeerStatus] = {}
        self._places: dict[str, _Place] = {}
        """Where this hub has last heard each device."""
        self._connections: dict[str, Connection] = {}
        """Those of the remote devices."""
        self._heard_at = -math.inf
        """When any device was last heard, also a local one."""
        self._arrived_at = -math.inf
        """When a remote device last reconnected, other than by following the move."""
        self._spared: set[str] = set()
        """The remote devices that are heard despite the outage. Their return proves nothing."""
        self.outage = inherited
        """It lasts until one more remote device is heard."""

    def note(
        self,
        peers: Mapping[str, PeerStatus],
        own: Sequence[Interface],
        now: float,
        unix_time: float,
        *,
        are_all_silent: bool,
    ) -> None:
        """Take a reading. `are_all_silent` is the verdict of `silent_devices`, which goes first."""
        if peers is self._peers:
            return  # While wg fails, there is no new reading, and that is no silence.
        if not own:
            return  # The hub's addresses come with the first look at the table.
        if own != self._own:  # They are read less often than the peers, and can change.
            self._own = own
            self._places = {
                key: _Place(it.endpoint, is_remote(it.endpoint, own))
                for key, it in self._places.items()
            }
        for key in self._places.keys() - peers.keys():
            del self._places[key]
            self._connections.pop(key, None)
        for key in newly_heard(self._peers, peers, unix_time):
            self._note_heard(key, peers[key].endpoint, now)
        self._peers = peers
        if self.outage:
            self._end_if_over(self.outage, now)
        elif not are_all_silent:
            self.outage = self._after_move(now) or self._while_running(now)
            self._spared = {*self._still_heard(now)} if self.outage else set()

    def _note_heard(self, key: str, endpoint: str, now: float) -> None:
        self._heard_at = now
        if key not in self._places or self._places[key].endpoint != endpoint:
            self._places[key] = _Place(endpoint, is_remote(endpoint, self._own))
        if not self._places[key].is_remote:
            self._connections.pop(key, None)
            return
        known = self._connections.get(key)
        is_new = known is None or now >= known.heard_at + SILENT_SECONDS
        if is_new and now >= self._called_until:
            self._arrived_at = now
        if known:
            known.heard(now)
        else:
            self._connections[key] = Connection(heard_at=now, counts_from=now)

    def _still_heard(self, now: float) -> dict[str, Connection]:
        connections = self._connections.items()
        return {key: it for key, it in connections if now < it.heard_at + SILENT_SECONDS}

    def _end_if_over(self, outage: RemoteOutage, now: float) -> None:
        heard = self._still_heard(now)
        if now < self._called_until:  # A new hub knows only how many the outage has spared.
            self._spared = {*heard}
        has_grown = len(heard) > outage.still_heard or not self._spared.issuperset(heard)
        local = sum(not each.is_remote for each in self._places.values())
        is_nobody_missing = len(self._peers) <= local + len(heard)
        if has_grown or (self._peers and is_nobody_missing):
            self.outage = None
            self._expected = {}
            # The outage's long pause says nothing about their habits.
            self._connections = {key: Connection(it.heard_at, now) for key, it in heard.items()}

    def _after_move(self, now: float) -> RemoteOutage | None:
        """The hub has started here, and nearly no remote device of the previous hub has followed.

        That is judged once, when their time is over.
        """
        if now < self._called_until or not self._expected:
            return None
        unheard = (self._expected.keys() & self._peers.keys()) - self._places.keys()
        missing = sum(is_remote(self._expected[key], self._own) for key in unheard)
        self._expected = {}
        heard = len(self._connections)
        is_enough = missing >= max(DEVICES_AFTER_MOVE, SILENT_PER_HEARD * heard)
        if is_enough and self._arrived_at < self._called_until:
            return RemoteOutage(missing, heard, is_after_move=True)
        return None

    def _while_running(self, now: float) -> RemoteOutage | None:
        """Nearly all remote devices stopped together, and each of the others has outlived them."""
        heard = self._still_heard(now)
        silent = [each for key, each in self._connections.items() if key not in heard]
        last_at = max((each.heard_at for each in silent), default=-math.inf)
        if self._arrived_at > last_at:
            return None
        others = [each.heard_at for each in heard.values()]
        if now < self._heard_at + SILENT_SECONDS:
            others.append(self._heard_at)
        if any(at < last_at + OUTLIVED_SECONDS for at in others):
            return None  # They may be cut off too, which would be an outage of all devices.
        together = stopped_together(silent, last_at)
        if together and together >= SILENT_PER_HEARD * len(heard):
            return RemoteOutage(together, len(heard), is_after_move=False)
        return None
