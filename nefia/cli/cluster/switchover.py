"""`nefia cluster transfer-leader`, `drain` and `resume`: planned moves of the services."""

from __future__ import annotations

import click

from nefia.api.cluster import Drain, Resume, TransferLeader
from nefia.cli.cluster.membership import member_id, reason_option
from nefia.cli.completion import node_ids
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import changing
from nefia.cli.output import show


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
def transfer_leader(setup: Setup, to: str | None, reason: str) -> None:
    """Switch over: move leadership and the services to another node."""
    answer = setup.answer(TransferLeader(to, reason))
    phases = ", ".join(
        f"{name.removesuffix('_ms').replace('_', ' ')} {ms} ms"
        for name, ms in answer.result.phases.items()
    )
    leader, term = answer.result.leader_id, answer.result.term
    show(
        answer,
        f"{leader} is the leader in term {term} ({phases})."
        if phases
        else f"{leader} is already the leader, in term {term}; nothing was changed.",
    )


@click.command(cls=NefiaCommand)
@member_id
@click.option("--force", is_flag=True, help="Drain it even if no other node can run the services.")
@reason_option
@changing
@pass_setup
def drain(setup: Setup, node_id: str, force: bool, reason: str) -> None:
    """Take a node out of service for maintenance.

    It keeps voting, but gives up leadership and runs no services until `resume`.
    """
    answer = setup.answer(Drain(node_id, force, reason))
    done = "is drained" if answer.result.changed else "was drained already"
    show(answer, f"{node_id} {done}: it runs no services until nefia cluster resume {node_id}.")


@click.command(cls=NefiaCommand)
@member_id
@reason_option
@changing
@pass_setup
def resume(setup: Setup, node_id: str, reason: str) -> None:
    """Return a drained node to service."""
    answer = setup.answer(Resume(node_id, reason))
    done = "can run the services again" if answer.result.changed else "was not drained"
    show(answer, f"{node_id} {done}.")
