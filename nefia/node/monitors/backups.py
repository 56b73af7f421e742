"""Keeps the record of the cluster's backups, and notices when they stop.

An operator can set a *limit*, which is the greatest age that the newest complete backup may have.
A backup is incomplete if it *lacks* something, such as the CA key or a confirmed copy.

The limit and each backup are stored as JSON in the replicated key-value store that the command
`Remember` writes to, and that `ServiceLease` holds. These values outlive a restore, so a restored
cluster expects backups too.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from nefia.api.backup_record import BackupRecord
from nefia.api.backups import MAX_AGE_MS
from nefia.api.remarks.backups import BackupOverdue
from nefia.base.clock import NodeClock
from nefia.base.errors import NotFound
from nefia.base.text import format_instant, format_second
from nefia.node.replication.replica import Replica
from nefia.state.cluster.service_lease import OWN_PREFIX, ServiceLease
from nefia.state.commands import Remember
from nefia.state.records import unless_refused

MADE = f"{OWN_PREFIX}backups"
"""Holds a `_Made` under each backup's SHA-256."""
LIMIT = f"{OWN_PREFIX}backup limit"
LIMIT_KEY = "max age"
MAX_RECORDED = 30
LAST_UTC_MS = 253_402_300_799_000
"""The end of the year 9999. A later time could not be formatted."""


class _Moment(Struct, frozen=True):
    cluster_ms: int
    utc_ms: Annotated[int, Meta(ge=0, le=LAST_UTC_MS)]

    def ms_since(self, earlier: _Moment) -> int:
        """Return the time since `earlier`, by the clock that has advanced more.

        Cluster time stops while the cluster is down, and a wall clock may have been set back.
        Either would hide a missing backup.
        """
        return max(self.cluster_ms - earlier.cluster_ms, self.utc_ms - earlier.utc_ms)


class _Made(Struct, frozen=True):
    at: _Moment
    node_id: str
    sha256: str
    lacks: tuple[str, ...]

    def shown(self) -> BackupRecord:
        at = format_instant(self.at.utc_ms)
        return BackupRecord(at, self.node_id, self.sha256, not self.lacks, [*self.lacks])


class _Limit(Struct, frozen=True):
    set_at: _Moment
    max_age_ms: Annotated[int, Meta(gt=0, le=MAX_AGE_MS)]


class _Record:
    """The backups, oldest first, and the limit, decoded from the replicated state."""

    def __init__(self, lease: ServiceLease) -> None:
        self.made = sorted(_decoded(lease, MADE, _Made), key=lambda each: each.at.cluster_ms)
        self.limit = next(_decoded(lease, LIMIT, _Limit), None)
        self.newest = self.made[-1] if self.made else None
        self.newest_complete = next((it for it in reversed(self.made) if not it.lacks), None)

    def find(self, sha256: str) -> _Made | None:
        return next((each for each in self.made if each.sha256 == sha256), None)


def _decoded[T](lease: ServiceLease, name: str, kind: type[T]) -> Iterator[T]:
    """Yield the values under `name`. A malformed value is skipped, or every status would fail."""
    for value in lease.remembered(name).values():
        with suppress(msgspec.DecodeError):
            yield msgspec.json.decode(value, type=kind)


class Backups:
    """Reads and changes the record.

    The async methods are for the leader, and return whether they have changed anything.
    """

    def __init__(self, replica: Replica, clock: NodeClock, utc_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._clock = clock
        self._utc_ms = utc_ms
        self._read_from = replica.applier.machine.service_lease
        self._read_at = self._read_from.own_changes
        self._cached = _Record(self._read_from)

    @property
    def _record(self) -> _Record:
        lease = self._replica.applier.machine.service_lease
        if lease is not self._read_from or lease.own_changes != self._read_at:
            self._read_from = lease
            self._read_at = lease.own_changes
            self._cached = _Record(lease)
        return self._cached

    def _now(self) -> _Moment:
        return _Moment(self._replica.cluster_ms(self._clock.now()), self._utc_ms())

    def all(self) -> list[BackupRecord]:
        return [each.shown() for each in self._record.made]

    def last(self) -> BackupRecord | None:
        newest = self._record.newest
        return newest.shown() if newest else None

    def max_age_ms(self) -> int | None:
        limit = self._record.limit
        return limit.max_age_ms if limit else None

    def notices(self) -> Iterator[BackupOverdue]:
        record = self._record
        if record.limit is None:
            return
        complete = record.newest_complete
        since = complete.at if complete else record.limit.set_at
        if self._now().ms_since(since) > record.limit.max_age_ms:
            yield BackupOverdue(
                max_age_seconds=record.limit.max_age_ms / 1000,
                last_at=format_second(complete.at.utc_ms / 1000) if complete else "",
                newer_lacks=record.newest.lacks if record.newest else (),
            )

    async def add(self, node_id: str, sha256: str, lacks: Iterable[str]) -> bool:
        await self._replica.read()
        if self._record.find(sha256):
            return False
        made = _Made(self._now(), node_id, sha256, tuple(sorted({*lacks})))
        await self._store(MADE, sha256, made)
        for old in self._record.made[:-MAX_RECORDED]:
            if old != self._record.newest_complete:
                await self._store(MADE, old.sha256, None)
        return True

    async def confirm_copy(self, sha256: str) -> bool:
        await self._replica.read()
        if (made := self._record.find(sha256)) is None:
            raise NotFound(
                "no backup on record has this SHA-256",
                hint="compare it with the SHA-256 that nefia backup has printed. If they differ, "
                "the copy is damaged; otherwise that command could not record the backup",
            )
        if "copy" not in made.lacks:
            return False
        lacks = tuple(each for each in made.lacks if each != "copy")
        await self._store(MADE, sha256, replace(made, lacks=lacks))
        return True

    async def set_max_age(self, max_age_ms: int | None) -> bool:
        await self._replica.read()
        if max_age_ms == self.max_age_ms():
            return False
        await self._store(LIMIT, LIMIT_KEY, _Limit(self._now(), max_age_ms) if max_age_ms else None)
        return True

    async def _store(self, name: str, key: str, value: Struct | None) -> None:
        text = msgspec.json.encode(value).decode() if value else ""
        unless_refused(await self._replica.change(Remember(name, key, text)))
