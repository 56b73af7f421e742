"""`nefia snapshot`: back up, inspect and restore the replicated state."""

import os
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from nefia.api.cluster import (
    GetHistory,
    GetMembers,
    GetStatus,
    SnapshotRecords,
    SnapshotRestore,
    TakeSnapshot,
    no_old_rights,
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
)
from nefia.base.text import format_duration, listed
from nefia.cli.confirmation import with_losses_confirmed
from nefia.cli.framework import (
    LEADER_WAIT_SECONDS,
    Group,
    NefiaCommand,
    Setup,
    pass_setup,
    with_retries,
)
from nefia.cli.options import forward_option, timeout_option, yes_option
from nefia.cli.output import (
    joined,
    label_of,
    line,
    note,
    show,
    show_data,
    show_fields,
    show_table,
    write_data,
)
from nefia.cli.paging import all_pages
lazy from nefia.api.status import Status
lazy from nefia.cli.feature_parts import command_parts
lazy from nefia.cli.formats import to_yaml
lazy from nefia.cli.snapshot.commands_of_hosts import about_commands
lazy from nefia.cli.snapshot.key_changes import changes
lazy from nefia.client.admin_client import Answer
lazy from nefia.state.commands.cluster import VpnInRestore
lazy from nefia.state.records import AccessPolicy
lazy from nefia.state.restore import encode_step, steps
lazy from nefia.storage.snapshot.backup import Summary, newest_in, opened, summarize
lazy from nefia.storage.snapshot.backup import save as write
lazy from nefia.storage.snapshot.format import SnapshotInfo

SNAPSHOT_TIMEOUT_SECONDS = 600.0
"""A snapshot of a million tasks takes several seconds on a busy machine."""

RESTORE_ID_BYTES = 8
CATCH_UP_SECONDS = 5.0
"""How long a backup waits until this node has the leader's state. An election takes less."""
RETRY_SECONDS = 0.5
POLL_SECONDS = 0.02
MAX_NAMES = 200
MINUTES_PER_DAY = 24 * 60
VPN_STAYS = "The VPN's devices, people, rules and DNS stay as they are."

_FILE = click.argument("file", type=click.Path(path_type=Path))


@click.group(cls=Group)
def snapshot() -> None:
    """Save, inspect and restore the replicated state, without the configuration and the keys."""


@snapshot.command()
@_FILE
@timeout_option
@pass_setup
def save(setup: Setup, file: Path) -> None:
    """Save the replicated state to FILE, unencrypted, and verify it.

    FILE has the state that this node has applied. If no daemon is running, it has the newest
    snapshot on disk.
    """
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
@click.option(
    "--policy", is_flag=True, help="Print a tunnel's access policy, for nefia tunnel access apply."
)
@click.option("--service", metavar="NAME", help="The tunnel for --policy, if there are several.")
def inspect(file: Path, policy: bool, service: str | None) -> None:
    """Verify the snapshot in FILE, and show what it holds."""
    if service and not policy:
        raise InvalidArgument("--service needs --policy")
    summary = summarize(file)
    if policy:
        _print_policy(summary, service)
        return
    shown = described(summary)
    if show_data(shown):
        return
    kinds = shown.pop("kinds")
    show_fields({label_of(key): joined(value) for key, value in shown.items()})
    rows = [[kind, sizes["count"], sizes["bytes"]] for kind, sizes in kinds.items()]
    show_table(["KIND", "COUNT", "BYTES"], rows)


def _print_policy(summary: Summary, service: str | None) -> None:
    policies = {each.service: AccessPolicy() for each in summary.peers}
    for each in summary.policies:
        if each.service not in policies or not policies[each.service].is_restricted:
            policies[each.service] = each.policy
    tunnels = sorted(policies)
    if not tunnels:
        raise NotFound("the snapshot has neither access rules nor peers of any tunnel")
    if service is None and len(tunnels) > 1:
        hint = f"choose one with --service: {listed(tunnels)}"
        raise InvalidArgument("the snapshot has several tunnels", hint=hint)
    if service is not None and service not in policies:
        raise NotFound(f"the snapshot has no tunnel {service}", hint=f"it has {listed(tunnels)}")
    parts = command_parts()
    if not parts:
        raise NotFound("this nefia was built without the hub, so it cannot print a policy")
    values = parts[0].policy_document(policies[service or tunnels[0]])
    if not show_data(values):
        write_data(to_yaml(values, sys.stdout.encoding))


