"""Reading survivors' data directories, dialling who is left out, and beginning the new lineage."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random

import trio
from attrs import evolve, frozen

from nefia.base.errors import DataDamaged, InvalidArgument, NotInitialized, RecoveryRefused
from nefia.base.streams import TcpNetwork
from nefia.config import Config
from nefia.raft.configuration import Member
from nefia.raft.effects import Write
from nefia.raft.entries import NOTHING, Healing
from nefia.raft.healing import GENERATION_BITS
from nefia.storage.file_store import FileStore, open_store
from nefia.storage.log_files import DIRECTORY
from nefia.storage.log_reading import STATE_MISSING, STATE_OLD
from nefia.storage.recovery.decide import RecoveryPlan, Summary, Ticket, from_json, make_plan
from nefia.storage.restoring import (
    NOTHING_REPAIRED,
    SnapshotMissing,
    begin_behind_snapshot,
    log_of,
    missing_from,
    newest_sound_snapshot,
    note_damage,
    salvage,
)
from nefia.storage.snapshots import read_through
from nefia.storage.state_files import IDENTITY_FILE
from nefia.storage.store import Stored

LINEAGE_BYTES = 8
DIAL_SECONDS = 2.0
MAX_SUMMARY_BYTES = 1024 * 1024


@frozen
class RecoveryRequest:
    """What the command line says: other survivors as data directories and as summary files."""

    lost: Collection[str] = ()
    data_dirs: Sequence[Path] = ()
    summaries: Sequence[Path] = ()
    reason: str = ""


@frozen
class RecoveryOutcome:
    """`answering`: members that still answer, which forbids it. `ticket`: None if nothing was
    written."""

    plan: RecoveryPlan
    answering: tuple[Member, ...]
    ticket: Ticket | None


async def export(config: Config) -> Summary:
    """The summary of this node, whose daemon must not run.

    Raises NotInitialized, DataInUse, and what opening a damaged or foreign directory raises.
    """
    store = await _open(config)
    try:
        return await _summary(store)
    finally:
        await store.close()


async def recover(
    config: Config,
    request: RecoveryRequest,
    *,
    plan_only: bool,
    show: Callable[[Sequence[Summary]], None] = lambda _: None,
) -> RecoveryOutcome:
    """Plan, and unless `plan_only` make this node the beginning of a new lineage of its cluster.

    `show` is given the survivors before anything is decided. The change is one transaction: after a
    crash at any moment either all of it is there or nothing. Raises as `export` and `make_plan` do,
    and RecoveryRefused if a member that is to stay off answers.
    """
    others = [await _read_directory(path) for path in request.data_dirs]
    others += [_read_file(path) for path in request.summaries]
    store = await _open(config)
    try:
        me = await _summary(store)
        show((me, *others))
        plan = make_plan(
            me,
            others,
            request.lost,
            address=config.cluster.advertise_addr,
            reason=request.reason,
            utc_ms=time.time_ns() // 1_000_000,
        )
        answering = await _answering(plan.absent)
        if plan_only:
            return RecoveryOutcome(plan, answering, None)
        if answering:
            first = answering[0]
            raise RecoveryRefused(
                f"{first.id} is not off: something answers at {first.address}",
                hint=f"if the cluster's majority lives, nothing has to be recovered; else stop "
                f"{first.id} and keep it off",
            )
        # As at every start: should what follows fail, the node heals in the cluster that there was.
        await note_damage(store, Random())
        if me.uses_discarded:
            await store.snapshots.reinstate_discarded()
        elif me.needs_index:
            await _discard_log(store)
        await begin_behind_snapshot(store, read_through)
        lineage = secrets.token_hex(LINEAGE_BYTES)
        await store.recover(lineage, plan.write)
        return RecoveryOutcome(plan, (), Ticket(lineage, *plan.winner.position))
    finally:
        await store.close()


async def follow(config: Config, ticket: Ticket) -> Summary:
    """Have this node, another survivor, take part in the lineage that the winner has begun.

    Its own log stays; the new leader replaces what differs, as after any election. Raises as
    `export` does, and RecoveryRefused if this node's log is newer than the one that has won.
    """
    store = await _open(config)
    try:
        summary = await _summary(store)
        if summary.lineage != ticket.lineage:
            ticket.check(summary)
            if 0 < summary.needs_index <= ticket.last_index:  # The winner can supply its snapshot.
                summary = Summary.of(store.identity, await store.load(0))
                ticket.check(summary)
            await note_damage(store, Random())
            if summary.needs_index:
                await _discard_log(store)
            stored = await store.load(0)
            if summary.last_index < stored.last_index:
                raise RecoveryRefused(
                    f"from entry {summary.last_index + 1} on {summary.node_id} has terms that no "
                    "leader can have had",
                    hint="empty its data directory, and add the node anew on the new leader",
                )
            hard_state = None  # it stays, unless its term is none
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


async def _summary(store: FileStore) -> Summary:
    """Of what the node has, with the files that were set aside. Raises DataDamaged if nothing.

    It changes only what a start would repair too.
    """
    await _use_set_aside(store)
    stored = await store.load(0)
    base_index = stored.first_index - 1
    try:
        place, _ = await newest_sound_snapshot(store, base_index, read_through, set_aside=False)
    except SnapshotMissing:
        return await _summary_without_snapshot(store, stored)
    if place is None and not stored.last_index and (missing := missing_from(stored)):
        raise DataDamaged(f"nothing is left here: {missing}", hint=NOTHING_REPAIRED)
    if not store.identity.cluster_id or (place is None and not stored.last_index):
        raise NotInitialized(
            f"{store.identity.node_id} belongs to no cluster, so there is nothing to recover"
        )
    summary, log = Summary.of(store.identity, stored), log_of(stored)
    if place is None or log.term_at(place.index) == place.term:
        return summary
    return summary.beginning_behind(place)


async def _summary_without_snapshot(store: FileStore, stored: Stored) -> Summary:
    summary, log = Summary.of(store.identity, stored), log_of(stored)
    discarded = [info.place for info in await store.snapshots.discarded()]
    newest = max(discarded, key=lambda place: place.index, default=None)
    if newest is not None and log.term_at(newest.index) == newest.term:
        missing = "only a snapshot that was discarded as wrong reaches it"
        return evolve(summary, needs_index=log.base_index, missing=missing)
    older, _ = await newest_sound_snapshot(store, 0, read_through, set_aside=False)
    return summary.without_log(older)


async def _use_set_aside(store: FileStore) -> None:
    """Take back the snapshots and entries in suspect files that are sound after all."""
    await store.snapshots.reinstate()
    stored = await store.load(0)
    if stored.damage in (STATE_MISSING, STATE_OLD) or stored.hard_state.healing is not None:
        await note_damage(store, Random())
        with suppress(SnapshotMissing):
            await begin_behind_snapshot(store, read_through)
        await salvage(store)


async def _discard_log(store: FileStore) -> None:
    """Set aside a log that no snapshot reaches. The node then counts for nothing until repaired."""
    stored = await store.load(0)
    healing = Healing(secrets.randbits(GENERATION_BITS) + 1)
    await store.write(Write(0, evolve(stored.hard_state, healing=healing), snapshot=NOTHING))


async def _read_directory(data_dir: Path) -> Summary:
    _require_log(data_dir)
    store = await open_store(data_dir, node_id=None)
    try:
        return await _summary(store)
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


async def _answering(members: Sequence[Member]) -> tuple[Member, ...]:
    """Those at whose address a connection is accepted, by a stopped process too."""
    network = TcpNetwork(DIAL_SECONDS)
    found: set[str] = set()

    async def dial(member: Member) -> None:
        with trio.move_on_after(DIAL_SECONDS):
            try:
                stream = await network.dial(member.address)
            except OSError:
                return
            found.add(member.id)
            await trio.aclose_forcefully(stream)

    async with trio.open_nursery() as nursery:
        for member in members:
            nursery.start_soon(dial, member)
    return tuple(member for member in members if member.id in found)
