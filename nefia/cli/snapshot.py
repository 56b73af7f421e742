"""`nefia snapshot`: back up, inspect and restore the replicated state.

A restore must not give back VPN access that was taken away after the snapshot. So by default it
keeps the cluster's present *rights*: the people, the access rules, and each peer's group and
expiry.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from nefia.api.cluster import (
    GetHistory,
    GetMembers,
    GetStatus,
    SnapshotRestore,
    SnapshotRights,
    TakeSnapshot,
)
from nefia.api.members import SnapshotTaken
from nefia.base.errors import (
    Conflict,
    InvalidArgument,
    NefiaError,
    NoDaemon,
    NoLeader,
    NoQuorum,
    NotFound,
    OtherCluster,
    OtherMachine,
    OutcomeUnknown,
    RecoveryRefused,
)
from nefia.base.text import format_duration, parse_address
from nefia.cli.confirmation import confirm
from nefia.cli.framework import (
    LEADER_WAIT_SECONDS,
    Group,
    NefiaCommand,
    Setup,
    pass_setup,
    with_retries,
)
from nefia.cli.options import forward_option, timeout_option, yes_option
from nefia.cli.output import joined, label_of, line, note, show, show_data, show_fields, show_table
from nefia.cli.paging import all_pages, all_peers

if TYPE_CHECKING:
    from nefia.admin.client import Answer
    from nefia.api.status import Status
    from nefia.state.tunnels.rights import Rights
    from nefia.storage.snapshot.backup import Summary
    from nefia.storage.snapshot.format import SnapshotInfo

SNAPSHOT_TIMEOUT_SECONDS = 600.0
"""A snapshot of a million tasks takes several seconds on a busy machine."""

RESTORE_ID_BYTES = 8
CATCH_UP_SECONDS = 5.0
"""How long a backup waits until this node has the leader's state. An election takes less."""
RETRY_SECONDS = 0.5
POLL_SECONDS = 0.02
MAX_NAMES = 200
MINUTES_PER_DAY = 24 * 60
PRESENT_RIGHTS = (
    "The present people, access rules and groups would stay, and each peer would get the earlier "
    "of its two expiries. Peers that were enabled since would stay enabled. --old-rights brings "
    "back the snapshot's rights instead."
)
OLD_RIGHTS = (
    "The people, access rules, groups and expiries would return to those of the snapshot. That can "
    "give back access that was taken away since."
)

_FILE = click.argument("file", type=click.Path(path_type=Path))


@click.group(cls=Group)
def snapshot() -> None:
    """Back up, inspect and restore the replicated state."""


@snapshot.command()
@_FILE
@timeout_option
@pass_setup
def save(setup: Setup, file: Path) -> None:
    """Back up the replicated state to FILE, and verify it.

    The backup has the state that this node has applied. If no daemon is running, it is the newest
    snapshot on disk. The command fails if the file may be out of date, although it has written it.
    """
    from nefia.storage.snapshot.backup import save as write

    source, saved_ms = current_snapshot(setup, setup.load().data_dir)
    summary = write(source, file, saved_ms)
    info = summary.info
    records = sum(each.count for each in info.kinds)
    done = f"Snapshot {info.id} is in {file}: {records} records, {file.stat().st_size} bytes."
    show(described(summary), done)
    if not saved_ms:
        raise outdated_copy()


def outdated_copy() -> Conflict:
    """Return the error for a backup that is written, since it may be the best that is left."""
    return Conflict(
        "the backup is written, but may lack acknowledged changes",
        changed=True,
        hint="make another on a running node that has caught up",
    )


def current_snapshot(setup: Setup, data_dir: Path) -> tuple[Path, int]:
    """Return the directory of this node's newest state, and the UTC time at which that was the
    cluster's state. If the cluster may have later changes, the time is 0 and a note says why."""
    from nefia.storage.snapshot.backup import newest_in

    try:
        why_stale = _catch_up(setup)
        saved_ms = 0 if why_stale else time.time_ns() // 1_000_000
        taken = _take(setup).result
    except NoDaemon:
        newest = newest_in(data_dir)
        note(
            "No daemon is running here, so this is its newest snapshot. Later changes are not in "
            "it."
        )
        return newest, 0
    if why_stale:
        note(f"This node's state may lack later changes: {why_stale}.")
    return data_dir / "snapshots" / f"{taken.term}-{taken.index}", saved_ms


def _take(setup: Setup) -> Answer[SnapshotTaken]:
    return setup.answer(TakeSnapshot(), timeout=setup.timeout or SNAPSHOT_TIMEOUT_SECONDS)


def _catch_up(setup: Setup) -> str:
    """Wait until this node has applied all committed changes. Return "", or why it may not have."""
    deadline = time.monotonic() + CATCH_UP_SECONDS
    wanted_index = 0
    while True:
        try:
            wanted_index = wanted_index or _leaders_last_index(setup)
            if setup.call(GetStatus()).applied_index >= wanted_index:
                return ""
            why = "it has not caught up with the leader"
            pause = POLL_SECONDS
        except (NoLeader, NoQuorum, OutcomeUnknown) as error:
            why = error.message
            pause = RETRY_SECONDS
        except NefiaError as error:
            return error.message
        if time.monotonic() >= deadline:
            return why
        time.sleep(pause)


