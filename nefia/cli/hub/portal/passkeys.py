"""The commands that list and revoke administrators' passkeys."""

import click

from nefia.api.hub import passkeys as api
from nefia.base.errors import NotFound
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import changing, reading_state
from nefia.cli.output import show, show_data, show_records


@click.command("passkeys", cls=NefiaCommand)
@reading_state
@pass_setup
def list_passkeys(setup: Setup) -> None:
    """Show the administrators' passkeys, which nefia portal login --passkey enrols."""
    answer = setup.answer(api.PasskeyList())
    if not show_data(answer):
        found = answer.result.passkeys
        rows = (
            ((it.id, it.name, it.host, it.created_at, it.used_at), (it.person,)) for it in found
        )
        show_records("ID NAME HOST CREATED-AT USED-AT", "PERSON", rows)


@click.command("revoke-passkey", cls=NefiaCommand)
@click.argument("who")
@changing
@pass_setup
def revoke_passkey(setup: Setup, who: str) -> None:
    """Revoke passkeys permanently, and end the sign-ins that they have made.

    WHO is the id of one passkey, or a name for all of that person's.
    """
    answer = setup.answer(api.PasskeyRevoke(who))
    if not answer.result.revoked:
        raise NotFound(f"no passkey has the id or name {who}", hint="see nefia portal passkeys")
    show(answer, f"Passkeys revoked: {answer.result.revoked}.")
