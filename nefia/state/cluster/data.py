"""The replicated record of each directory that `nefia data accept` has marked.

The records are `Remember` values, keyed by the directory's path. So they outlast a rename or a
rollback of their service, and `snapshot restore`, which takes no data back either.

The cluster also records which directories each service has started on. So it notices a service
that would leave its data, whether by a push, a reload, a restart or an edited Compose file.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from hashlib import sha256
from typing import TypeAlias

import msgspec

from nefia.state.cluster.placement import STOPPED, YES
from nefia.state.cluster.service_lease import OWN_PREFIX, ServiceLease
from nefia.state.commands import Remember

DATA = f"{OWN_PREFIX}data"
USES = f"{OWN_PREFIX}data-of"
"""By service, a JSON list of the directories that it has started on."""
REMOVED = f"{OWN_PREFIX}data-removed"
"""The keys are the services with data that are known to be removed, and not renamed."""

Layout: TypeAlias = Mapping[str, Collection[str]]
"""The directories that each service declares, even if there are none."""


class DataRecord(msgspec.Struct, frozen=True):
    token: str
    """The mark of the directory. Each `accept` makes a new one, which shuts out older copies."""
    holder: str
    """The node that has the directory, or "" for a share."""
    is_void: bool = False
    """The cluster was recovered or restored since, and may have forgotten a later record."""
    is_left: bool = False
    """It is void for another reason: its services have gone on without it."""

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


def _short(paths: Iterable[str]) -> set[str]:
    """A value has no room for a hundred long paths, so it has their digests."""
    return {sha256(each.encode()).hexdigest()[:16] for each in paths}


def _use(name: str, paths: Iterable[str]) -> Remember:
    return Remember(USES, name, msgspec.json.encode(sorted(_short(paths))).decode())


def uses_of(lease: ServiceLease) -> dict[str, set[str]]:
    """Return the directories that each service has started on, also for a removed service."""
    paths = {short: path for path in lease.remembered(DATA) for short in _short([path])}
    return {
        name: {paths[each] for each in msgspec.json.decode(value) if each in paths}
        for name, value in lease.remembered(USES).items()
    }


def left_behind(lease: ServiceLease, layout: Layout, local: Layout) -> dict[str, dict[str, str]]:
    """Return the directories that each service would leave, with the service that has used each.

    Suppose that one change takes `shop` away and brings `store`, and that nobody declares the
    directory of `shop`. Then `store` may be `shop` under another name, so it leaves that directory
    too. A service that comes with a later change does not (`noting_removals`).

    A service whose `accept_local_data`, in `local`, has that directory always leaves it, since it
    would use any node's copy.
    """
    uses = uses_of(lease)
    declared = {path for paths in layout.values() for path in paths}
    renamed = sorted(uses.keys() - layout.keys() - lease.remembered(REMOVED).keys())
    orphans = {path: old for old in renamed for path in uses[old] - declared}
    found = {}
    for name, paths in layout.items():
        if uses.get(name) != {*paths}:
            dropped = uses.get(name, set()) - {*paths}
            found[name] = orphans | dict.fromkeys(dropped, name)
    for path, old in undeclared(lease, layout).items():
        for name, paths in local.items():
            if any(_overlap(path, each) for each in paths):
                found.setdefault(name, {}).setdefault(path, old)
    return {name: left for name, left in found.items() if left}


def undeclared(lease: ServiceLease, layout: Layout) -> dict[str, str]:
    """Return the directories that were used and that nobody declares, each with its service."""
    declared = {path for paths in layout.values() for path in paths}
    return {path: old for old, used in uses_of(lease).items() for path in used - declared}


def _overlap(one: str, other: str) -> bool:
    shorter, longer = sorted((f"{each.rstrip('/')}/" for each in (one, other)), key=len)
    return longer.startswith(shorter)


def noting_start(lease: ServiceLease, layout: Layout, name: str) -> Iterator[Remember]:
    """Record that `name`, which leaves no directory, is about to start."""
    uses = uses_of(lease)
    uses[name] = uses.get(name, set()) | {*layout[name]}
    yield _use(name, uses[name])
    # These must not pass for new when a service with data is removed later.
    yield from (_use(each, ()) for each in layout if each not in uses and not layout[each])
    in_use = {path for each in layout for path in uses.get(each, ())}
    for old in uses:
        if old not in layout and uses[old] <= in_use:
            yield Remember(USES, old, "")


def noting_removals(lease: ServiceLease, layout: Layout, services: Iterable[str]) -> list[Remember]:
    """Bring `REMOVED` up to date with the leader's `layout`, and the cluster's list of services.

    A service that is gone counts as removed once no other could be taking its place: each has
    started on all its directories. Its own stay recorded, since it may come back under its name.
    """
    uses = uses_of(lease)
    gone = {old for old, paths in uses.items() if paths} - {*layout, *services}
    removed = lease.remembered(REMOVED).keys()
    commands = [Remember(REMOVED, name, "") for name in sorted(removed - gone)]
    if all(uses.get(name) == {*paths} for name, paths in layout.items()):
        commands += [Remember(REMOVED, name, YES) for name in sorted(gone - removed)]
    return commands


def noting_leave(
    lease: ServiceLease, layout: Layout, left: Mapping[str, Collection[str]]
) -> Iterator[Remember]:
    """Record that the services may leave what `left_behind` has found. Nobody returns to it."""
    uses = uses_of(lease)
    paths = {path for each in left.values() for path in each}
    yield from (_use(name, layout[name]) for name in left)
    yield from (Remember(USES, old, "") for old in uses if old not in layout and uses[old] & paths)
    for path, record in all_records(lease).items():
        if path in paths and not any(path in each for each in layout.values()):
            yield msgspec.structs.replace(record, is_void=True, is_left=True).stored_for(path)


def basis_of(lease: ServiceLease, services: Iterable[str]) -> str:
    """Return a digest that changes with any record, and whenever one of `services` is started."""
    stops = [lease.table.records.get((STOPPED, name)) for name in sorted(services)]
    times = [each.time_ms if each else None for each in stops]
    return sha256(msgspec.json.encode([lease.remembered(DATA), times])).hexdigest()
