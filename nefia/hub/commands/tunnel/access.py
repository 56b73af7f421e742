"""`nefia tunnel access`: what each group of peers may reach."""

from __future__ import annotations

import os
from typing import Any

import click

from nefia.api import access as api
from nefia.api.action import Change
from nefia.base.text import listed
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.options import changing, reading_state, yes_option
from nefia.cli.output import line, note, show_data, show_table
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.commands.tunnel.checks import check_name_servers
from nefia.hub.commands.tunnel.options import list_option, service_option
from nefia.hub.commands.tunnel.requests import require_in_effect

NO_GROUP = "(no group)"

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
        _show_rules(answer.result)
    check_name_servers(setup, service)


@access.command()
@click.argument("group")
@click.argument("to", nargs=-1, required=True, metavar="TARGET...")
@port_option
@click.option(
    "--default",
    default="",
    metavar="any|none|group:NAME",
    help="What peers without a group may reach. The first rule needs it if there are some.",
)
@service_option
@yes_option
@changing
@pass_setup
def allow(setup: Setup, /, port: tuple[str, ...] | None, yes: bool, **asked: Any) -> None:
    """Let a group's peers open connections to the targets.

    A TARGET is an address, a network, `hub`, `peers`, `group:NAME`, `internet` or `any`.
    """
    request = api.AccessAllow(ports=_ports(port), **asked)
    if not yes:
        _confirm_first_rule(setup, request, request.group)
    _change(setup, request)


@access.command()
@click.argument("group")
@click.argument("to", nargs=-1, metavar="[TARGET]...")
@port_option
@service_option
@changing
@pass_setup
def revoke(setup: Setup, /, port: tuple[str, ...] | None, **asked: Any) -> None:
    """Remove a group's rules for the targets, or all of them, and cut their open connections.

    Write targets and ports as `nefia tunnel access show` does. A group without rules reaches
    nothing.
    """
    _change(setup, api.AccessRevoke(ports=_ports(port), **asked))


@access.command()
@click.argument("default", metavar="any|none|group:NAME")
@service_option
@yes_option
@changing
@pass_setup
def default(setup: Setup, /, yes: bool, **asked: Any) -> None:
    """Set what peers without a group may reach: anything, nothing, or the same as a group."""
    request = api.AccessSetDefault(**asked)
    if not yes:
        _confirm_first_rule(setup, request)
    _change(setup, request)


@access.command()
@service_option
@yes_option
@changing
@pass_setup
def off(setup: Setup, service: str, yes: bool) -> None:
    """Delete all rules and the default, so that every peer reaches everything again."""
    if not yes:
        question = "Delete all access rules, and let every peer reach everything?"
        click.confirm(question, err=True, abort=True)
    _change(setup, api.AccessOff(service=service))


def _confirm_first_rule(
    setup: Setup, request: api.AccessAllow | api.AccessSetDefault, group: str = ""
) -> None:
    """On a terminal, ask before the first restriction cuts off the groups other than `group`."""
    if not os.isatty(0):
        return
    rules = setup.answer(api.AccessShow(service=request.service)).result
    is_refused = rules.ungrouped_peers and not request.default
    others = [each.group for each in rules.groups if each.peers and each.group != as_stored(group)]
    if rules.default is None and others and not is_refused:
        note(
            f"{rules.service} has no access rules yet. After this change, these groups reach "
            f"nothing until they get rules too: {listed(others)}."
        )
        click.confirm("Continue?", err=True, abort=True)


def _ports(given: tuple[str, ...] | None) -> tuple[str, ...]:
    if given == ():  # An empty variable in a script must not stand for all ports.
        raise click.UsageError("--port is empty. Leave it out for all protocols and ports.")
    return given or ()


def _change(setup: Setup, request: Change[api.AccessResult]) -> None:
    answer = setup.answer(request)
    if not show_data(answer):
        _show_rules(answer.result.access)
        if not answer.result.changed:
            note("Nothing was changed.")
    require_in_effect(setup, in_effect=answer.result.in_effect)
    check_name_servers(setup, answer.result.access.service)


def _show_rules(rules: api.AccessRules) -> None:
    if rules.default is None:
        line(f"{rules.service} has no access rules, so its peers reach everything.")
        return
    rows: list[tuple[object, ...]] = []
    for each in rules.groups:
        who = each.group, each.peers
        rows += [(*who, it.to, it.ports or "all") for it in each.rules] or [(*who, "nothing", None)]
    like = api.named_group(rules.default)
    by_default = {api.ANY: (api.ANY, "all"), api.NONE: ("nothing", None)}
    cells = (f"as {like}", None) if like else by_default[rules.default]
    rows.append((NO_GROUP, rules.ungrouped_peers, *cells))
    show_table(("GROUP", "PEERS", "MAY-REACH", "PORTS"), rows)
    _note_likely_mistakes(rules)


def _note_likely_mistakes(rules: api.AccessRules) -> None:
    like = api.named_group(rules.default or "")
    has_peers = {each.group for each in rules.groups if each.peers}
    has_rules = {each.group for each in rules.groups if each.rules}
    named = {api.named_group(rule.to) for each in rules.groups for rule in each.rules}
    for group in sorted({*named, *(each.group for each in rules.groups)} - has_peers - {"", like}):
        note(f"No peer is in the group {group}. Assign one: nefia tunnel set NAME --group {group}")
    # A group that is a target, such as that of printers, may be meant to open no connection.
    for group in sorted({*has_peers - named, like} - has_rules - {""}):
        whose = "its peers" if group != like else "its peers and those without a group"
        note(
            f"The group {group} has no rules, so {whose} reach nothing. "
            f"Add one: nefia tunnel access allow {group} TARGET"
        )
