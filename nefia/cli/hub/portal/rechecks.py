"""The commands that show and confirm what the provider's answers are about to take away."""

from collections.abc import Iterable

import click

from nefia.api.hub import rechecks as api
from nefia.cli.confirmation import confirm
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.tunnel.requests import require_in_effect
from nefia.cli.options import changing, reading, yes_option
from nefia.cli.output import line, show, show_data, show_records
from nefia.cli.paging import all_pages


@click.command("rechecks", cls=NefiaCommand)
@reading
@pass_setup
def list_rechecks(setup: Setup) -> None:
    """Show whose loss of access is held, and who has to sign in again."""
    answer = all_pages(setup, api.RecheckList())
    if not show_data(answer):
        _show(answer.result.people)


@click.command("confirm-losses", cls=NefiaCommand)
@yes_option
@changing
@pass_setup
def confirm_losses(setup: Setup, yes: bool) -> None:
    """Apply the held losses now, without waiting for the end of their grace.

    If the provider refuses many people at once, or gives them lesser claims, they keep their access
    for recheck_grace. Run this if the provider is right.
    """
    listed = all_pages(setup, api.RecheckList()).result
    if not listed.held:
        show(api.Confirmed(0, in_effect=True), "No loss is held.")
        return
    for each in listed.people:
        if each.risk in api.HELD_RISKS:
            line(f"{each.name} ({each.id}): {api.explained(each)}")
    confirm("Apply these losses now?", yes=yes)
    answer = setup.answer(api.RecheckConfirm(listed.digest))
    show(answer, f"Losses applied: {answer.result.confirmed}.")
    require_in_effect(setup, in_effect=answer.result.in_effect)


def _show(people: Iterable[api.PersonAtRisk]) -> None:
    rows = (((it.id, it.name, it.risk, it.until, it.detail), ()) for it in people)
    show_records("ID NAME RISK UNTIL DETAIL", "", rows)
