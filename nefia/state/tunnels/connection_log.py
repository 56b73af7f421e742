"""Derives the connection log from the sightings that the leader replicates.

A *sighting* is the time and the source address of a device's newest handshake. WireGuard has no
connect and no disconnect. It has handshakes, and a connected device makes one about every two
minutes. Suppose that a laptop is sighted at home at 9:00, 9:02 and 9:04, and then in a train at
9:06 and at 14:00. That makes three entries: one from 9:00 to 9:04, one because it has moved, and
one because it has come back after a silence.

Anybody with a key can cause sightings, so the log is bounded in three ways. A device begins only so
many entries a day, which keeps it from pushing its own past out of the log. A device has only so
many entries in all. And the whole log takes only a share of the state.
"""

from itertools import islice
from typing import TypeAlias

from msgspec.structs import replace
from sortedcontainers import SortedList

from nefia.api.hub.connection_log import ENTRIES_A_DAY, ENTRIES_OF_A_DEVICE, SILENT_SECONDS
from nefia.base.errors import InvalidArgument
from nefia.state import footprint
from nefia.state.commands import EraseConnections, SetLogRetention
from nefia.state.limits import DAY_MS
from nefia.state.records import (
    Identity,
    LoggedConnection,
    LogRetention,
    Outcome,
    PeerSighting,
    Person,
    Refusal,
    SweepOutcome,
    TimeOutcome,
    TunnelPeer,
)
from nefia.state.tables import KeyedTable
from nefia.state.tunnels.timelines import Timelines, place_of
from nefia.state.tunnels.validation import is_host

Place: TypeAlias = tuple[str, str, int]
"""The key of an entry: its tunnel, its public key and its number."""

MAX_BYTES = 256 << 20
STATE_LIMIT_DIVISOR = 8
MAX_ADDRESSES = 4
"""The most tunnel addresses in an entry. A device usually has one for each IP version."""
DELETED_AT_ONCE = 500


