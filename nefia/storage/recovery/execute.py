"""Carries out a recovery: reads the survivors, probes the other members and writes the result.

After the quorum is lost for good, the operator runs `recover` on the *winner*: the surviving node
with the newest log. That gives the cluster a new *lineage*, a random id by which the survivors
refuse the lost nodes. It returns a *ticket*, with which each other survivor runs `follow`.
"""

import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import trio
from attrs import evolve, frozen

from nefia.base.errors import DataDamaged, InvalidArgument, NotInitialized, RecoveryRefused
from nefia.base.streams import TcpNetwork
from nefia.base.text import format_address, parse_address
from nefia.config import Config
from nefia.raft.configuration import Member
from nefia.raft.effects import Write
from nefia.storage import files
from nefia.storage.file_store import FileStore, open_store
from nefia.storage.recovery.plan import RecoveryPlan, Summary, Ticket, from_json, make_plan
from nefia.storage.recovery.rollback import KeptLog, discard_log, kept_names, read_kept, roll_back
from nefia.storage.snapshot.file_store import SNAPSHOTS_DIRECTORY
from nefia.storage.snapshot.format import SnapshotInfo
from nefia.storage.snapshot.interface import read_through
from nefia.storage.startup import (
    NOTHING_REPAIRED,
    SnapshotMissing,
    align_with_snapshot,
    log_of,
    missing_from,
    newest_valid_snapshot,
    record_found_corruption,
    salvage,
)
from nefia.storage.wal import set_aside
from nefia.storage.wal.log_files import DIRECTORY
from nefia.storage.wal.stable_store import IDENTITY_FILE, read_identity, write_identity

SCRATCH = ".recover"
LINEAGE_BYTES = 8
DIAL_SECONDS = 2.0
MAX_SUMMARY_BYTES = 1024 * 1024


@frozen
class RecoveryRequest:
    """The options of `nefia cluster recover`."""

    lost: Collection[str] = ()
    """The voters that are gone for good."""
    data_dirs: Sequence[Path] = ()
    """The data directories of other survivors."""
    summaries: Sequence[Path] = ()
    """The summary files of other survivors."""
    reason: str = ""
    from_log: str | None = None
    """A set-aside log of this node to continue from, instead of its current log."""


@frozen
class RecoveryOutcome:
    """The result of `recover`."""

    plan: RecoveryPlan
    answering: tuple[Member, ...]
    """The members that still accept connections. Any of them prevents the recovery."""
    ticket: Ticket | None
    """None if nothing was written."""


async def export(config: Config) -> Summary:
    """Return the summary of this node, whose daemon must be stopped.

    Raises NotInitialized, and the errors of `open_store`.
    """
    store = await _open(config)
    try:
        return await _summary(store, config.cluster.data_dir)
    finally:
        await store.close()


