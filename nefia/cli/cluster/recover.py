"""`nefia cluster recover`: continue after a majority of the voters is lost for good."""

import json
from functools import partial
from pathlib import Path
from typing import Any
lazy from collections.abc import Sequence

import click
lazy import trio

from nefia.base.errors import Permission
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.output import line, note, show, show_data, show_table
lazy from nefia.api.remarks.data import AFTER_RECOVERY
lazy from nefia.config.data_places import has_places
lazy from nefia.daemon.known_addresses import read_addresses
lazy from nefia.storage.recovery import execute as act
lazy from nefia.storage.recovery.execute import RecoveryOutcome
lazy from nefia.storage.recovery.plan import Summary, Ticket, to_json

SURVIVOR_COLUMNS = ("node", "recovery", "entries", "last term", "term", "voters")
STDOUT = "-"

LOST_MAJORITY_WARNING = """\
Acknowledged changes that are in no survivor's log are lost.
To prevent split brain, every node that was left out must stay off.
Empty its data directory before you start it and add it again."""


@click.command(cls=NefiaCommand)
@click.option(
    "--lost",
    multiple=True,
    metavar="ID",
    help="A voter that is permanently lost. Repeat it for several.",
)
@click.option(
    "--data-dir",
    "data_dirs",
    multiple=True,
    metavar="DIRECTORY",
    type=click.Path(path_type=Path),
    help="The data directory of another survivor.",
)
@click.option(
    "--summary",
    "summaries",
    multiple=True,
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="A summary that --export wrote on a survivor.",
)
@click.option(
    "--from-log",
    metavar="NAME",
    help="Roll back to a log that this node set aside, such as discarded-log-1. All changes made "
    "since then are lost.",
)
@click.option("--plan", is_flag=True, help="Show what would be done, and change nothing.")
@click.option(
    "--export", metavar="FILE", help="Only write this node's summary to FILE, or - for stdout."
)
@click.option(
    "--follow",
    metavar="RECOVERY",
    help="On another survivor: follow the recovery, with the value that recover printed.",
)
@click.option("--reason", default="", help="A reason to record in the history.")
@pass_setup
def recover(
    setup: Setup,
    /,
    export: str | None,
    follow: str | None,
    plan: bool,
    **request: Any,
) -> None:
    """Recover from a lost quorum, on the survivor with the newest log.

    Its daemon must be stopped. Account for every other voter with --data-dir, --summary or --lost.
    Acknowledged changes can be lost: first read the page "lost-quorum" of the manual in
    /usr/share/doc/nefia.
    """
    if export and follow:
        raise click.UsageError("--export and --follow cannot be used together.")
    if export is not None:
        _export(setup, export)
    elif follow is not None:
        _follow(setup, follow)
    else:
        _recover(setup, plan, request)


def _export(setup: Setup, target: str) -> None:
    text = to_json(trio.run(act.export, setup.load_cluster()))
    if target == STDOUT:
        show(json.loads(text), text.rstrip())
        return
    try:
        Path(target).write_text(text)
    except OSError as error:
        raise Permission(f"cannot write {target}: {error.strerror}") from error
    show({"file": target}, f"{target} holds the summary of this node.")


def _follow(setup: Setup, text: str) -> None:
    ticket = Ticket.parse(text)
    summary = trio.run(act.follow, setup.load_cluster(), ticket)
    result = {"changed": True, "node_id": summary.node_id, "recovery": ticket.lineage}
    show(result, f"{summary.node_id} follows the recovery {ticket.lineage}. Start its daemon.")


def _recover(setup: Setup, plan_only: bool, request: dict[str, Any]) -> None:
    config = setup.load_cluster()
    asked = act.RecoveryRequest(**request)
    last_ips = read_addresses(config.state_dir)
    recover = partial(act.recover, plan_only=plan_only, show=_show_survivors, last_ips=last_ips)
    outcome = trio.run(recover, config, asked)
    _show_plan(outcome)
    show_data(_described(outcome))
    note(LOST_MAJORITY_WARNING)
    if outcome.ticket is None:
        line("Nothing was changed. Without --plan, this is what will be done.")
        return
    line(f"Recovered. The id of this recovery is {outcome.ticket.lineage}.")
    line("Start the daemon of this node.")
    for survivor in outcome.plan.survivors[1:]:
        line(f"On {survivor.node_id}, while it is stopped, run:")
        line(f"  nefia cluster recover --follow {outcome.ticket}")
    if any(map(has_places, config.services)):
        line(AFTER_RECOVERY)


def _described(outcome: RecoveryOutcome) -> dict[str, object]:
    plan = outcome.plan
    ticket = outcome.ticket
    return {
        "changed": ticket is not None,
        "recovery": ticket and ticket.lineage,
        "follow": ticket and str(ticket),
        "survivors": [each.node_id for each in plan.survivors],
        "voters": sorted(plan.configuration.voters),
        "left_out": plan.lost + plan.dropped,
        "answering": [each.id for each in outcome.answering],
    }


def _show_survivors(survivors: Sequence[Summary]) -> None:
    """Print the extent of each survivor's log, the newest first."""
    newest_first = sorted(survivors, key=lambda each: each.position, reverse=True)
    show_table(
        [header.upper() for header in SURVIVOR_COLUMNS],
        (
            (
                each.node_id,
                each.lineage or "none",
                f"{each.first_index}-{each.last_index}"
                if each.first_index <= each.last_index
                else "none",
                each.last_term,
                each.term,
                ", ".join(sorted(each.configuration.voters)),
            )
            for each in newest_first
        ),
    )
    for each in newest_first:
        if each.missing:
            note(f"The log of {each.node_id} is corrupt: {each.missing}.")


def _show_plan(outcome: RecoveryOutcome) -> None:
    plan = outcome.plan
    now = plan.winner.configuration.voters
    then = plan.configuration.voters
    line(f"{plan.winner.node_id} wins: no survivor's log is newer.")
    line(f"Voters now:       {', '.join(sorted(now))}")
    line(f"Voters after:     {', '.join(sorted(then))}")
    line(f"Left out:         {', '.join(plan.lost + plan.dropped) or 'nobody'}")
    for member in outcome.answering:
        note(f"{member.id} is not off: something answers at {member.address}.")
