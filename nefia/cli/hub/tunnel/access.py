"""`nefia tunnel access`: what each group of peers may reach."""

import secrets
import sys
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from nefia.api.hub import access as api
from nefia.api.values import MAX_PAGE_RECORDS
from nefia.base.errors import NefiaError
from nefia.cli.confirmation import with_losses_confirmed
from nefia.cli.field_options import field_option
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.hub.regrouping import dry_run_option
from nefia.cli.hub.tunnel import access_output
from nefia.cli.hub.tunnel.options import service_option
from nefia.cli.hub.tunnel.requests import require_in_effect
from nefia.cli.list_option import list_option
from nefia.cli.options import changing, reading_state, yes_option
from nefia.cli.output import line, note, show_data, write_data
from nefia.client.admin_client import Answer
lazy from nefia.cli.formats import to_yaml
lazy from nefia.cli.hub.tunnel.policy_file import PolicyFile, document

FILE_ID_BYTES = 6

port_option = list_option(
    "--port", "PORTS", str, "Only these, such as 443/tcp, 8000-8100/udp, tcp or icmp."
)


@click.group(cls=Group)
def access() -> None:
    """Restrict what each group of peers may reach.

    Without rules, peers reach everything. With them, a peer may open only the connections that a
    rule of its group allows, also to other peers and to the hub itself.
    """


@access.command()
@service_option
@reading_state
@pass_setup
def show(setup: Setup, service: str) -> None:
    """Show the rules of each group, and the default for peers without one."""
    answer = setup.answer(api.AccessShow(service=service))
    if not show_data(answer):
        access_output.show_rules(answer.result)
    for warning in answer.result.warnings:
        note(f"warning: {warning}")


@access.command()
@click.argument("target")
@port_option
@service_option
@reading_state
@pass_setup
def who(setup: Setup, target: str, port: tuple[str, ...] | None, service: str) -> None:
    """List the groups, people and devices that reach TARGET or a part of it, and by which rule.

    TARGET is written as in a rule, or is a name in the hub's DNS. Without --port, reaching any port
    counts.
    """
    request = api.AccessWho(target, _ports(port), service, limit=MAX_PAGE_RECORDS)
    page = setup.answer(request)
    whole = page.json | {"cursor": None}
    while page.result.cursor:
        page = setup.answer(replace(request, cursor=page.result.cursor))
        whole["devices"] += page.json["devices"]
    answer = Answer(request.result_of(whole), whole)
    if not show_data(answer):
        access_output.show_reachers(answer.result)
    for warning in answer.result.warnings:
        note(f"warning: {warning}")


@access.command()
@click.argument("group")
@click.argument("to", nargs=-1, required=True, metavar="TARGET...")
@port_option
@list_option("--except", "TARGET", str, "Close these addresses, networks or names to the group.")
@field_option(api.AccessAllow, "reset_exceptions")
@field_option(api.AccessAllow, "comment", default="", metavar="TEXT")
@field_option(api.AccessAllow, "default", default="", metavar="any|none|group:NAME")
@service_option
@yes_option
@dry_run_option
@changing
@pass_setup
def allow(setup: Setup, /, port: tuple[str, ...] | None, yes: bool, **asked: Any) -> None:
    """Let a group's peers open connections to the targets.

    A TARGET is an address, a network, a name, `hub`, `peers`, `group:NAME`, `internet` or `any`.
    The group's earlier exceptions stay closed, unless TARGET is one of them or lies within one.
    --except also narrows the group's other rules for these ports. It fails if an included group
    would still open the address.
    """
    excluded = asked.pop("except")
    if excluded == ():  # An empty variable in a script must not open the whole target.
        raise click.UsageError("--except is empty. Leave it out to open the whole target.")
    request = api.AccessAllow(ports=_ports(port), excluded=excluded or (), **asked)
    _switch(setup, request, yes=yes)


@access.command()
@click.argument("group")
@click.argument("to", nargs=-1, metavar="[TARGET]...")
@port_option
@service_option
@dry_run_option
@changing
@pass_setup
def revoke(setup: Setup, /, port: tuple[str, ...] | None, **asked: Any) -> None:
    """Remove a group's rules for the targets, or all of them.

    The group's devices can then send nothing more there, even on open connections. A server may
    still send to them, so a UDP stream from it goes on.

    Write targets and ports as `nefia tunnel access show` does. Without either, the group also
    loses the groups that it includes, and so reaches nothing.
    """
    _change(setup, api.AccessRevoke(ports=_ports(port), **asked))


@access.command()
@click.argument("default", metavar="any|none|group:NAME")
@service_option
@yes_option
@dry_run_option
@changing
@pass_setup
def default(setup: Setup, /, yes: bool, **asked: Any) -> None:
    """Set what peers without a group may reach: anything, nothing, or the same as a group."""
    _switch(setup, api.AccessSetDefault(**asked), yes=yes)