@snapshot.command()
@_FILE
@click.option("--dry-run", is_flag=True, help="Only check FILE and show what would be done.")
@click.option("--force", is_flag=True, help="Restore even a snapshot of another cluster.")
@click.option(
    "--without-vpn", is_flag=True, help="Take nothing of the VPN from another cluster's snapshot."
)
@click.option("--old-rights", is_flag=True, hidden=True)
@yes_option
@forward_option
@timeout_option
@pass_setup
def restore(
    setup: Setup,
    file: Path,
    dry_run: bool,
    force: bool,
    without_vpn: bool,
    old_rights: bool,
    yes: bool,
) -> None:
    """Replace all sessions, tasks and kv keys with those in FILE.

    The VPN's devices, people, rules and DNS stay as they are. Only a cluster that has never had a
    device takes the VPN from another cluster's snapshot. It shows the date of FILE and the keys
    that differ, and asks. Without a terminal it needs --yes.

    The data goes through the Raft log in batches, and takes effect on all nodes at once with the
    last batch. Members and history are kept, and request ids are forgotten. A new epoch begins, so
    every later term, task token and version of a key is larger than any earlier one. The services
    restart, which interrupts running jobs, and the VPN for a moment.
    """
    if old_rights:
        raise no_old_rights("--old-rights")
    summary = summarize(file)
    info = summary.info
    status = setup.call(GetStatus())
    _check_cluster(info, status, force)
    _check_application(info)
    consistency = "local" if dry_run else "linearizable"  # A dry run needs no leader.
    read = partial(all_pages, setup, SnapshotRecords(), consistency=consistency)
    present = with_retries(read).result
    vpn = "keep" if without_vpn else _fate_of_vpn(summary, status, has_peers=present.has_peers)
    counts = {each.kind: each.count for each in info.kinds}
    what = f"{counts.get('session', 0)} sessions and {counts.get('task', 0)} tasks of {info.id}"
    if keys := counts.get("key_value"):
        what = f"{keys} kv keys, {what}"
    tell = line if dry_run else note
    tell(
        f"{file} has the state of {dated(summary)}. All later changes of sessions, tasks and kv "
        "keys would be lost."
    )
    differences = changes(file, present)
    for sentence in differences:
        tell(f"  {sentence}")
    for sentence in about_commands(summary):
        tell(sentence)
    tell(_about_fill(summary) if vpn == "fill" else VPN_STAYS)
    tell("The services would restart, which interrupts the VPN for a moment.")
    if status.services:
        tell("Any running jobs would be interrupted, also those of a service with finishes_jobs.")
    result = {"changed": not dry_run, "snapshot": described(summary), "differences": differences}
    replaced = "all sessions, tasks and kv keys"
    if dry_run:
        show(result, f"{file} is valid. {what} would replace {replaced}; nothing was changed.")
        return
    restore_id = os.urandom(RESTORE_ID_BYTES).hex()
    with opened(file, check=False) as (_, records):  # `steps` checks them.
        for number, step in enumerate(steps(restore_id, records, info.place.term, vpn)):
            send = partial(_send_step, setup, f"restore-{restore_id}-{number}")
            request = SnapshotRestore(encode_step(step))
            with_losses_confirmed(send, request, f"Replace {replaced}?", yes=yes)
    problem = _await_epoch(setup, status.term)
    show(result, f"Restored {what}, and its VPN." if vpn == "fill" else f"Restored {what}.")
    if problem:
        note(f"warning: the services may not have restarted yet: {problem}. See nefia status.")


def _send_step(setup: Setup, request_id: str, request: SnapshotRestore) -> None:
    with_retries(partial(setup.call, request, request_id=request_id))


def _fate_of_vpn(summary: Summary, status: Status, *, has_peers: bool) -> VpnInRestore:
    """Decide whether this cluster takes the snapshot's VPN. Raises Conflict.

    The cluster's id comes first. A hub whose peers are all in its file has no record of a peer, and
    must not get its old rules back.
    """
    if summary.info.described.cluster_id == status.cluster_id or not summary.peers:
        return "keep"
    if has_peers:
        raise Conflict(
            "the snapshot has the VPN of another cluster, and this cluster has peers of its own",
            changed=False,
            hint="to restore only sessions, tasks and keys, add --without-vpn. To bring the other "
            "cluster's VPN back, run nefia restore with its backup on a new machine",
        )
    return "fill"


def _about_fill(summary: Summary) -> str:
    """Count what a cluster that has never had a peer would get."""
    counts = {each.kind: each.count for each in summary.info.kinds}
    devices = [each for each in summary.peers if not (each.is_removed or each.is_undone)]
    return (
        f"This cluster has never had a device, so it would take the snapshot's VPN: {len(devices)} "
        f"devices, {counts.get('person', 0)} people, the access rules of "
        f"{counts.get('tunnel_access', 0)} tunnels and the DNS of {counts.get('tunnel_dns', 0)}. "
        "Devices that were removed after the snapshot would work again. A tunnel that gets devices "
        "would get the snapshot's rules, defaults and DNS instead of its own. People whom both "
        "clusters know would keep the limits of both."
    )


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
