"""`nefia cluster transfer-leader`, `drain` and `resume`: planned moves of the services."""

from __future__ import annotations

from typing import Any

import click

from nefia.cli.cluster.membership import MEMBERSHIP_TIMEOUT_SECONDS, member_id, reason_option
from nefia.cli.completion import node_ids
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import changing
from nefia.cli.output import line


@click.command(cls=NefiaCommand)
@click.option(
    "--to",
    metavar="ID",
    help="The new leader. By default, the best eligible node that has caught up.",
    shell_complete=node_ids,
)
@reason_option
@changing
@pass_setup
def transfer_leader(
    setup: Setup, /, to: str | None, reason: str | None, timeout: float | None, **common: Any
) -> None:
    """Switch over: move leadership and the services to another node."""
    result = setup.change(
        "transfer_leader",
        to=to,
        reason=reason,
        timeout=MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout,
        **common,
    )
    phases = ", ".join(
        f"{name.removesuffix('_ms').replace('_', ' ')} {ms} ms"
        for name, ms in result["phases"].items()
    )
    leader, term = result["leader_id"], result["term"]
    line(
        f"{leader} is the leader in term {term} ({phases})."
        if phases
        else f"{leader} is already the leader, in term {term}; nothing was changed."
    )


@click.command(cls=NefiaCommand)
@member_id
@click.option("--force", is_flag=True, help="Drain it even if no other node can run the services.")
@reason_option
@changing
@pass_setup
def drain(
    setup: Setup, /, node_id: str, timeout: float | None, reason: str | None, **common: Any
) -> None:
    """Take a node out of service for maintenance.

    It keeps voting, but gives up leadership and runs no services until `resume`.
    """
    seconds = MEMBERSHIP_TIMEOUT_SECONDS if timeout is None else timeout
    result = setup.change("drain", id=node_id, reason=reason, timeout=seconds, **common)
    done = "is drained" if result["changed"] else "was drained already"
    line(f"{node_id} {done}: it runs no services until nefia cluster resume {node_id}.")


@click.command(cls=NefiaCommand)
@member_id
@reason_option
@changing
@pass_setup
def resume(setup: Setup, /, node_id: str, reason: str | None, **common: Any) -> None:
    """Return a drained node to service."""
    result = setup.change("resume", id=node_id, reason=reason, **common)
    line(f"{node_id} {'can run the services again' if result['changed'] else 'was not drained'}.")
