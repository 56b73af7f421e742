"""`nefia setup`: takes the first machine from an installation to a running cluster.

* `steps`: what is done for every cluster. A `Purpose` adds what the cluster is to run.
* `plain`: the purpose of a cluster without a VPN. The hub has its own, and brings its options.
* `questions`, `network`: the answers, and what they are checked against.
* `summary`: the lines for the other machines.
"""

from collections.abc import Callable
from typing import Any

import click
from click.core import ParameterSource

from nefia.base.text import parse_node_id
from nefia.cli.feature_parts import command_parts
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.list_option import list_option
lazy from nefia.cli.setup.questions import Answers
lazy from nefia.cli.setup.steps import VpnOptions, set_up


def _options_of_vpn[F: Callable[..., Any]](function: F) -> F:
    for part in command_parts():
        function = part.with_setup_options(function)
    return function


@click.command(cls=NefiaCommand)
@click.option("--no-vpn", is_flag=True, help="Set up a cluster without a WireGuard hub.")
@click.option(
    "--address", metavar="IP", help="This machine's address. Default: the one of its default route."
)
@click.option(
    "--virtual-ip",
    metavar="IP",
    help="A free address in this machine's network, or a provider's floating IP as IP/32.",
)
@click.option(
    "--id", "node_id", type=parse_node_id, metavar="ID", help="This node's id. Default: node-1."
)
@list_option(
    "--invite", "IDS", parse_node_id, "The further machines. Default: as many as make three."
)
@click.option("--yes", is_flag=True, help="Ask nothing. It is implied without a terminal.")
@_options_of_vpn
@pass_setup
def setup(
    shared: Setup,
    /,
    no_vpn: bool,
    address: str | None,
    virtual_ip: str | None,
    node_id: str | None,
    invite: tuple[str, ...] | None,
    yes: bool,
    **of_vpn: Any,
) -> None:
    """Set up the first machine of a cluster, and ask for what the options leave open.

    This writes nefia.yaml, makes the cluster's CA, and starts nefia. It ends with a command for
    each further machine. Run it again to continue after an error, or to get new commands. It
    replaces no key and no setting.

    It first asks whether the cluster is to run a VPN. If so, it also makes a WireGuard hub with a
    portal, and prints the ports to forward and a link to sign in. The options after --yes are the
    hub's. With one of them, with --yes or without a terminal, it makes a hub unless you give
    --no-vpn.
    """
    context = click.get_current_context()
    given = [
        each.opts[0]
        for each in context.command.params
        if each.name in of_vpn
        and context.get_parameter_source(each.name) is ParameterSource.COMMANDLINE
    ]
    if no_vpn and given:
        raise click.UsageError(f"{given[0]} is for a VPN, so it contradicts --no-vpn.")
    answers = Answers(
        address=address, virtual_ip=virtual_ip, node_id=node_id, invite=invite, yes=yes
    )
    is_wanted = None
    if no_vpn:
        is_wanted = False
    elif given:
        is_wanted = True
    set_up(shared, answers, VpnOptions(is_wanted, of_vpn))
