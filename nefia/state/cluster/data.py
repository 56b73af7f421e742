"""The replicated record of each directory that `nefia data accept` has marked.

The records are `Remember` values, keyed by the directory's path. So they outlast a rename or a
rollback of their service, and `snapshot restore`, which takes no data back either.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256

import msgspec

from nefia.state.cluster.placement import STOPPED
from nefia.state.cluster.service_lease import OWN_PREFIX, ServiceLease
from nefia.state.commands import Remember

DATA = f"{OWN_PREFIX}data"


class DataRecord(msgspec.Struct, frozen=True):
    token: str
    """The mark of the directory. Each `accept` makes a new one, which shuts out older copies."""
    holder: str
    """The node that has the directory, or "" for a share."""
    is_void: bool = False
    """The cluster was recovered or restored since, and may have forgotten a later record."""

    @property
    def is_shared(self) -> bool:
        return not self.holder

    def stored_for(self, path: str) -> Remember:
        return Remember(DATA, path, msgspec.json.encode(self).decode())


def record_of(lease: ServiceLease, path: str) -> DataRecord | None:
    memory = lease.table.records.get((DATA, path))
    return msgspec.json.decode(memory.value, type=DataRecord) if memory else None


def all_records(lease: ServiceLease) -> dict[str, DataRecord]:
    stored = lease.remembered(DATA).items()
    return {path: msgspec.json.decode(value, type=DataRecord) for path, value in stored}


def void_after_recovery(lease: ServiceLease, now: int) -> None:
    for path, record in all_records(lease).items():
        lease.remember(msgspec.structs.replace(record, is_void=True).stored_for(path), now)


def basis_of(lease: ServiceLease, services: Iterable[str]) -> str:
    """Return a digest that changes with any record, and whenever one of `services` is started."""
    stops = [lease.table.records.get((STOPPED, name)) for name in sorted(services)]
    times = [each.time_ms if each else None for each in stops]
    return sha256(msgspec.json.encode([lease.remembered(DATA), times])).hexdigest()
