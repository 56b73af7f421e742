"""`nefia tunnel dns`: the name server that the hub runs for its devices."""

import shlex
import sys

import click
from msgspec import to_builtins

from nefia.api.hub import dns as api
from nefia.api.hub.access import AccessAllow, AccessShow, is_name
from nefia.api.hub.access_policy import WrittenRule
from nefia.base.errors import InvalidArgument, NefiaError, ServiceFailed
from nefia.cli.confirmation import with_losses_confirmed
from nefia.cli.field_options import field_option
from nefia.cli.framework import Group, Setup, pass_setup
from nefia.cli.hub.tunnel.access_output import lines_for_file
from nefia.cli.hub.tunnel.checks import check_name_servers
from nefia.cli.hub.tunnel.options import service_option
from nefia.cli.hub.tunnel.requests import send
from nefia.cli.list_option import list_option
from nefia.cli.options import changing, reading_state, yes_option
from nefia.cli.output import line, note, show_data
from nefia.config.tunnel.peer_names import as_stored

PORTS = ("53/udp", "53/tcp")


def has_terminal() -> bool:
    return sys.stdin.isatty()


@click.group(cls=Group)
def dns() -> None:
    """Let the hub answer its devices' DNS.

    Each device then has a name, and a new name server in the office needs no new files.
    """


def _forwards(
    _: click.Context, __: click.Parameter, texts: tuple[str, ...]
) -> dict[str, tuple[str, ...]]:
    found: dict[str, tuple[str, ...]] = {}
    for text in texts:
        domain, has_servers, servers = text.partition("=")
        if not has_servers:
            raise click.BadParameter(
                "write a domain and its servers, as in ad.example.com=10.1.0.5"
            )
        found[domain] = (*found.get(domain, ()), *servers.replace(",", " ").split())
    return found


@dns.command()
@list_option("--upstream", "ADDRESSES", str, "The name servers that the hub asks.")
@click.option(
    "--upstream-for",
    "forwards",
    multiple=True,
    metavar="DOMAIN=ADDRESSES",
    callback=_forwards,
    help="Ask these for one domain instead. DOMAIN= ends that.",
)
@field_option(api.DnsOn, "domain", default="", metavar="DOMAIN")
@list_option("--allow", "GROUPS", as_stored, "Add the access rules that let these groups ask.")
@list_option(
    "--without", "GROUPS", as_stored, "All groups whose new files do not name the hub, or ''."
)
@field_option(api.DnsOn, "force")
@service_option
@changing
@pass_setup
def on(
    setup: Setup,
    upstream: tuple[str, ...] | None,
    forwards: dict[str, tuple[str, ...]],
    domain: str,
    allow: tuple[str, ...] | None,
    without: tuple[str, ...] | None,
    force: bool,
    service: str,
) -> None:
    """Switch it on, or change the given settings and keep the others.

    New files then name the hub as their name server. Under access rules, it offers the rule that
    each group needs, unless --allow is given.
    """
    if upstream == ():
        raise click.UsageError("--upstream is empty. Leave it out to keep the upstreams.")
    if allow:
        _require_groups(setup, service, allow)
    request = api.DnsOn(service, upstream or (), forwards, domain, force, without)
    if allow and request == api.DnsOn(service) and (hub := setup.call(api.DnsShow(service))).dns:
        result = api.DnsResult(hub, changed=False)  # A bare request would change the new files.
    else:
        result = setup.answer(request).result
    try:
        result.changed |= _open_to_groups(setup, result.hub, allow)
    except NefiaError as error:
        error.message = f"the hub answers DNS, but a rule was not added: {error.message}"
        error.changed = True
        raise
    _show_result(result)


def _require_groups(setup: Setup, service: str, groups: tuple[str, ...]) -> None:
    rules = setup.call(AccessShow(service=service))
    if rules.default is None:
        message = f"{rules.service} has no access rules, so every device may ask the hub"
        raise InvalidArgument(message, hint="leave out --allow")
    if unknown := sorted({*groups} - {each.group for each in rules.groups}):
        raise InvalidArgument(
            f"there is no group {unknown[0]}", hint="see nefia tunnel access show"
        )


def _open_to_groups(setup: Setup, hub: api.HubDns, groups: tuple[str, ...] | None) -> bool:
    """Add the rules for `groups`, or else offer them. Return whether that has changed any."""
    if hub.dns is None:
        return False
    if groups is None and has_terminal():
        question = "Let the group {} ask the hub for all names, including the office's?"
        groups = tuple(
            it for it in hub.closed_groups if click.confirm(question.format(it), err=True)
        )
    changed = False
    for group in groups or ():
        rule = AccessAllow(group=group, to=(hub.dns.address,), ports=PORTS, service=hub.service)
        changed |= send(setup, rule).result.changed
        note(f"The access rules let {group} reach port 53 of {hub.dns.address}.")
    if groups:
        rules = [WrittenRule(group, hub.dns.address, ports) for group in groups for ports in PORTS]
        note(f"If you apply the rules from a file, add this to it:\n{lines_for_file(rules)}")
    if changed:
        hub.closed_groups = setup.call(api.DnsShow(hub.service)).closed_groups
    return changed