def room_bytes(state_limit_bytes: int | None) -> int:
    """Return how much of the state the log may take."""
    if state_limit_bytes is None:
        return MAX_BYTES
    return min(MAX_BYTES, state_limit_bytes // STATE_LIMIT_DIVISOR)


class ConnectionLog:
    """The log of all tunnels. `now` is always the time of the state."""

    def __init__(self) -> None:
        self.table = KeyedTable(LoggedConnection)
        self.retentions = KeyedTable(LogRetention)
        """It has one record while the log is on."""
        self.footprint_bytes = 0
        self.timelines = Timelines()
        self._by_device: SortedList[Place] = SortedList()
        self._by_age: SortedList[tuple[int, Place]] = SortedList()

    @property
    def retention_ms(self) -> int:
        """It is 0 while the log is off, which makes every entry overdue."""
        retention = self.retentions.records.get(())
        return retention.retention_ms if retention else 0

    def set_retention(self, command: SetLogRetention, _: int) -> Outcome:
        try:
            command.check()
        except InvalidArgument as error:
            return Refusal(error.code, error.message)
        if command.retention_ms:
            self.retentions.store(LogRetention(command.retention_ms))
        elif self.retention_ms:
            self.retentions.remove(())
        return TimeOutcome()

    def set_retention_without_reviving(self, command: SetLogRetention, now: int) -> Outcome:
        """An overdue entry counts as deleted, so a longer retention must wait until it is gone."""
        if command.retention_ms > self.retention_ms and self.has_overdue(now):
            return Refusal("overloaded", "The log's overdue entries are still being deleted.")
        return self.set_retention(command, now)

    def erase(self, command: EraseConnections, _: int) -> Outcome:
        """Delete a bounded number of a person's entries. `matched` counts all of their entries."""
        positions = self.timelines.of(command.identity)
        for position in positions[:DELETED_AT_ONCE]:
            self._remove(place_of(position))
        return SweepOutcome(len(positions), min(len(positions), DELETED_AT_ONCE), None)

    def shrink_to(self, room: int) -> None:
        """Delete a bounded number of the oldest entries, until the log fits into `room` bytes."""
        for _ in range(DELETED_AT_ONCE):
            if self.footprint_bytes <= room:
                break
            self._remove(self._by_age[0][1])

    def add(self, new: LoggedConnection, now: int, *, is_first: bool = False) -> None:
        """Log a sighting, as `entry_for` returns it: extend the newest entry, or begin another.

        A key's first sighting (`is_first`) begins a new entry, as far as the daily bound allows.
        The newest entry may stem from the former key, on a device that was lost.
        """
        newest = self._newest_entries(new.service, new.public_key, ENTRIES_A_DAY)
        if not newest:
            self.put(new)
            return
        last = newest[0]
        last_handshake = max(last.last_handshake, new.last_handshake)
        extended = replace(last, last_handshake=last_handshake, seen_ms=now)
        is_at_daily_bound = len(newest) == ENTRIES_A_DAY and newest[-1].began_ms > now - DAY_MS
        if _continues(last, new) and not is_first:
            self.put(extended)
        elif is_at_daily_bound and last.identity == new.identity:
            self.put(replace(extended, is_merged=True))
        else:
            self.put(replace(new, number=last.number + 1))
            too_old = last.service, last.public_key, last.number + 1 - ENTRIES_OF_A_DEVICE
            if too_old in self.table.records:
                self._remove(too_old)

    def _newest_entries(self, service: str, key: str, count: int) -> list[LoggedConnection]:
        """Return at most `count` entries of a device, the newest first."""
        places = self._by_device.irange((service, key, 0), (service, key, 2**63), reverse=True)
        return [self.table.records[place] for place in islice(places, count)]

    def pass_on(self, service: str, old_key: str, new_key: str) -> None:
        """Give a device's entries to its new key."""
        for entry in self._newest_entries(service, old_key, ENTRIES_OF_A_DEVICE):
            self._remove((service, old_key, entry.number))
            self.put(replace(entry, public_key=new_key))

    def move_person(self, old: Identity, new: Identity) -> None:
        """Give a person's entries to their new identity, under which alone they are listed."""
        for position in self.timelines.of(old):
            self.put(replace(self.table.records[place_of(position)], identity=new))

    @property
    def oldest(self) -> LoggedConnection | None:
        """The entry that is deleted next."""
        return self.table.records[self._by_age[0][1]] if self._by_age else None

    def has_overdue(self, now: int) -> bool:
        expiry_ms = self.next_expiry_ms
        return expiry_ms is not None and expiry_ms <= now

    @property
    def next_expiry_ms(self) -> int | None:
        return self._by_age[0][0] + self.retention_ms if self._by_age else None

    def expire(self, now: int) -> bool:
        """Delete a bounded number of overdue entries. Return True if none are left."""
        if not self.footprint_bytes:
            return True
        for _ in range(DELETED_AT_ONCE):
            if not self.has_overdue(now):
                return True
            self._remove(self._by_age[0][1])
        return False

    def put(self, entry: LoggedConnection) -> None:
        place = entry.service, entry.public_key, entry.number
        if place in self.table.records:
            self._remove(place)
        self.table.store(entry)
        self.timelines.add(entry)
        self._by_device.add(place)
        self._by_age.add((entry.seen_ms, place))
        self.footprint_bytes += footprint.of_logged_connection(entry)

    def _remove(self, place: Place) -> None:
        entry = self.table.remove(place)
        self.timelines.remove(entry)
        self._by_device.remove(place)
        self._by_age.remove((entry.seen_ms, place))
        self.footprint_bytes -= footprint.of_logged_connection(entry)


def entry_for(
    sighting: PeerSighting, peer: TunnelPeer | None, person: Person | None, now: int
) -> LoggedConnection:
    """Return the entry that this sighting would begin. A peer of the tunnel's file is None."""
    entry = LoggedConnection(
        service=sighting.service,
        public_key=sighting.public_key,
        number=0,
        endpoint=sighting.endpoint,
        first_handshake=sighting.handshake,
        last_handshake=sighting.handshake,
        began_ms=now,
        seen_ms=now,
    )
    if peer is None:
        return entry
    addresses = tuple(filter(is_host, peer.allowed_ips))[:MAX_ADDRESSES]
    entry = replace(entry, name=peer.name, addresses=addresses)
    if person is None:
        return entry
    return replace(entry, identity=person.identity, person_name=person.name or person.subject)


def _continues(last: LoggedConnection, new: LoggedConnection) -> bool:
    """Tell whether nothing worth an entry has happened between the two."""
    # The difference is negative if a leader's wall clock is behind its predecessor's.
    if abs(new.last_handshake - last.last_handshake) > SILENT_SECONDS:
        return False
    # A NAT router may give a device another port at any time, which is no move.
    if new.endpoint.rpartition(":")[0] != last.endpoint.rpartition(":")[0]:
        return False
    return (new.identity, new.addresses) == (last.identity, last.addresses)
