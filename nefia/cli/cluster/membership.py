"""`nefia cluster add-peer` and `remove-peer`."""

from contextlib import suppress
from functools import partial
from typing import Any

import click
from msgspec.structs import asdict, astuple

from nefia.api.action import MemberChange
from nefia.api.cluster import AddPeer, GetMembers, GetStatus, RemovePeer
from nefia.api.members import MembershipChanged, PeerRemoved
from nefia.api.remarks.net import ListensOnLoopback
from nefia.base.errors import ChangeInProgress, NefiaError
from nefia.cli.cluster import lost_member
from nefia.cli.completion import node_ids
from nefia.cli.confirmation import with_losses_confirmed
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup, with_retries
from nefia.cli.options import (
    argument_or_option,
    changing,
    forward_option,
    if_needed_option,
    yes_option,
)
from nefia.cli.output import Spinner, joined, label_of, line, note, show, show_data, show_table
from nefia.client.admin_client import Answer
from nefia.client.attempts import BETWEEN_LEADERS

member_id = argument_or_option("id", "The member's id.", key="node_id", complete=node_ids)
reason_option = field_option(AddPeer, "reason", default="")
dry_run_option = field_option(AddPeer, "dry_run")


@click.command(cls=NefiaCommand)
@argument_or_option("id", "The new node's id.", key="node_id")
@field_option(AddPeer, "addr", metavar="HOST:PORT")
@click.option(
    "--no-preflight",
    is_flag=True,
    help="Do not first connect to the node to check that it can join.",
)
@click.option("--no-wait", is_flag=True, help="Do not wait until the node is a voter.")
@if_needed_option
@dry_run_option
@reason_option
@forward_option
@changing
@pass_setup
def add_peer(
    setup: Setup, /, node_id: str, no_preflight: bool, no_wait: bool, **params: Any
) -> None:
    """Add a node to the cluster. Run this on the leader.

    The node starts as a learner, and becomes a voter once it has caught up. With --if-needed, any
    member takes the command.
    """
    request = AddPeer(node_id, preflight=not no_preflight, wait=not no_wait, **params)
    with suppress(NefiaError):  # The addition reports whatever stands in its way.
        # The new node could not connect back, and that would show only after a minute.
        for warning in setup.call(GetStatus()).find(ListensOnLoopback):
            note(f"warning: {warning}.")
    with Spinner(f"adding {node_id}", lambda: _progress_of(setup, node_id)):
        answer = _change(setup, request, if_needed=request.if_needed)
    if show_data(answer) or _show_preview(answer.result):
        return
    if not answer.result.changed:
        done = "is a member already; nothing was changed"
    elif (member := answer.result.member) and member.voter:
        done = "is a voter"
    else:
        done = "is a learner; it becomes a voter once it has caught up"
    line(f"{node_id} at {request.addr} {done}.")


def _change[R](setup: Setup, request: MemberChange[R], *, if_needed: bool) -> Answer[R]:
    """Send a membership change. With `if_needed`, forward it to the leader, and retry it.

    That option is for playbooks, which know neither who leads nor whether a parallel run is
    changing the members.
    """
    if not if_needed:
        return setup.answer(request)
    # An unknown outcome is not retried, because the retry would report that nothing has changed.
    transient = (*BETWEEN_LEADERS, ChangeInProgress)
    attempt = partial(setup.answer, request, forward=True)
    return with_retries(attempt, setup.timeout, transient=transient)


def _progress_of(setup: Setup, node_id: str) -> str:
    """Describe how far the new node has caught up."""
    members = setup.call(GetMembers(), timeout=1.0).members
    member = next((each for each in members if each.id == node_id), None)
    if member is None:
        return "checking it"
    has = member.match_index
    lag = member.lag
    if has is None or lag is None:
        return member.state
    remaining = f", about {member.estimate_ms / 1000:.0f} s left" if member.estimate_ms else ""
    return f"{member.state}, {has} of {has + lag} entries{remaining}"


def _show_preview(result: MembershipChanged) -> bool:
    """Print the result of `--dry-run`, and return whether it is one."""
    if not (result.before and result.after):
        return False
    both = zip(asdict(result.before).items(), astuple(result.after), strict=True)
    rows = ((label_of(key), joined(was), joined(will)) for (key, was), will in both)
    show_table(("", "BEFORE", "AFTER"), rows)
    note("Nothing was changed.")
    return True


@click.command(cls=NefiaCommand)
@member_id
@field_option(RemovePeer, "force")
@field_option(RemovePeer, "revoke")
@if_needed_option
@dry_run_option
@reason_option
@forward_option
@yes_option
@changing
@pass_setup
def remove_peer(setup: Setup, /, node_id: str, yes: bool, **params: Any) -> None:
    """Remove a member from the cluster. Run this on the leader.

    With --if-needed, any member takes the command.
    """
    request = RemovePeer(node_id, **params)
    unchanged = f"{node_id} is not a member; nothing was changed."
    if request.if_needed and not request.revoke:
        status = setup.call(GetStatus())
        if (status.node_id, status.state) == (node_id, "Removed"):  # It has no leader to ask.
            show(PeerRemoved(changed=False), unchanged)
            return
    made_before = lost_member.access_made_on(setup, node_id) if request.revoke else None
    answer = with_losses_confirmed(
        partial(_change, setup, if_needed=request.if_needed),
        request,
        f"Remove {node_id} all the same?",
        yes=yes,
    )
    for loss in answer.result.losses or ():
        note(f"warning: {loss.message}; {loss.remedy}.")
    if answer.result.warning:
        note(f"warning: {answer.result.warning}.")
    if _show_preview(answer.result):
        show(answer)
        return
    show(answer, f"{node_id} is removed." if answer.result.changed else unchanged)
    if request.revoke and answer.result.changed:
        _show_revocation(node_id, answer.result)
    if request.revoke:
        lost_member.show_access(node_id, made_before, lost_member.access_made_on(setup, node_id))
        lost_member.show_secrets(setup, node_id)


def _show_revocation(node_id: str, result: PeerRemoved) -> None:
    locked = result.locked_keys
    shared = result.shared_keys
    if locked or not shared:
        what = "key is" if locked else "certificates and invitations are"
        note(f"Its {what} revoked. To rejoin, {node_id} needs a new key.")
    if shared:
        note(
            f"A key that {node_id} has used is not revoked, because other members share it. Give "
            "them their own keys, and replace the CA."
        )