@access.command()
@service_option
@yes_option
@dry_run_option
@changing
@pass_setup
def off(setup: Setup, service: str, yes: bool, dry_run: bool) -> None:
    """Delete the whole policy, so that every peer reaches everything again."""
    _switch(setup, api.AccessOff(service=service, dry_run=dry_run), yes=yes)


@access.command()
@click.argument("name")
@click.argument("networks", nargs=-1, required=True, metavar="NETWORK...")
@service_option
@dry_run_option
@changing
@pass_setup
def name(setup: Setup, /, **asked: Any) -> None:
    """Let NAME stand for exactly these addresses and networks, in all rules that use it."""
    _change(setup, api.AccessName(**asked))


@access.command()
@click.argument("name")
@service_option
@dry_run_option
@changing
@pass_setup
def unname(setup: Setup, /, **asked: Any) -> None:
    """Delete a name that no rule and no expectation uses."""
    _change(setup, api.AccessUnname(**asked))


@access.command()
@click.argument("group")
@click.argument("included", nargs=-1, required=True, metavar="OTHER...")
@service_option
@dry_run_option
@changing
@pass_setup
def include(setup: Setup, /, **asked: Any) -> None:
    """Let GROUP reach all that the OTHER groups reach, now and later."""
    _change(setup, api.AccessInclude(**asked))


@access.command()
@click.argument("group")
@click.argument("included", nargs=-1, required=True, metavar="OTHER...")
@service_option
@dry_run_option
@changing
@pass_setup
def uninclude(setup: Setup, /, **asked: Any) -> None:
    """Take the rules of the OTHER groups away from GROUP."""
    _change(setup, api.AccessUninclude(**asked))


@access.command()
@service_option
@reading_state
@pass_setup
def export(setup: Setup, service: str) -> None:
    """Print the whole policy as YAML, for `nefia tunnel access apply`."""
    rules = setup.call(api.AccessShow(service=service))
    values = document(rules.policy)
    values = {"based_on": rules.version, "file_id": secrets.token_hex(FILE_ID_BYTES), **values}
    if not show_data(values):
        write_data(to_yaml(values, sys.stdout.encoding))


@access.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--overwrite", is_flag=True, help="Also undo the changes that FILE has not seen.")
@click.option(
    "--keep-guarded-names",
    is_flag=True,
    help="Refuse a file that moves or lacks a name which an exception or expectation guards.",
)
@service_option
@yes_option
@dry_run_option
@changing
@pass_setup
def apply(setup: Setup, /, file: Path, yes: bool, **options: Any) -> None:
    """Replace the whole policy with FILE, in one commit.

    What the file lacks is deleted, expectations too. `nefia tunnel access export` shows its form.
    A file that would undo a later change, by a command, the portal or another file, is refused.
    """
    source = PolicyFile(file)
    request = replace(source.read(), **options)
    try:
        _switch(setup, request, yes=yes)
    except NefiaError as error:
        if place := source.place_of(error):
            error.message = f"{place}: {error.message}"
            if source.is_about_expectation(error):
                error.hint = "correct the rules or the expectation in the file"
        raise


def _ports(given: tuple[str, ...] | None) -> tuple[str, ...]:
    if given == ():  # An empty variable in a script must not stand for all ports.
        raise click.UsageError("--port is empty. Leave it out for all protocols and ports.")
    return given or ()


def _switch(setup: Setup, request: api.SwitchingChange, *, yes: bool) -> None:
    question = "Change the rules all the same?"
    _report(setup, request, with_losses_confirmed(setup.answer, request, question, yes=yes))


def _change(setup: Setup, request: api.PolicyChange) -> None:
    _report(setup, request, setup.answer(request))


def _report(setup: Setup, request: api.PolicyChange, answer: Answer[api.AccessResult]) -> None:
    result = answer.result
    if result.effect:
        access_output.note_openings(result.effect)
    if not show_data(answer):
        if request.dry_run:
            before = setup.call(api.AccessShow(service=request.service)) if result.effect else None
            access_output.note_likely_mistakes(result.access, before)
        else:
            access_output.show_rules(result.access)
        if result.effect and (result.changed or request.dry_run):
            if result.changed:
                line("")
            access_output.show_effect(result.effect)
        if not result.changed:
            note("Nothing was changed.")
    if result.effect:
        access_output.note_warnings(
            result.effect,
            is_preview=request.dry_run,
            is_from_file=isinstance(request, api.AccessApply),
        )
    if isinstance(request, api.AccessAllow):
        access_output.note_kept_exceptions(request.check(), result.access)
    require_in_effect(setup, in_effect=result.in_effect)
