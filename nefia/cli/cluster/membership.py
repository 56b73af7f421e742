"""`nefia cluster add-peer` and `remove-peer`."""

from __future__ import annotations

from typing import Any

import click

from nefia.cli.cluster.status import (
    joined,
)
from nefia.cli.completion import node_ids
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import argument_or_option, changing
from nefia.cli.output import (
    Spinner,
    label_of,
    line,
    note,
    show_table,
)

MEMBERSHIP_TIMEOUT_SECONDS = 150.0
"""Longer than the leader itself takes at most to add a node and have it catch up."""

member_id = argument_or_option("id", "The member's id.", key="node_id", complete=node_ids)
reason_option = click.option("--reason", help="For the history and the log.")
dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Check, show voters and quorum before and after, and stop."
)


@click.command(cls=NefiaCommand)
@argument_or_option("id", "The new node's id.", key="node_id")
@click.option("--addr", required=True, metavar="HOST:PORT", help="Where other nodes dial it.")
@click.option("--no-preflight", is_flag=True, help="Do not dial it first to check that it fits.")
@click.option("--no-wait", is_flag=True, help="Do not wait until it is a voter.")
@dry_run_option
@reason_option
@changing
@pass_setup
def add_peer(
    setup: Setup,
    /,
    node_id: str,
    addr: str,
    no_preflight: bool,
    no_wait: bool,
    dry_run: bool,
    reason: str | None,
    timeout: float | None,
    **common: Any,
) -> None:
    """Add a node: as a learner at first, as a voter once it has caught up."""
    with Spinner(f"adding {node_id}", lambda: _progress_of(setup, node_id)):
        result = setup.change(
            "add_peer",
            forward=setup.forward,
            id=node_id,
            addr=addr,
            preflight=False if no_preflight else None,
            wait=False if no_wait else None,
            dry_run=dry_run or None,
            reason=reason,
            timeout=MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout,
            **common,
        )
    if dry_run:
        _show_preview(result)
        return
    member = result.get("member") or {}
    address = member.get("address", addr)
    if not result["changed"]:
        line(f"{node_id} at {address} is a member already; nothing was changed.")
    elif member.get("voter"):
        line(f"{node_id} at {address} is a voter.")
    else:
        line(f"{node_id} at {address} is a learner; it becomes a voter once it has caught up.")


def _progress_of(setup: Setup, node_id: str) -> str:
    """What the leader says of the node that is being added."""
    result = setup.ask("members", timeout=1.0)
    member = next((each for each in result["members"] if each["id"] == node_id), None)
    if member is None:
        return "checking it"
    has, lag = member.get("match_index"), member.get("lag")
    if has is None or lag is None:
        return str(member["state"])
    left = member.get("estimate_ms")
    remaining = f", about {left / 1000:.0f} s left" if left else ""
    return f"{member['state']}, {has} of {has + lag} entries{remaining}"


def _show_preview(result: dict[str, Any]) -> None:
    """What `--dry-run` is answered."""
    before, after = result["before"], result["after"]
    rows = ((label_of(key), before[key], after[key]) for key in before)
    shown = ((label, joined(was), joined(will)) for label, was, will in rows)
    show_table(("", "BEFORE", "AFTER"), shown)
    note("Nothing was changed.")


@click.command(cls=NefiaCommand)
@member_id
@click.option(
    "--force", is_flag=True, help="Even if no further node may fail then, or none can serve."
)
@click.option(
    "--revoke",
    is_flag=True,
    help="Lock out its keys for good too: for a machine that is lost or stolen.",
)
@dry_run_option
@reason_option
@changing
@pass_setup
def remove_peer(
    setup: Setup,
    /,
    node_id: str,
    force: bool,
    revoke: bool,
    dry_run: bool,
    reason: str | None,
    timeout: float | None,
    **common: Any,
) -> None:
    """Remove a member."""
    result = setup.change(
        "remove_peer",
        forward=setup.forward,
        id=node_id,
        force=force or None,
        revoke=revoke or None,
        dry_run=dry_run or None,
        reason=reason,
        timeout=MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout,
        **common,
    )
    if dry_run:
        _show_preview(result)
        return
    line(
        f"{node_id} is removed."
        if result["changed"]
        else f"{node_id} was no member; nothing was changed."
    )
    if revoke:
        _show_locks(node_id, result)


def _show_locks(node_id: str, result: dict[str, Any]) -> None:
    locked, shared = result["locked_keys"], result["shared_keys"]
    if locked or not shared:
        note(f"Its key opens the cluster no more. To come back, {node_id} needs a new one.")
        note(
            "If it was stolen, replace the keys and tokens of the services, and the authority too "
            "if cluster-ca-key.pem was on it."
        )
    if shared:
        note(
            f"{'A' if locked else 'Its'} key that {node_id} has shown still opens the cluster, as "
            "other members have the same: give them keys of their own, and replace the authority."
        )
