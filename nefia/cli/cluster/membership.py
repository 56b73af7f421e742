"""`nefia cluster add-peer` and `remove-peer`."""

from __future__ import annotations

from typing import Any

import click

from nefia.cli.completion import node_ids
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import argument_or_option, changing
from nefia.cli.output import Spinner, joined, label_of, line, note, show_table

MEMBERSHIP_TIMEOUT_SECONDS = 150.0
"""The client's timeout. It exceeds the leader's own for adding a node and catching it up."""

member_id = argument_or_option("id", "The member's id.", key="node_id", complete=node_ids)
reason_option = click.option("--reason", help="A reason to record in the history and the log.")
dry_run_option = click.option(
    "--dry-run",
    is_flag=True,
    help="Only check the change, and show the voters and the quorum before and after.",
)


@click.command(cls=NefiaCommand)
@argument_or_option("id", "The new node's id.", key="node_id")
@click.option("--addr", required=True, metavar="HOST:PORT", help="The new node's advertise_addr.")
@click.option(
    "--no-preflight",
    is_flag=True,
    help="Do not first connect to the node to check that it can join.",
)
@click.option("--no-wait", is_flag=True, help="Do not wait until the node is a voter.")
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
    """Add a node to the cluster. Run this on the leader.

    The node starts as a learner, and becomes a voter once it has caught up.
    """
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
    """Describe how far the new node has caught up."""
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
    """Print the result of `--dry-run`."""
    before, after = result["before"], result["after"]
    rows = ((label_of(key), before[key], after[key]) for key in before)
    shown = ((label, joined(was), joined(will)) for label, was, will in rows)
    show_table(("", "BEFORE", "AFTER"), shown)
    note("Nothing was changed.")


@click.command(cls=NefiaCommand)
@member_id
@click.option(
    "--force",
    is_flag=True,
    help="Remove it even if the cluster then tolerates no failure, or has no node that is "
    "eligible to lead.",
)
@click.option(
    "--revoke",
    is_flag=True,
    help="Also revoke its keys permanently, for a lost or stolen machine.",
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
    """Remove a member from the cluster. Run this on the leader."""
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
        else f"{node_id} was not a member; nothing was changed."
    )
    if revoke:
        _show_revocation(node_id, result)


def _show_revocation(node_id: str, result: dict[str, Any]) -> None:
    locked, shared = result["locked_keys"], result["shared_keys"]
    if locked or not shared:
        note(f"Its key is revoked. To rejoin, {node_id} needs a new one.")
        note(
            "If it was stolen, replace the services' keys and tokens, and the operator key (nefia "
            "cert operator-key --replace). If cluster-ca-key.pem was on it, also run nefia cert "
            "rotate-ca."
        )
    if shared:
        note(
            f"A key that {node_id} has used is not revoked, because other members share it. Give "
            "them their own keys, and replace the CA."
        )
