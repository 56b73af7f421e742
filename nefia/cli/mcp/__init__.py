"""`nefia mcp serve`: the cluster as MCP tools for AI agents.

`tools` has the tools that stand for one action, and `models` their schemas. `commands` has the
tools for a fleet, and `reports` their answers. `server` is the server, and `runbook` its prompt.
"""

from importlib.util import find_spec
from typing import Literal

import click

from nefia.base.errors import NotFound
from nefia.cli.completion import queue_names
from nefia.cli.framework import Group, Setup, pass_setup
lazy from nefia.api.queue import OWN_QUEUE_PREFIX


@click.group(cls=Group)
def mcp() -> None:
    """Offer the cluster to AI agents over the Model Context Protocol."""


@mcp.command()
@click.option("--read-only", is_flag=True, help="Offer only the tools that change nothing.")
@click.option(
    "--no-membership",
    is_flag=True,
    help="Do not offer init, add_peer and remove_peer.",
)
@click.option(
    "--add-devices",
    "adds_devices",
    is_flag=True,
    help="Also offer tunnel.add, with which the agent lets a person's device into the VPN.",
)
@click.option(
    "--command-queue",
    "command_queues",
    multiple=True,
    metavar="QUEUE",
    shell_complete=queue_names,
    help="Also offer the tools that run any command on the hosts of this queue, whose worker is "
    "`queue work --ssh`. Repeat it for several queues. --read-only overrides it.",
)
@click.option(
    "--tool-names",
    "names",
    type=click.Choice(["dotted", "underscore"]),
    default="dotted",
    show_default=True,
    help="nefia.cluster.status, or nefia_cluster_status for clients that reject dots.",
)
@pass_setup
def serve(
    setup: Setup,
    read_only: bool,
    no_membership: bool,
    adds_devices: bool,
    command_queues: tuple[str, ...],
    names: Literal["dotted", "underscore"],
) -> None:
    """Run an MCP server on stdin and stdout, whose tools query and manage the cluster."""
    if any(not name or name.startswith(OWN_QUEUE_PREFIX) for name in command_queues):
        raise click.UsageError(
            f"--command-queue must not be empty or begin with {OWN_QUEUE_PREFIX}."
        )
    if find_spec("mcp") is None:
        raise NotFound(
            "nefia was installed without MCP support",
            hint="reinstall it as nefia[mcp]: in its checkout, run pipx install --force '.[mcp]' "
            "or uv tool install '.[mcp]'",
        )
    from nefia.cli.mcp.server import build, serve  # It takes a second to import.

    setup.via = "MCP"
    serve(
        build(
            setup,
            read_only=read_only,
            no_membership=no_membership,
            adds_devices=adds_devices,
            command_queues=tuple(dict.fromkeys(command_queues)),
            names=names,
        )
    )
