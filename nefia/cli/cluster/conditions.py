"""`nefia cluster conditions`."""

import click

from nefia.api.conditions import GetConditions
from nefia.api.remarks import fact_of, remedy_of
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import reading_state
from nefia.cli.output import line, note, show_data


@click.command(cls=NefiaCommand)
@reading_state
@pass_setup
def conditions(setup: Setup) -> None:
    """List what is wrong on any member, and what to do.

    These are the faults and warnings that have lasted, usually for 10 s. Without a leader, --local
    shows what was recorded last.
    """
    answer = setup.answer(GetConditions())
    if show_data(answer):
        return
    for each in answer.result.conditions:
        line(f"{each.node_id or 'cluster'}: {each.level}: {fact_of(each)}")
        line(f"  code: {each.code}")
        line(f"  since: {each.since}")
        if each.is_gone:
            line("  now: over, but it stays listed for a while in case it returns")
        # A newer release's code has only the remedy that came with it.
        if remedy := remedy_of(each) or each.remedy:
            line(f"  what to do: {remedy}")
    if not answer.result.conditions:
        note("No lasting fault or warning is recorded.")