async def recover(
    config: Config,
    request: RecoveryRequest,
    *,
    plan_only: bool,
    show: Callable[[Sequence[Summary]], None] = lambda _: None,
    last_ips: Mapping[str, Sequence[str]] | None = None,
) -> RecoveryOutcome:
    """Plan a recovery and, unless `plan_only`, continue the cluster from this node's log.

    `show` is called with the survivors before anything is decided. The step that starts the new
    lineage is atomic. Raises the errors of `export` and `make_plan`, and RecoveryRefused if a
    member that must stay off answers. For `last_ips`, see `answering_members`.
    """
    others = [await _read_directory(path) for path in request.data_dirs]
    others += [_read_file(path) for path in request.summaries]
    store = await _open(config)
    try:
        data_dir, kept = config.cluster.data_dir, None
        if request.from_log is not None:
            read = partial(read_kept, data_dir, request.from_log, store.identity)
            kept = await store.snapshots.do(read)
        me = await _summary(store, data_dir, kept)
        if kept and me.needs_index and not me.uses_discarded:
            raise RecoveryRefused(
                f"{kept.name} needs a snapshot of entry {me.needs_index}, and none is left",
                hint="These entries cannot be used. Nothing was changed.",
            )
        show((me, *others))
        plan = make_plan(
            me,
            others,
            request.lost,
            address=config.cluster.advertise_addr,
            reason=request.reason,
            utc_ms=time.time_ns() // 1_000_000,
        )
        answering = await answering_members(plan.absent, last_ips)
        if plan_only:
            return RecoveryOutcome(plan, answering, None)
        if answering:
            first = answering[0]
            raise RecoveryRefused(
                f"{first.id} is not off: something answers at {first.address}",
                hint="If the cluster still has a quorum, it needs no recovery. Otherwise stop "
                f"{first.id} and keep it off.",
            )
        # This is what a start does. If the rest fails, the node is repaired in the old cluster.
        if await _repair(store, kept) != me:
            raise RecoveryRefused(
                f"the disk of {me.node_id} returned different data when it was read again",
                hint="Check the disk, and run this command again.",
            )
        await store.snapshots.discard_beyond(me.last_index)
        if me.needs_index:
            if me.uses_discarded and (last_resort := await _last_resort(store)):
                await store.snapshots.reinstate_discarded(last_resort)
            elif not me.uses_discarded:
                await discard_log(store)
            await align_with_snapshot(store, read_through)
        lineage = secrets.token_hex(LINEAGE_BYTES)
        await store.recover(lineage, plan.write)
        return RecoveryOutcome(plan, (), Ticket(lineage, *plan.winner.position))
    finally:
        await store.close()


async def follow(config: Config, ticket: Ticket) -> Summary:
    """Make this node, another survivor, join the lineage that the winner has started.

    Its log stays, and the new leader overwrites what differs, as after any election. Raises the
    errors of `export`, and RecoveryRefused if this node's log is newer than the winner's.
    """
    store = await _open(config)
    try:
        summary = await _summary(store, config.cluster.data_dir)
        if summary.lineage != ticket.lineage:
            ticket.check(summary)
            if 0 < summary.needs_index <= ticket.last_index:  # The winner can supply its snapshot.
                summary = Summary.of(store.identity, await store.load(0))
                ticket.check(summary)
            await _repair(store)
            await store.snapshots.discard_beyond(ticket.last_index)
            if summary.needs_index:
                await discard_log(store)
            stored = await store.load(0)
            if summary.last_index < stored.last_index:
                raise RecoveryRefused(
                    f"the log of {summary.node_id} has impossible terms from entry "
                    f"{summary.last_index + 1} on",
                    hint="Empty its data directory, and add it again on the new leader.",
                )
            hard_state = None  # It stays unchanged, unless its term is implausible.
            if summary.term < stored.hard_state.term:
                hard_state = evolve(stored.hard_state, term=summary.term, vote=None)
            await store.recover(ticket.lineage, Write(sequence=0, hard_state=hard_state))
        return summary
    finally:
        await store.close()


async def _open(config: Config) -> FileStore:
    cluster = config.cluster
    _require_log(cluster.data_dir)
    return await open_store(cluster.data_dir, cluster.node_id)


async def _summary(store: FileStore, data_dir: Path, kept: KeptLog | None = None) -> Summary:
    """Return what `_repair` would, from a scratch copy, so that the node's files do not change.

    The copy consists of hard links, which is safe because a store writes only to files that it has
    created.
    """
    scratch = data_dir / SCRATCH
    try:
        await store.snapshots.do(partial(_link_data, data_dir, scratch))
        copy = await open_store(scratch, node_id=None)
        try:
            return await _repair(copy, kept)
        except DataDamaged as error:
            if kept is None and (names := kept_names(data_dir)):
                error.hint = f"To use a set-aside log, add --from-log {' or '.join(names)}."
            raise
        finally:
            await copy.close()
    finally:
        files.remove(scratch)