def _leaders_last_index(setup: Setup) -> int:
    """Return an index that covers every acknowledged change."""
    # Only a leader that has a quorum answers a linearizable read.
    setup.call(GetHistory(limit=1))
    if (status := setup.call(GetStatus())).is_leader:
        return status.applied_index  # A node without a cluster has no `members`.
    view = setup.call(GetMembers())
    for member in view.members:
        if member.id == view.source and member.state == "Leader":
            return member.match_index or 0
    raise NoLeader("the leader does not answer")


@snapshot.command()
@_FILE
def inspect(file: Path) -> None:
    """Verify the backup in FILE, and show what it holds."""
    from nefia.storage.snapshot.backup import summarize

    shown = described(summarize(file))
    if show_data(shown):
        return
    kinds = shown.pop("kinds")
    show_fields({label_of(key): joined(value) for key, value in shown.items()})
    rows = [[kind, sizes["count"], sizes["bytes"]] for kind, sizes in kinds.items()]
    show_table(["KIND", "COUNT", "BYTES"], rows)


@snapshot.command()
@_FILE
@click.option("--dry-run", is_flag=True, help="Only check FILE and show what would be done.")
@click.option("--force", is_flag=True, help="Restore even a snapshot of another cluster.")
@click.option(
    "--old-rights",
    is_flag=True,
    help="Also bring back the access rules, groups and expiries in FILE.",
)
@yes_option
@forward_option
@timeout_option
@pass_setup
def restore(
    setup: Setup, file: Path, dry_run: bool, force: bool, old_rights: bool, yes: bool
) -> None:
    """Replace all sessions, tasks, kv keys and tunnel peers with those in FILE.

    The present people, access rules and groups stay, and a peer gets the earlier of two expiries.
    It shows the date of FILE, the rights and settings that differ and the tunnel peers that would
    be dropped, and asks. Without a terminal it needs --yes.

    The data goes through the Raft log in batches, and takes effect on all nodes at once with the
    last batch. Members and history are kept, and request ids are forgotten. A new epoch begins, so
    every later term, task token and version of a key is larger than any earlier one. Tunnel peers
    that were removed stay removed. The services restart, which interrupts running jobs, and the VPN
    for a moment.
    """
    from nefia.cli.snapshot_changes import changes
    from nefia.state.restore import encode_step, steps
    from nefia.storage.snapshot.backup import opened, summarize

    summary = summarize(file)
    info = summary.info
    status = setup.call(GetStatus())
    _check_cluster(info, status, force)
    _check_application(info)
    counts = {each.kind: each.count for each in info.kinds}
    what = f"{counts.get('session', 0)} sessions and {counts.get('task', 0)} tasks of {info.id}"
    if keys := counts.get("key_value"):
        what = f"{keys} kv keys, {what}"
    if peers := counts.get("tunnel_peer"):
        what = f"{peers} tunnel peers, {what}"
    tell = line if dry_run else note
    tell(f"{file} has the state of {dated(summary)}. All later changes would be lost.")
    present = _present_rights(setup, dry_run=dry_run)
    kept = [] if old_rights else present
    for sentence in _dropped_peers(setup, summary, status, kept):
        tell(sentence)
    for sentence in _about_rights(setup, summary, present, dry_run=dry_run, old_rights=old_rights):
        tell(sentence)
    others = changes(setup, file, kept, info.described.cluster_ms, dry_run=dry_run)
    if others:
        tell("Besides the peers and the rights:")
        for sentence in others:
            tell(f"  {sentence}")
    tell("The services would restart, which interrupts the VPN for a moment.")
    if status.services:
        tell("Any running jobs would be interrupted, also those of a service with finishes_jobs.")
    result = {"changed": not dry_run, "snapshot": described(summary), "differences": others}
    if dry_run:
        replaced = "all sessions, tasks, kv keys and tunnel peers"
        show(result, f"{file} is valid. {what} would replace {replaced}; nothing was changed.")
        return
    question = "Replace all sessions, tasks, kv keys and tunnel peers?"
    confirm(question, yes=yes, refusal=RecoveryRefused)
    restore_id = os.urandom(RESTORE_ID_BYTES).hex()
    with opened(file, check=False) as (_, records):  # `steps` checks them.
        made = steps(restore_id, records, info.place.term, kept)
        for number, step in enumerate(made):
            send = partial(setup.call, SnapshotRestore(encode_step(step), old_rights))
            with_retries(partial(send, request_id=f"restore-{restore_id}-{number}"))
    problem = _await_epoch(setup, status.term)
    show(result, f"Restored {what}.")
    if problem:
        note(f"warning: the services may not have restarted yet: {problem}. See nefia status.")


def _present_rights(setup: Setup, *, dry_run: bool) -> list[Rights]:
    from nefia.state.tunnels.rights import decode_rights

    consistency = "local" if dry_run else "linearizable"  # A dry run needs no leader.
    pages = with_retries(partial(all_pages, setup, SnapshotRights(), consistency=consistency))
    return decode_rights(pages.result.records)


