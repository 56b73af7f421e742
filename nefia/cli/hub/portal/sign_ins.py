"""The commands that make, list and end sign-ins to the portal."""

import os

import click

from nefia.api.hub import grants as api
from nefia.api.values import MAX_PAGE_RECORDS, Duration
from nefia.base.errors import NotFound
from nefia.cli.field_options import field_option
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.tunnel.options import with_days
from nefia.cli.hub.tunnel.requests import PORTAL_DOWN, send
from nefia.cli.options import changing, reading_state, timeout_option
from nefia.cli.output import note, show, show_data, show_records
from nefia.cli.paging import all_pages


@click.command(cls=NefiaCommand)
@click.argument("name", default="")
@field_option(api.SignInLink, "passkey")
@field_option(api.SignInLink, "valid", callback=with_days)
@timeout_option
@pass_setup
def login(setup: Setup, name: str, valid: Duration | None, passkey: bool) -> None:
    """Print a link that signs an administrator in to the portal once.

    The history records that person's changes under NAME, which is your user name by default. If
    two guests have that name, give the id of one.
    """
    name = name or os.environ.get("SUDO_USER") or os.environ.get("USER") or "administrator"
    answer = send(setup, api.SignInLink(name, valid, passkey))
    show(answer, answer.result.url)
    link = answer.result.sign_in
    until = link.expires_at
    note(f"Until {until}, whoever opens this link first administers the peers as {link.name}.")
    if passkey:
        note("They can also enrol a passkey, which signs them in until it is revoked.")
    if not answer.result.portal_runs:
        note(PORTAL_DOWN)


@click.command("sign-ins", cls=NefiaCommand)
@reading_state
@pass_setup
def list_sign_ins(setup: Setup) -> None:
    """Show who is signed in to the portal, and the links that are not used yet."""
    answer = all_pages(setup, api.SignInList(MAX_PAGE_RECORDS))
    if not show_data(answer):
        rows = ((_cells(each), (each.created_at,)) for each in answer.result.sign_ins)
        show_records("ID NAME PERSON ROLE KIND EXPIRES-AT", "CREATED-AT", rows)


def _cells(each: api.SignIn) -> tuple[object, ...]:
    role = "administrator" if each.is_admin else "staff"
    return each.id, each.name, each.person, role, each.kind, each.expires_at


@click.command("sign-out", cls=NefiaCommand)
@click.argument("who", default="")
@click.option("--all", "everybody", is_flag=True, help="End all sign-ins, and revoke all links.")
@changing
@pass_setup
def sign_out(setup: Setup, who: str, everybody: bool) -> None:
    """End sign-ins to the portal, and revoke the links that would make one.

    WHO is an id, a person or a name, as nefia portal sign-ins shows them. Devices, invitations
    and passkeys are not affected.
    """
    if bool(who) == everybody:
        raise click.UsageError("Give either WHO or --all.")
    answer = setup.answer(api.SignInRevoke(who or api.EVERYONE))
    if who and not answer.result.revoked:
        raise NotFound(f"there is no sign-in or link of {who}", hint="see nefia portal sign-ins")
    show(answer, f"Sign-ins and links ended: {answer.result.revoked}.")
