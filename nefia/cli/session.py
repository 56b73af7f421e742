"""`nefia session`: replicated records of SSH sessions, which survive a failover."""

from __future__ import annotations

from typing import Any

import click

from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import changing, reading_state
from nefia.cli.output import label_of, show, show_data, show_fields
from nefia.cli.paging import show_list

LIST_COLUMNS = ("id", "host", "user", "cwd", "last_used_at", "expires_at")
WIDE_COLUMNS = (*LIST_COLUMNS, "root", "shell", "created_at", "labels")


@click.group(cls=Group)
def session() -> None:
    """Manage SSH session records, which survive a failover.

    A session's id may be shortened to a unique prefix of at least 8 digits.
    """


def _labels(
    context: click.Context, parameter: click.Parameter, values: tuple[str, ...]
) -> dict[str, str] | None:
    pairs = [value.partition("=") for value in values]
    for name, equals, _ in pairs:
        if not name or not equals:
            raise click.BadParameter("write it as name=value")
    return {name: value for name, _, value in pairs} if pairs else None


labels_option = click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="NAME=VALUE",
    callback=_labels,
    help="A label for the session. Repeat it for several.",
)


@session.command("open")
@click.option("--host", required=True, help="The host that the session is on.")
@click.option("--root", help="The session's root directory on that host.")
@click.option("--cwd", help="The session's working directory.")
@click.option("--user", help="The user who is logged in.")
@click.option("--shell", help="The session's shell.")
@labels_option
@changing
@pass_setup
def open_session(setup: Setup, /, **params: Any) -> None:
    """Open a session and print its id."""
    result = setup.change("session_open", **params)
    show(result, result["session"]["id"])


@session.command("show")
@click.argument("id")
@reading_state
@pass_setup
def show_one(setup: Setup, /, form: str, **params: Any) -> None:
    """Show one session."""
    result = setup.read("session_get", **params)
    if not show_data(result):
        show_fields({label_of(key): value for key, value in result["session"].items()})


@session.command("list")
@click.option("--host", help="Only sessions on this host.")
@click.option("--limit", type=int, help="Show at most this many sessions.")
@click.option("--cursor", help="Continue after the previous page, with the cursor that it printed.")
@reading_state
@pass_setup
def list_sessions(setup: Setup, /, form: str, **params: Any) -> None:
    """List sessions.

    A table shows one page. -o json shows all sessions.
    """
    show_list(setup, "session_list", "sessions", form, (LIST_COLUMNS, WIDE_COLUMNS), **params)


@session.command()
@click.argument("id")
@click.option("--cwd", help="The session's working directory.")
@labels_option
@changing
@pass_setup
def update(setup: Setup, /, **params: Any) -> None:
    """Change a session's working directory or labels.

    The given labels replace all previous ones.
    """
    result = setup.change("session_update", **params)
    show(result, f"{result['session']['id']} is updated.")


@session.command()
@click.argument("id")
@changing
@pass_setup
def touch(setup: Setup, /, **params: Any) -> None:
    """Reset a session's idle timeout."""
    result = setup.change("session_touch", **params)
    until = result["session"]["expires_at"]
    show(result, f"{result['session']['id']} is kept until {until}.")


@session.command()
@click.argument("id")
@changing
@pass_setup
def close(setup: Setup, /, **params: Any) -> None:
    """Close a session."""
    result = setup.change("session_close", **params)
    show(result, f"{result['session']['id']} is closed.")