def _about_rights(
    setup: Setup, summary: Summary, present: list[Rights], *, dry_run: bool, old_rights: bool
) -> Iterator[str]:
    """Yield the preview's lines about the rights."""
    from nefia.cli.snapshot_rights import differences, openings

    saved = (*summary.peers, *summary.rights, *summary.disabled)
    saved_ms = summary.info.described.cluster_ms
    ports = _member_ports(summary.info)
    cases = [*differences(saved, present, saved_ms, old_rights=old_rights, member_ports=ports)]
    if not saved and not cases:
        return
    yield OLD_RIGHTS if old_rights else PRESENT_RIGHTS
    yield from (f"  {each}" for each in cases)
    if old_rights and present:
        yield from (f"warning: {it}" for it in openings(setup, saved, present, dry_run=dry_run))
    yield "All invitations and sign-ins would end."


def _member_ports(info: SnapshotInfo) -> set[int]:
    ports = set()
    for member in info.place.configuration.members:
        with suppress(ValueError):  # A node without a cluster has no address.
            _, port = parse_address(member.address)
            ports.add(port)
    return ports


def _dropped_peers(
    setup: Setup, summary: Summary, status: Status, rights: Sequence[Rights]
) -> Iterator[str]:
    """Yield a sentence for each tunnel with peers that are not active after the restore."""
    from attrs import evolve

    from nefia.state.records import TunnelPeer
    from nefia.state.tunnels.rights import with_rights

    merged = with_rights(summary.peers, rights, summary.info.described.cluster_ms)
    after = evolve(summary, peers=tuple(each for each in merged if isinstance(each, TunnelPeer)))
    kept = {(p.service, p.public_key) for p in after.active_peers(time.time_ns() // 1_000_000)}
    for name in (each.name for each in status.services):
        try:
            dropped = [
                peer.name
                for peer in all_peers(setup, name, consistency="local").result.peers
                if peer.source == "cluster"
                and peer.state != "expired"
                and (name, peer.public_key) not in kept
            ]
        except (InvalidArgument, NotFound):  # The service is no tunnel.
            continue
        except NefiaError as error:  # A broken tunnel must not prevent a restore.
            yield f"The peers of {name} cannot be compared: {error.message}."
        else:
            yield f"Peers of {name} that would be dropped: {named(dropped)}."


def dated(summary: Summary) -> str:
    """Return the date of a backup, with its age."""
    minutes = (time.time() - summary.utc_ms / 1000) // 60
    if not summary.utc_ms or minutes < 1:
        return summary.date
    is_old = minutes >= 2 * MINUTES_PER_DAY
    age = f"{minutes // MINUTES_PER_DAY:.0f} days" if is_old else format_duration(minutes * 60)
    return f"{summary.date} ({age} ago)"


def named(names: Sequence[str]) -> str:
    """List the first `MAX_NAMES` names, and count the rest."""
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more or "none"


def _await_epoch(setup: Setup, before: int) -> str:
    """Wait for the election that follows a restore, so that the next command finds a leader.

    Returns why no election was seen, or "".
    """
    deadline = time.monotonic() + LEADER_WAIT_SECONDS
    while time.monotonic() < deadline:
        try:
            status = setup.call(GetStatus())
        except NefiaError as error:
            return error.message
        if status.term > before and status.leader_id:
            return ""
        time.sleep(POLL_SECONDS)
    return f"no leader was elected within {format_duration(LEADER_WAIT_SECONDS)}"


def _check_cluster(info: SnapshotInfo, status: Status, force: bool) -> None:
    its = info.described.cluster_id
    ours = status.cluster_id
    if its != ours and not force:
        raise OtherCluster(
            f"the snapshot is from the cluster {its}, but this cluster is {ours}",
            hint="to restore it anyway, add --force",
        )


def _check_application(info: SnapshotInfo) -> None:
    """Refuse a snapshot with an embedded state machine, since restoring only part is unsound."""
    if any(each.kind == "application" for each in info.kinds):
        raise OtherMachine(
            "the snapshot holds the state of an embedding program's state machine, which cannot "
            "be restored into a cluster",
            hint="see docs/reference/python.md#limits-of-embedding",
        )


def described(summary: Summary) -> dict[str, Any]:
    """Describe a snapshot as JSON."""
    info = summary.info
    return {
        "id": info.id,
        "date": summary.date if summary.utc_ms else None,
        "cluster_id": info.described.cluster_id,
        "index": info.place.index,
        "term": info.place.term,
        "version": info.described.version,
        "format": info.format,
        "members": sorted(info.place.configuration.ids),
        "bytes": info.data_bytes,
        "kinds": {
            each.kind: {"count": each.count, "bytes": each.size_bytes} for each in info.kinds
        },
    }


@click.command(cls=NefiaCommand, name="snapshot")
@timeout_option
@pass_setup
def take(setup: Setup) -> None:
    """Take a snapshot on this node, and compact its log."""
    answer = _take(setup)
    taken = answer.result
    show(answer, f"Snapshot {taken.term}-{taken.index} is taken: {taken.bytes} bytes.")
