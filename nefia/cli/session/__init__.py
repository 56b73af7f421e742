"""`nefia session`: replicated records of SSH sessions, which survive a failover."""

from typing import Any

import click

from nefia.api.sessions import (
    SessionClose,
    SessionGet,
    SessionList,
    SessionOpen,
    SessionPage,
    SessionTouch,
    SessionUpdate,
)
from nefia.base.errors import NefiaError
from nefia.cli.field_options import field_option
from nefia.cli.framework import Group, Setup, given, pass_setup
from nefia.cli.options import changing, reading_state, timeout_option
from nefia.cli.output import show, show_data, show_error, show_record, show_records
from nefia.cli.paging import LIMIT_RANGE, show_list
lazy from nefia.cli.session.execution import run_in_session
lazy from nefia.cli.session.ssh import EXIT_SSH_FAILED


@click.group(cls=Group)
def session() -> None:
    """Run commands over SSH, in a directory that the cluster remembers.

    A session is a replicated record of a host, a user and a working directory. That record
    survives a failover. An SSH connection does not, and neither do a shell's variables.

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
@field_option(SessionOpen, "host")
@field_option(SessionOpen, "root")
@field_option(SessionOpen, "cwd")
@field_option(SessionOpen, "user")
@field_option(SessionOpen, "shell")
@labels_option
@changing
@pass_setup
def open_session(setup: Setup, /, **params: Any) -> None:
    """Open a session and print its id."""
    answer = setup.answer(SessionOpen(**given(params)))
    show(answer, answer.result.session.id)


@session.command("exec")
@click.argument("session_id", metavar="ID")
@click.argument("command", metavar="-- COMMAND...", nargs=-1, required=True)
@click.option(
    "-F",
    "--ssh-config",
    type=click.Path(exists=True, dir_okay=False),
    help="A configuration file for ssh, instead of ~/.ssh/config.",
)
@timeout_option
@pass_setup
def execute(
    setup: Setup, /, session_id: str, command: tuple[str, ...], ssh_config: str | None
) -> int:
    """Run a command over SSH, in the directory where the session's last one ended.

    A COMMAND of one argument is a line for the remote shell. Several arguments arrive unchanged.

    The output is the command's own. Stopping this command or ssh does not stop the remote command.
    """
    try:
        return run_in_session(setup, session_id, command, ssh_config)
    except NefiaError as error:
        show_error(error)
        return EXIT_SSH_FAILED


@session.command("show")
@click.argument("id")
@reading_state
@pass_setup
def show_one(setup: Setup, /, **params: Any) -> None:
    """Show one session."""
    if not show_data(answer := setup.answer(SessionGet(**params))):
        show_record(answer.result.session)


@session.command("list")
@field_option(SessionList, "host")
@click.option("--limit", type=int, help=f"Show at most this many sessions. {LIMIT_RANGE}")
@click.option("--cursor", help="Continue after the previous page, with the cursor that it printed.")
@reading_state
@pass_setup
def list_sessions(setup: Setup, /, limit: int | None, **params: Any) -> None:
    """List sessions.

    A table shows one page. -o json shows all sessions.
    """
    show_list(setup, SessionList(**given(params)), "sessions", limit, _show_page)


def _show_page(page: SessionPage) -> None:
    rows = (
        (
            (s.id, s.host, s.user, s.cwd, s.last_used_at, s.expires_at),
            (s.root, s.shell, s.created_at, s.labels),
        )
        for s in page.sessions
    )
    show_records("ID HOST USER CWD LAST-USED-AT EXPIRES-AT", "ROOT SHELL CREATED-AT LABELS", rows)


@session.command()
@click.argument("id")
@field_option(SessionUpdate, "cwd")
@labels_option
@changing
@pass_setup
def update(setup: Setup, /, **params: Any) -> None:
    """Change a session's working directory or labels.

    The given labels replace all previous ones.
    """
    answer = setup.answer(SessionUpdate(**params))
    show(answer, f"{answer.result.session.id} is updated.")


@session.command()
@click.argument("id")
@changing
@pass_setup
def touch(setup: Setup, /, **params: Any) -> None:
    """Reset a session's idle timeout."""
    answer = setup.answer(SessionTouch(**params))
    until = answer.result.session.expires_at
    show(answer, f"{answer.result.session.id} is kept until {until}.")


@session.command()
@click.argument("id")
@changing
@pass_setup
def close(setup: Setup, /, **params: Any) -> None:
    """Close a session."""
    answer = setup.answer(SessionClose(**params))
    show(answer, f"{answer.result.session.id} is closed.")