@dns.command()
@service_option
@reading_state
@pass_setup
def show(setup: Setup, service: str) -> None:
    """Show the settings, the servers' names, and how many files name the hub."""
    answer = setup.answer(api.DnsShow(service))
    if not show_data(answer):
        _show_settings(answer.result)
    _note_problems(answer.result)
    if answer.result.error:
        note(f"warning: The name server does not run: {answer.result.error}")


@dns.command()
@click.argument("name")
@click.argument("addresses", nargs=-1, metavar="[ADDRESS]...")
@click.option("--follow", metavar="NAME", help="Publish this name of the access rules as NAME.")
@service_option
@changing
@pass_setup
def name(
    setup: Setup, name: str, addresses: tuple[str, ...], follow: str | None, service: str
) -> None:
    """Give a server a name. A NAME without a dot is in the devices' domain.

    Without an address, publish the NAME of `nefia tunnel access name`. DNS then follows each change
    of it.
    """
    if follow == "" or (follow is None and not addresses and not is_name(name)):
        raise click.UsageError("Give an address, or --follow with a name of the access rules.")
    follows = follow or ("" if addresses else name)
    _show_result(setup.answer(api.DnsName(name, addresses, service, follows)).result)


@dns.command()
@click.argument("name")
@service_option
@changing
@pass_setup
def unname(setup: Setup, name: str, service: str) -> None:
    """Delete a server's name."""
    result = setup.answer(api.DnsName(name, (), service)).result
    if not result.changed:
        note(f"No server is called {name}.")
    _show_result(result)


@dns.command()
@service_option
@yes_option
@changing
@pass_setup
def off(setup: Setup, service: str, yes: bool) -> None:
    """Switch it off, and delete its settings and the servers' names.

    A device whose file names the hub resolves no names until it has a new file. New files name the
    upstreams.
    """
    question = "Switch the hub's DNS off all the same?"
    _show_result(with_losses_confirmed(setup.call, api.DnsOff(service), question, yes=yes))
    check_name_servers(setup, service)


def _show_result(result: api.DnsResult) -> None:
    if not show_data(to_builtins(result)):
        _show_settings(result.hub)
        if not result.changed:
            note("Nothing was changed.")
    _note_problems(result.hub)
    if result.hub.error:
        raise ServiceFailed(
            f"the settings are stored, but the name server does not run: {result.hub.error}",
            changed=result.changed,
            hint="see nefia service list",
        )


def _show_settings(hub: api.HubDns) -> None:
    rows = [("Tunnel", hub.service), ("DNS", f"on, at {hub.dns.address}" if hub.dns else "off")]
    if hub.dns:
        rows += [("Domain", hub.dns.domain), ("Upstreams", ", ".join(hub.dns.upstreams))]
        rows += [
            ("Upstreams", f"{', '.join(ips)} for {it}") for it, ips in hub.dns.forwards.items()
        ]
        for server, ips in hub.dns.names.items():
            follows = hub.dns.follows.get(server)
            source = f", as {follows} in the access rules" if follows else ""
            rows.append(("Server", f"{server} is {', '.join(ips) or 'without an address'}{source}"))
        if hub.dns.without:
            rows.append(("Without", ", ".join(hub.dns.without)))
    rows.append(("New files", ", ".join(hub.new_files) or "no name server"))
    rows.append(("In use", _files(hub)))
    for title, value in rows:
        line(f"{title + ':':<12}{value}")


def _files(hub: api.HubDns) -> str:
    said = f"{hub.files} of {hub.devices} files name the hub"
    return f"{said}, and {hub.unknown_files} more may" if hub.unknown_files else said


def _note_problems(hub: api.HubDns) -> None:
    needs_files = hub.files < hub.devices if hub.dns else hub.files > 0
    if needs_files:
        note("nefia tunnel list --outdated shows which devices need a new file.")
    for warning in hub.warnings:
        note(f"warning: {warning}")
    if hub.closed_groups:
        options = "--service", hub.service, "--allow", ",".join(hub.closed_groups)
        note(
            f"warning: The access rules keep {', '.join(hub.closed_groups)} from the hub's name "
            "server. If that is intended, see --without. To allow it, run: "
            f"nefia tunnel dns on {shlex.join(options)}"
        )