def _link_data(data_dir: Path, scratch: Path) -> None:
    files.remove(scratch)
    files.make_directory(scratch)
    log, snapshots = data_dir / DIRECTORY, data_dir / SNAPSHOTS_DIRECTORY
    logs = set_aside.kept_logs(log, files.ASIDE_PREFIX)
    for path in (log, *logs, snapshots, *snapshots.iterdir()):
        if path.is_dir():
            set_aside.link_files(path, scratch / path.relative_to(data_dir))
    if identity := read_identity(log):
        write_identity(scratch / DIRECTORY, identity)


async def _repair(store: FileStore, kept: KeptLog | None = None) -> Summary:
    """Repair what a start would, using the set-aside files, and summarize the result.

    With `kept`, the log is rolled back to that first. Raises DataDamaged if no data are left.
    """
    missing = missing_from(await store.load(0))
    await record_found_corruption(store, Random())
    if kept is not None:
        await roll_back(store, kept)
        missing = f"it was rolled back to {kept.name}"
    await store.snapshots.reinstate()
    has_snapshot = True
    try:
        await align_with_snapshot(store, read_through)
    except SnapshotMissing:
        has_snapshot = False
    await salvage(store)
    stored = await store.load(0)
    if not stored.last_index and missing:
        raise DataDamaged(f"this node has no usable data: {missing}", hint=NOTHING_REPAIRED)
    if not store.identity.cluster_id or not stored.last_index:
        raise NotInitialized(
            f"{store.identity.node_id} belongs to no cluster, so there is nothing to recover"
        )
    for info in store.snapshots.available:
        if info.place.index > stored.last_index:  # It was skipped as undecodable: report that.
            await store.snapshots.restore(info, read_through)
    summary = Summary.of(store.identity, stored)
    if has_snapshot:
        return evolve(summary, missing=missing or summary.missing)
    if await _last_resort(store):
        missing = "the only snapshot that reaches the start of the log was discarded as wrong"
        return evolve(summary, needs_index=stored.first_index - 1, missing=missing)
    older, _ = await newest_valid_snapshot(store, 0, read_through)
    return summary.without_log(older)


async def _last_resort(store: FileStore) -> SnapshotInfo | None:
    """Return the newest discarded snapshot whose last entry is in the log."""
    log, discarded = log_of(await store.load(0)), await store.snapshots.discarded()
    return next((it for it in discarded if log.term_at(it.place.index) == it.place.term), None)


async def _read_directory(data_dir: Path) -> Summary:
    _require_log(data_dir)
    store = await open_store(data_dir, node_id=None)
    try:
        return await _summary(store, data_dir)
    finally:
        await store.close()


def _require_log(data_dir: Path) -> None:
    if not any((data_dir / name).exists() for name in (DIRECTORY, IDENTITY_FILE)):
        raise NotInitialized(f"there is no {DIRECTORY} in {data_dir}")


def _read_file(path: Path) -> Summary:
    try:
        with path.open("rb") as file:
            text = file.read(MAX_SUMMARY_BYTES)
        return from_json(text.decode(), str(path))
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidArgument(f"{path} cannot be read: {error}") from error


async def answering_members(
    members: Sequence[Member], last_ips: Mapping[str, Sequence[str]] | None = None
) -> tuple[Member, ...]:
    """Return the members whose address accepts a connection, as even a frozen process does.

    `last_ips` has what host names last resolved to, since members go on without a name server.
    """
    network = TcpNetwork(DIAL_SECONDS)
    found: set[str] = set()

    async def dial(member: Member, address: str) -> None:
        with trio.move_on_after(DIAL_SECONDS):
            try:
                stream = await network.dial(address)
            except OSError:
                return
            found.add(member.id)
            await trio.aclose_forcefully(stream)

    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(dial, member, member.address)
            with suppress(ValueError):  # A faulty leader can commit any address.
                host, port = parse_address(member.address)
                for ip in (last_ips or {}).get(host, ()):
                    nursery.start_soon(dial, member, format_address(ip, port))
    return tuple(member for member in members if member.id in found)
